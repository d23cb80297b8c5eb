"""Gossip streams with real cluster certificates, which identify the remote node."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from gossip.messages import Delta, Stamp
from gossip.packets import encode, pack
from tests.unit.gossip.peers import (
    LOOPBACK,
    MANY,
    A,
    B,
    Z,
    address_of,
    contexts_of,
    fill,
    listed,
    make_peer,
    records_of,
    running,
    send_stream,
)
from tests.unit.polling import wait_until
from tests.unit.untrusted_clients import FIVE_HOSTS, half_open_connections

_BODY = pack([encode(Delta("net", B, Stamp(1, 1), 0, 0, 0, ()))])
FRAME = len(_BODY).to_bytes(4, "big") + _BODY


async def test_frames_are_accepted_only_from_listed_nodes(tmp_path: Path) -> None:
    a = make_peer(tmp_path, A)
    context = contexts_of(tmp_path, Z).gossip_client
    async with running(a) as everybody:
        await send_stream(address_of(a), FRAME, context=context)
        await wait_until(lambda: a.stats().transport.streams_broken)
        counters = a.stats().protocol.counters
        assert (counters.unknown_senders, counters.deltas_in) == (1, 0)
        a.set_members([*everybody, listed(Z, ("127.0.0.1", 9))])
        await send_stream(address_of(a), FRAME, context=context)
        await wait_until(lambda: a.stats().protocol.counters.deltas_in)
        assert a.stats().transport.streams_broken == 1


async def test_stream_is_rejected_with_certificate_of_another_cluster(tmp_path: Path) -> None:
    """This holds even if the same CA signed the certificate."""
    a = make_peer(tmp_path, A)
    context = contexts_of(tmp_path, Z, cluster="other").gossip_client
    async with running(a, also=[listed(Z, ("127.0.0.1", 9))]):
        await send_stream(address_of(a), FRAME, context=context)
        await wait_until(lambda: a.stats().transport.streams_broken)
        assert a.stats().protocol.counters.deltas_in == 0


async def test_stream_is_aborted_when_another_node_answers(tmp_path: Path) -> None:
    """An attacker advertises another node's address, and requests many records."""
    a, b, z = (make_peer(tmp_path, name) for name in (A, B, Z))
    fill(a, b, z)
    async with running(a, b) as everybody, asyncio.TaskGroup() as group:
        await wait_until(lambda: len(records_of(b)) == MANY)
        before = b.stats().protocol.counters.bytes_in
        impostor = group.create_task(z.run(LOOPBACK, address_of(b)))
        await z.ready.wait()
        for peer in (a, z):
            peer.set_members([*everybody, listed(Z, address_of(b))])
        await wait_until(lambda: a.stats().transport.streams_wrong_peer)
        await wait_until(lambda: a.stats().protocol.counters.streams_failed)
        assert b.stats().protocol.counters.bytes_in < before + 100_000
        impostor.cancel()


@pytest.mark.promise("daemon-shares")
@pytest.mark.parametrize("hosts", [FIVE_HOSTS[:1], FIVE_HOSTS])
async def test_half_open_connections_do_not_block_members(
    tmp_path: Path, hosts: Sequence[str]
) -> None:
    a = make_peer(tmp_path, A)
    context = contexts_of(tmp_path, Z).gossip_client
    async with (
        running(a, also=[listed(Z, ("127.0.0.9", 9))]),
        half_open_connections(address_of(a), hosts, per_host=160 // len(hosts)),
    ):
        await wait_until(lambda: a.stats().transport.streams_refused)
        for number in range(1, 11):
            await send_stream(address_of(a), FRAME, context=context)
            while a.stats().protocol.counters.deltas_in < number:
                await asyncio.sleep(0.01)
