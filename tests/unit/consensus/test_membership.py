"""The leader's responses to membership change requests."""

from __future__ import annotations

import asyncio
import ssl
from random import Random
from unittest.mock import Mock

import msgspec
import pytest

from cluster.aio.task_group import TaskGroup
from cluster.consensus.driver import Driver
from cluster.consensus.members import Member, MemberChange, encode_change
from cluster.consensus.membership import Membership
from cluster.consensus.messages import PeerMessage, RefusalReason, RequestKind, ResponseStatus
from cluster.consensus.network.transport import Mesh
from tests.unit.consensus.lone_core import LoneCore

N3 = Member("n3", "host3", 2377, "disk3")


class IgnoredEvents:
    """A `MeshEvents` implementation that ignores all events."""

    def message_received(self, node_id: str, message: PeerMessage) -> None:
        pass

    def session_changed(self, node_id: str) -> None:
        pass

    def address_seen(self, member: Member) -> None:
        pass

    def was_refused(self, node_id: str, reason: RefusalReason) -> None:
        pass

    def is_removed(self, disk_id: str) -> bool:  # noqa: ARG002
        return False


async def response_status(lone: LoneCore, kind: RequestKind, payload: bytes) -> ResponseStatus:
    """Return the status of the leader's response to a request while its peers are idle."""
    membership = Membership(
        node_id="n0",
        core=lone.core,
        mesh=Mesh(
            identity=lone.wal.identity,
            address=("host0", 2377),
            client_context=ssl.create_default_context,
            events=IgnoredEvents(),
            rng=Random(0),
        ),
        driver=Driver(after_tick=_nothing, pause_reading=_nothing, resume_reading=_nothing),
    )
    answer: asyncio.Future[ResponseStatus] = asyncio.get_running_loop().create_future()
    async with TaskGroup() as group:
        membership.start(group)
        membership.serve(kind, payload, lambda status, _, __: answer.set_result(status))
        return await answer


def _nothing() -> None:
    pass


@pytest.mark.parametrize(
    ("verb", "member", "kind", "payload"),
    [
        ("add", N3, RequestKind.ADD_MEMBER, msgspec.msgpack.encode(N3)),
        ("rem", Member("n2", "host2", 2377, "disk2"), RequestKind.REMOVE_MEMBER, b"n2"),
    ],
)
async def test_retried_change_succeeds_only_after_commit(
    monkeypatch: pytest.MonkeyPatch, verb: str, member: Member, kind: RequestKind, payload: bytes
) -> None:
    lone = LoneCore(monkeypatch)
    lone.lead()
    lone.acknowledge("n1", "n2")
    lone.submit(encode_change(MemberChange(verb, member)))
    assert await response_status(lone, kind, payload) is ResponseStatus.RETRY

    lone.acknowledge("n1", "n2")

    assert await response_status(lone, kind, payload) is ResponseStatus.DONE


async def test_removed_manager_cannot_rejoin_with_its_old_disk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lone, removed = LoneCore(monkeypatch), Member("n2", "host2", 2377, "disk2")
    lone.lead()
    lone.acknowledge("n1", "n2")
    lone.submit(encode_change(MemberChange("rem", removed)))
    lone.acknowledge("n1")
    monkeypatch.setattr(Mesh, "add_candidate", Mock())
    monkeypatch.setattr(Mesh, "disk_of", Mock(return_value=removed.disk_id))
    monkeypatch.setattr(Driver, "guard", Mock(side_effect=AssertionError("change was proposed")))

    status = await response_status(lone, RequestKind.ADD_MEMBER, msgspec.msgpack.encode(removed))

    assert status is ResponseStatus.DENIED
