"""The gossip watcher decodes only what changed, and wakes the planner only if that matters."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.agent.endpoints.drain_acks import APPLIED_KEY, KNOWN_KEY
from cluster.agent.endpoints.gossip_view import GossipView
from cluster.agent.endpoints.gossip_watcher import RECALL_SILENT_S, GossipWatcher
from cluster.agent.plan import planner
from cluster.endpoint_records.records import INGRESS_SCOPE, Phase
from gossip.messages import MemberState, Record, Stamp
from gossip.record_log import RecordLog
from gossip.views import RecordView
from tests.support.operations import count_calls
from tests.unit.agent.bench import Bench
from tests.unit.agent.ether import Ether, EtherPeer
from tests.unit.agent.objects import NET, A, B, C, assignment, info, record, signed, task
from tests.unit.virtual_time import virtual

SCOPES = frozenset({NET, INGRESS_SCOPE})


@asynccontextmanager
async def watching(peer: EtherPeer) -> AsyncGenerator[GossipWatcher]:
    async def probe_host(_node: str, _address: str, _port: int) -> bool:
        return False

    watcher = GossipWatcher(
        A, peer, remembered=GossipView(), probe_host=probe_host, on_refresh=lambda: None
    )
    peer.scopes |= SCOPES
    watcher.trust(info())
    watcher.listen(SCOPES)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(watcher.run())
        await asyncio.sleep(RECALL_SILENT_S + 1)
        yield watcher
        running.cancel()


def change(rng: Random, ether: Ether) -> None:
    owner, made = rng.choice((B, C)), record(rng.randrange(2, 4), rng.choice(list(Phase)))
    if rng.random() < 0.2:
        ether.set_state(
            owner, rng.choice((MemberState.ALIVE, MemberState.SUSPECT, MemberState.DEAD))
        )
        return
    key = rng.choice((made.task, made.task, APPLIED_KEY, KNOWN_KEY))
    value = rng.choice((signed(owner, made), signed(owner, made), signed(A, made), b"junk", None))
    ether.say(owner, rng.choice((NET, NET, INGRESS_SCOPE)), key, value)


@given(st.integers())
def test_incremental_reading_equals_that_of_a_new_watcher(seed: int) -> None:
    @virtual
    async def scenario() -> None:
        rng, ether = Random(seed), Ether(A, B, C)
        async with watching(EtherPeer(ether, A)) as watcher:
            for _ in range(4):
                for _ in range(4):
                    change(rng, ether)
                    await asyncio.sleep(rng.choice((0, 0.1)))
                async with watching(EtherPeer(ether, A)) as fresh:
                    # Only the first watcher can remember the endpoints of dead nodes.
                    assert replace(watcher.reading, stranded_endpoints={}) == fresh.reading

    scenario()


class LogPeer(EtherPeer):
    """Returns the records of node B in one network from a real log."""

    def __init__(self, ether: Ether) -> None:
        super().__init__(ether, A)
        self.log = RecordLog(Stamp(1, 1))

    def add(self, number: int) -> None:
        made = record(number)
        self.log.set(Record(made.task, number, 0, signed(B, made)))

    def records(self, scope: str) -> Sequence[RecordView]:
        return self.log.visible(B) if scope == NET else ()


async def calls_of_refreshes(records: int) -> tuple[int, int]:
    """Return the calls that a suspicion and a new record cause."""
    ether = Ether(A, B, C)
    peer = LogPeer(ether)
    for number in range(records):
        peer.add(number + 1)
    async with watching(peer) as watcher:
        with count_calls() as suspicion:
            ether.set_state(B, MemberState.SUSPECT)
            await asyncio.sleep(0.1)
        peer.add(records + 1)
        with count_calls() as addition:
            ether.wake()
            await asyncio.sleep(0.1)
        assert len(watcher.reading.endpoints[NET]) == records + 1
    return suspicion.total, addition.total


@virtual
async def test_refresh_only_scans_unchanged_records() -> None:
    few, many = await calls_of_refreshes(10), await calls_of_refreshes(60)
    assert many[0] - few[0] < 50 * 3
    assert many[1] - few[1] < 50 * 9


@pytest.mark.promise("incremental-work")
@virtual
async def test_plan_is_computed_only_if_gossip_changes_its_inputs(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(task(1)))
        await asyncio.sleep(10)
        with mock.patch.object(planner, "plan", wraps=planner.plan) as plan:
            bench.ether.set_state(B, MemberState.SUSPECT)
            bench.ether.say(B, NET, "junk", b"junk")
            await asyncio.sleep(1)
            plan.reset_mock()  # the first records of a network let waiting tasks start
            bench.ether.set_state(B, MemberState.ALIVE)
            bench.ether.say(B, NET, APPLIED_KEY, b"")
            await asyncio.sleep(1)
            assert plan.call_count == 0
            bench.ether.unresponsive.add(B)
            bench.ether.wake()
            await asyncio.sleep(1)
            assert plan.call_count == 1
