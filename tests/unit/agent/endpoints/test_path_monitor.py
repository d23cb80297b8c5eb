"""Probes find broken tunnels quickly, cheaply and without false alarms."""

import asyncio
from collections.abc import AsyncGenerator, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from cluster.agent.endpoints.gossip_view import DecodedRecords
from cluster.agent.endpoints.path_monitor import PathMonitor
from cluster.model.faults import Fault, FaultKind
from cluster.model.ids import NodeId
from dataplane.driver import PeerPath
from tests.support.operations import count_calls
from tests.unit.agent.bench import Bench
from tests.unit.agent.objects import NET, B, assignment, info, record, signed, task
from tests.unit.agent.several_nodes import backends
from tests.unit.virtual_time import stall, virtual


class Tunnels:
    """Simulated paths to some peers, and their monitor."""

    def __init__(self, peers: int) -> None:
        self.paths = [PeerPath(f"n{n:03}", n + 2, is_encrypted=False) for n in range(peers)]
        self.blocked = set[PeerPath]()
        self.loss, self.rng = 0.0, Random(1)
        """The probability that a packet is lost, in each direction."""
        self.stall_s = 0.0
        self.rounds = self.probes = self.changes = 0
        self.avoided_s = 0.0
        self.reading = DecodedRecords(live={NodeId(it.node): "" for it in self.paths})
        self.monitor = PathMonitor(self._probe, lambda: self.reading, self._count)
        self.monitor.watch(frozenset(self.paths))

    def _count(self) -> None:
        self.changes += 1

    async def _probe(self, paths: Collection[PeerPath], wait_s: float) -> Mapping[PeerPath, bool]:
        self.rounds += 1
        self.probes += len(paths)
        self.avoided_s += wait_s * len(self.monitor.broken)
        passes = (1 - self.loss) ** 2
        results = {
            it: self.rng.random() < passes and it not in self.blocked for it in sorted(paths)
        }
        await asyncio.sleep(wait_s)
        stall(self.stall_s)
        return results


@asynccontextmanager
async def probing(peers: int) -> AsyncGenerator[Tunnels]:
    tunnels = Tunnels(peers)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(tunnels.monitor.run())
        await asyncio.sleep(0.01)  # so that a fault begins just after a probe
        yield tunnels
        running.cancel()


@pytest.mark.promise("failover")
@pytest.mark.parametrize(("peers", "within_s"), [(2, 7), (20, 9), (50, 13), (100, 13), (200, 21)])
@virtual
async def test_broken_path_is_found_and_recovers_in_time(peers: int, within_s: int) -> None:
    async with probing(peers) as tunnels:
        tunnels.blocked.add(tunnels.paths[0])
        await asyncio.sleep(within_s)
        assert tunnels.monitor.broken == tunnels.blocked
        tunnels.blocked.clear()
        await asyncio.sleep(4.1)
        assert not tunnels.monitor.broken
        assert tunnels.changes == 2


@pytest.mark.promise("failover")
@virtual
async def test_cost_of_probes_is_limited_in_any_cluster() -> None:
    costs = list[tuple[int, int, int]]()
    for peers in (10, 40, 100, 999):
        async with probing(peers) as tunnels:
            with count_calls() as calls:
                await asyncio.sleep(60)
            costs.append((tunnels.rounds, tunnels.probes, calls.total))
    assert costs[0][:2] == costs[1][:2] == (31, 310)
    assert costs[2][:2] == costs[3][:2] == (31, 775)
    assert costs[1][2] < 1.1 * costs[0][2]
    assert costs[3][2] < 1.1 * costs[2][2]


@pytest.mark.promise("failover")
@virtual
async def test_peer_is_rarely_avoided_at_five_percent_loss() -> None:
    peers, duration_s = 10, 1200
    async with probing(peers) as tunnels:
        tunnels.loss = 0.05
        await asyncio.sleep(duration_s)
    assert tunnels.avoided_s < 0.002 * peers * duration_s


@pytest.mark.promise("failover")
@virtual
async def test_stalled_daemon_counts_replies_but_no_misses() -> None:
    async with probing(2) as tunnels:
        first, second = tunnels.paths
        tunnels.blocked = {first}
        await asyncio.sleep(10)
        tunnels.blocked, tunnels.stall_s = {second}, 1.0
        await asyncio.sleep(60)
        assert not tunnels.monitor.broken


@pytest.mark.parametrize("is_blocked", [False, True])
@virtual
async def test_relay_only_peer_is_probed_at_once_but_not_avoided(*, is_blocked: bool) -> None:
    async with probing(99) as tunnels:
        path = tunnels.paths[0]
        tunnels.blocked = {path} if is_blocked else set[PeerPath]()
        tunnels.reading = replace(tunnels.reading, relay_only=frozenset({NodeId(path.node)}))
        await asyncio.sleep(7)
        assert tunnels.monitor.broken == tunnels.blocked


@virtual
async def test_node_avoids_a_replica_while_its_tunnel_is_broken(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(task(1)))
        bench.ether.say(B, NET, task(2).id, signed(B, record(2)))
        bench.ether.relay_only.add(B)
        await asyncio.sleep(10)
        assert task_manager.network.reading.relay_only == {B}
        assert backends(bench) == {"10.0.1.11", "10.0.1.12"}
        bench.driver.blocked.add(PeerPath(B, 2, is_encrypted=False))
        await asyncio.sleep(8)
        assert backends(bench) == {"10.0.1.11"}
        tunnel = Fault(FaultKind.VXLAN_BROKEN, B)
        assert list(task_manager.network.faults()) == [tunnel]
        assert task_manager.network.diagnose(tunnel) == Fault(FaultKind.LINK_BROKEN, B)
        bench.ether.relay_only.clear()
        bench.ether.wake()
        await asyncio.sleep(0.1)
        assert list(task_manager.network.faults()) == [tunnel]
        assert task_manager.network.diagnose(tunnel) == tunnel
        bench.ether.unresponsive.add(B)
        bench.ether.wake()
        await asyncio.sleep(0.1)
        assert not list(task_manager.network.faults()), "the node has failed, not its tunnel"
        bench.ether.unresponsive.clear()
        bench.ether.wake()
        bench.driver.blocked.clear()
        await asyncio.sleep(5)
        assert backends(bench) == {"10.0.1.11", "10.0.1.12"}
        assert not list(task_manager.network.faults())
