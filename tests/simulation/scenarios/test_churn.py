"""A daemon's memory does not depend on how many objects and nodes the cluster has had."""

import time
from collections import Counter
from itertools import pairwise

from cluster.node.member.agent import Agent
from cluster.store.replica import Replica
from tests.simulation.simulator.heap import count_instances, count_items
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster, SimulatedNode

ROUNDS = 4
SETTLE_S = 20.0
"""Lets the items of the first round expire before the last count, if they last for a minute."""
BOUNDS = {
    "AddressHistory._tenures": "TENURES_MAX",
    "EventHistory._history": "EVENTS_KEPT_MAX",
    "ProxyPorts.sockets": "the reply of the proxy, which is not simulated",
    "RecordLog.records": "GossipConfig.tombstone_s",
    "Scopes._tombstones": "GossipConfig.tombstone_s",
    "Sessions._sessions": "RaftConfig.sessions_max and _PRUNE_AT",
    "Snapshot.released_vips": "RELEASED_VIPS_MAX",
    "Snapshot.removed": "REMOVED_NODES_MAX",
    "TokenBuckets._accounts": "_ACCOUNTS_MAX",
    "Voters._removed": "REMOVED_MAX",
    "Wal.entries": "RaftConfig.snapshot_entries",
    "_Schedule.extra_queried": "GossipConfig.sync_extra_s",
}
"""The containers that take longer than this test to fill, each with its limit."""


def create_and_remove(world: World, m1: SimulatedNode, number: int) -> None:
    """Add a manager and one object of each kind, and remove them again."""
    name = f"churn{number}"
    visitor = world.machines["visitor"]
    world.join(visitor, world.machines["m1"], "Manager")
    m1.docker(f"network create --driver overlay --opt encrypted {name}")
    m1.docker(f"secret create {name} -", stdin=name)
    m1.docker(f"config create {name} -", stdin=name)
    options = f"--network {name} --secret {name} --config {name} --publish {8000 + number}:80"
    m1.docker(f"service create --detach --name {name} --mode global {options} web:{number}")
    m1.wait_running(name, len(world.machines))
    m1.docker("node demote visitor")
    for kind in ("service", "secret", "config", "network"):
        m1.docker(f"{kind} rm {name}")
    world.wait_until("the visitor is a worker", lambda: not visitor.is_manager)
    visitor.client.post("/swarm/leave")
    m1.docker("node rm --force visitor")


@simulated
def test_no_container_grows_in_every_round_without_a_bound(world: World) -> None:
    m1, _ = SimulatedCluster.form(world, managers=1, workers=1).nodes
    world.add_machine("visitor")
    samples: list[Counter[str]] = []
    for number in range(ROUNDS):
        create_and_remove(world, m1, number)
        time.sleep(SETTLE_S)
        samples.append(count_items(world, BOUNDS))

    assert samples[-1]["Snapshot.nodes"], "the count does not reach the daemons"
    series = {owner: [it[owner] for it in samples] for owner in samples[-1]}
    growing = {owner: it for owner, it in series.items() if all(a < b for a, b in pairwise(it))}
    assert not growing, f"remove the old items, or declare their limit in BOUNDS: {growing}"


@simulated
def test_former_manager_releases_the_cluster_state(world: World) -> None:
    m1, m2 = SimulatedCluster.form(world, managers=2, workers=0).nodes
    assert count_instances(Replica) == 2

    m2.docker("node demote m1")  # its control port has served requests
    time.sleep(SETTLE_S)
    assert count_instances(Replica) == 1

    m1.docker("swarm leave")
    time.sleep(SETTLE_S)
    assert count_instances(Agent) == 1
