"""Authorization and recovery of Raft connections over loopback TLS."""

import asyncio
import logging
import ssl
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster.consensus.messages import (
    PROTOCOL,
    FrameBuffer,
    Hello,
    Message,
    NewerTerm,
    RefusalReason,
    Refused,
    Welcome,
    decode_untrusted,
    encode,
)
from cluster.consensus.network.connections import HANDSHAKE_TIMEOUT_S
from cluster.consensus.network.identity import ROLE_MANAGER_OU
from cluster.consensus.node import RaftNode
from tests.unit.consensus.certificates import Authority, client_context
from tests.unit.consensus.managers import Cluster, running
from tests.unit.polling import wait_until


def hello(cluster: Cluster, *, epoch: tuple[int, int] = (1000, 1)) -> Hello:
    return Hello(PROTOCOL, "n1", cluster.disks["n1"], "127.0.0.1", 1, epoch)


class Caller:
    """A raw client connection to `n0`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self.frames = FrameBuffer()

    def send(self, *messages: Message) -> None:
        self.writer.write(b"".join(map(encode, messages)))

    async def answer(self) -> Message | None:
        """Return the next message, or None at the end of the connection."""
        while data := await self.reader.read(4096):
            bodies = self.frames.feed_untrusted(data)
            if bodies:
                return decode_untrusted(bodies[0])
        return None

    async def is_closed(self) -> bool:
        try:
            return await self.reader.read() == b""
        except ConnectionError:
            return True

    async def close(self) -> None:
        self.writer.transport.abort()
        await asyncio.sleep(0)


async def call(
    cluster: Cluster, *, certificate: Path | None, authority: Authority | None = None
) -> Caller:
    context = client_context(cluster.authority, certificate)
    if authority is not None:
        context.load_verify_locations(authority.ca_path)
    reader, writer = await asyncio.open_connection(
        *cluster.addresses["n0"], ssl=context, server_hostname="n0"
    )
    return Caller(reader, writer)


def node(cluster: Cluster) -> RaftNode:
    return cluster.running["n0"].node


async def test_handshake_succeeds_for_member(tmp_path: Path) -> None:
    async with running(tmp_path, 2) as (cluster, _):
        await cluster.stop("n1")
        caller = await call(cluster, certificate=cluster.certificates["n1"])
        caller.send(hello(cluster))

        assert await caller.answer() == Welcome(cluster.disks["n0"])
        await caller.close()


@pytest.mark.parametrize("kind", ["none", "foreign authority", "expired"])
async def test_untrusted_certificate_is_rejected(tmp_path: Path, kind: str) -> None:
    async with running(tmp_path, 2) as (cluster, _):
        foreign = tmp_path / "foreign"
        foreign.mkdir()
        certificates = {
            "none": None,
            "foreign authority": Authority(foreign).issue("n1"),
            "expired": cluster.authority.issue("n1", is_expired=True),
        }
        with pytest.raises((ssl.SSLError, ConnectionError)):  # noqa: PT012 - TLS 1.3: late
            caller = await call(cluster, certificate=certificates[kind])
            caller.send(hello(cluster))
            if await caller.answer() is None:
                raise ConnectionError("closed")


@pytest.mark.promise("daemon-shares")
@pytest.mark.parametrize(
    ("role", "organization"),
    [("hivewire-worker", "cluster-1"), (ROLE_MANAGER_OU, "cluster-2"), ("", "")],
)
async def test_connection_is_closed_for_wrong_role_or_cluster(
    tmp_path: Path, role: str, organization: str
) -> None:
    async with running(tmp_path, 2) as (cluster, _):
        wrong = cluster.authority.issue("n1", role=role or "x", cluster=organization or "x")
        # A joining manager may have been rejected before it became a member.
        before = Counter(node(cluster).stats().mesh.refused)
        caller = await call(cluster, certificate=wrong)
        caller.send(hello(cluster))

        assert await caller.answer() is None
        assert await caller.is_closed()
        assert Counter(node(cluster).stats().mesh.refused) - before == {"CERTIFICATE": 1}
        await caller.close()


@pytest.mark.parametrize(
    ("certified", "changes", "reason"),
    [
        ("unknown", {"node_id": "unknown"}, RefusalReason.NOT_A_MEMBER),
        ("unknown", {"node_id": "n1"}, RefusalReason.IDENTITY),
        ("n1", {"protocol": 99}, RefusalReason.PROTOCOL),
        ("n1", {"disk_id": "another"}, RefusalReason.OTHER_DISK),
        ("n1", {"epoch": (0, 0)}, RefusalReason.STALE),
        ("n1", {"host": "127.0.0.2"}, RefusalReason.DUPLICATE),
    ],
)
async def test_invalid_hello_is_refused_with_reason(
    tmp_path: Path, certified: str, changes: dict[str, Any], reason: RefusalReason
) -> None:
    async with running(tmp_path, 2) as (cluster, _):
        await wait_until(lambda: node(cluster).stats().mesh.sessions_in == ("n1",))
        caller = await call(cluster, certificate=cluster.authority.issue(certified))
        caller.send(msgspec.structs.replace(hello(cluster), **changes))

        assert await caller.answer() == Refused(reason)
        assert await caller.is_closed()
        await caller.close()


async def test_removed_member_is_refused_as_removed(tmp_path: Path) -> None:
    async with running(tmp_path, 2) as (cluster, _):
        await node(cluster).remove_member("n1")
        await cluster.stop("n1")
        caller = await call(cluster, certificate=cluster.certificates["n1"])
        caller.send(hello(cluster))

        assert await caller.answer() == Refused(RefusalReason.REMOVED)
        await caller.close()


async def test_newer_connection_replaces_older_one(tmp_path: Path) -> None:
    async with running(tmp_path, 2) as (cluster, _):
        await cluster.stop("n1")
        first, second = [
            await call(cluster, certificate=cluster.certificates["n1"]) for _ in range(2)
        ]
        first.send(hello(cluster))
        assert isinstance(await first.answer(), Welcome)

        second.send(hello(cluster, epoch=(1000, 2)))
        assert isinstance(await second.answer(), Welcome)

        assert await first.is_closed()
        await second.close()


@pytest.mark.parametrize(
    "junk",
    [
        b"\xff\xff\xff\xff",
        b"\x00\x00\x00\x05hello",
        b"\x00\x00\x00\x00",
        encode(NewerTerm(9)),
        encode(Welcome("d")),
    ],
)
@pytest.mark.parametrize("is_established", [False, True])
async def test_malformed_data_is_counted_and_closes_connection(
    tmp_path: Path, junk: bytes, *, is_established: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    async with running(tmp_path, 2) as (cluster, _):
        await cluster.stop("n1")
        caller = await call(cluster, certificate=cluster.certificates["n1"])
        if is_established:
            caller.send(hello(cluster))
            assert isinstance(await caller.answer(), Welcome)
            junk = junk if junk != encode(NewerTerm(9)) else encode(hello(cluster))

        caller.writer.write(junk)

        assert await caller.is_closed()
        assert node(cluster).stats().mesh.malformed == 1
        assert not caplog.records
        await caller.close()


async def test_connection_is_closed_after_handshake_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert HANDSHAKE_TIMEOUT_S > 1
    async with running(tmp_path, 2) as (cluster, _):
        monkeypatch.setattr("cluster.consensus.network.connections.HANDSHAKE_TIMEOUT_S", 0.05)
        caller = await call(cluster, certificate=cluster.certificates["n1"])

        assert await caller.is_closed()
        await caller.close()


async def test_connection_is_closed_above_handshake_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.consensus.network.transport._HANDSHAKES_MAX", 2)
    async with running(tmp_path, 1) as (cluster, _):
        certificate = cluster.authority.issue("n1")
        callers = [await call(cluster, certificate=certificate) for _ in range(3)]

        assert await callers[2].is_closed()
        for caller in callers:
            await caller.close()


async def test_connections_are_restored_after_member_restarts(tmp_path: Path) -> None:
    async with running(tmp_path, 3) as (cluster, group):
        await cluster.stop("n2")
        await wait_until(lambda: node(cluster).stats().mesh.sessions_out == ("n1",))

        await cluster.start(group, "n2", None)

        await wait_until(lambda: node(cluster).stats().mesh.sessions_out == ("n1", "n2"))
        await wait_until(lambda: node(cluster).stats().mesh.sessions_in == ("n1", "n2"))


async def test_dialer_disconnects_when_common_name_is_wrong(tmp_path: Path) -> None:
    """A certificate whose DNS name is `n1` but whose common name is not."""
    async with running(tmp_path, 2) as (cluster, group):
        await cluster.stop("n1")
        cluster.certificates["n1"] = cluster.authority.issue("n1", subject="n9")
        failed = node(cluster).stats().mesh.dials_failed
        await cluster.start(group, "n1", None)

        await wait_until(lambda: node(cluster).stats().mesh.dials_failed > failed + 1)

        assert node(cluster).stats().mesh.sessions_out == ()
