"""What one change costs the leader of a small, a middle and a large cluster.

The control loops, the store and the sessions are the real ones, and so are their messages; agents
obey in memory (`growth_cluster`). Processor time is that of the whole process while the change and
all that follows from it is done, less what an idle cluster takes in that time; the least of a few.

What the numbers are not: Raft's replication, disks, TLS, sockets, gossip, heartbeats and the nodes'
own work are not in them; the agents' share of encoding and decoding is.
"""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
import time
from collections.abc import Callable
from random import Random

from bench.reporting.output import print_line, resident_mib, value
from bench.support.growth_cluster import SimulatedCluster, converged_snapshot, relabel, scale_up
from cluster.aio.task_group import TaskGroup
from cluster.model.task import TaskState, TaskStatus
from cluster.node.process.memory_tuning import after_start
from cluster.state.changes import Change, ReportStatus

SIZES = (100, 300, 1000)
LOST_SHARE = 10
"""One node of so many vanishes."""
RUNS = 7
QUIET_S = 1.0
"""After a change, until all that follows from it is done."""
TICK_S = 0.001


def main() -> None:
    """Measure each size in a process of its own, so that memory is that of one."""
    for nodes in SIZES:
        subprocess.run([sys.executable, "-m", "bench.growth", str(nodes)], check=True)


async def _measure(nodes: int) -> None:
    rng = Random(nodes)  # noqa: S311  (a made-up cluster)
    snapshot = converged_snapshot(nodes, rng)
    cluster = SimulatedCluster(snapshot, rng)
    del snapshot
    after_start()
    async with cluster.running():
        await _settle()
        idle_ms = min([await _cost_ms(cluster, list) for _ in range(RUNS)])
        services = [*cluster.replica.snapshot().services]
        latest = cluster.replica.snapshot

        def status() -> list[Change]:
            task = rng.choice([*latest().tasks.values()])
            seen = TaskStatus(TaskState.RUNNING, time.monotonic(), str(rng.random()))
            return [ReportStatus(task.id, task.node, seen)]

        changes: dict[str, Callable[[], list[Change]]] = {
            "status": status,
            "update": lambda: [relabel(latest().services[rng.choice(services)], "new")],
            "replica": lambda: [scale_up(latest().services[rng.choice(services)])],
        }
        for name, change in changes.items():
            costs = [await _cost_ms(cluster, change) for _ in range(RUNS)]
            value(f"growth_{name}_ms_{nodes}", min(costs) - idle_ms)
        value(f"growth_stall_ms_{nodes}", min([await _stall_ms(cluster) for _ in range(RUNS)]))
        started, cpu = time.monotonic(), time.process_time()
        await cluster.fail_nodes([*latest().nodes][: nodes // LOST_SHARE])
        await cluster.wait_until_all_run()
        value(f"growth_replaced_s_{nodes}", time.monotonic() - started)
        value(f"growth_replaced_cpu_s_{nodes}", time.process_time() - cpu)
        value(f"growth_rss_mib_{nodes}", resident_mib())


async def _settle() -> None:
    """Return when the process has been idle for a while."""
    busy_s = QUIET_S
    while busy_s > QUIET_S / 10:
        began = time.process_time()
        await asyncio.sleep(QUIET_S)
        busy_s = time.process_time() - began


async def _cost_ms(cluster: SimulatedCluster, change: Callable[[], list[Change]]) -> float:
    """Return the processor time of a change and of all that follows from it."""
    changes = change()
    gc.collect(0)
    began = time.process_time()
    if changes:
        await cluster.proposer.propose(changes)
    await asyncio.sleep(QUIET_S)
    return (time.process_time() - began) * 1000


async def _stall_ms(cluster: SimulatedCluster) -> float:
    """Return how long the loop stands still, at most, while a thread encodes a snapshot."""
    longest_s = 0.0
    async with TaskGroup() as group:
        last = time.monotonic()
        encoding = group.create_task(asyncio.to_thread(cluster.replica.dump()))
        while not encoding.done():
            await asyncio.sleep(TICK_S)
            now = time.monotonic()
            longest_s, last = max(longest_s, now - last - TICK_S), now
    return longest_s * 1000


if __name__ == "__main__":
    print_line(f"{sys.argv[1]} nodes")
    asyncio.run(_measure(int(sys.argv[1])))
