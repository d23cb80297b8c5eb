"""A removed node stays excluded, although it still has its certificate, keys and tasks."""

import json
import time

import pytest

from cluster.agent.state_file import StateFile
from cluster.model.errors import ClusterError
from tests.e2e.lab import states, wait_until
from tests.support.clusters.base import Host
from tests.support.clusters.scenario import (
    AnyCluster,
    cluster_scenario,
    wait_until_served,
)
from tests.support.deadlines import PROMPT_S

pytestmark = pytest.mark.promise("membership")
REPLICAS = 4
MANAGERS = ("m1", "m2", "m3")
WATCHED_S = 3.0
"""Long enough for several incarnations of the malicious worker, and rounds of gossip and planning.
"""


def members(node: Host) -> dict[str, str]:
    """Return one node's view of the gossip member states, by node ID."""
    return {it.text("ID"): it.text("State") for it in node.get("/hivewire/gossip/members").items()}


def visible(node: Host, owner: str) -> list[str]:
    """Return the tables in which a node sees records of `owner`."""
    logs = json.loads(node.api.call("GET", "/hivewire/gossip/tables"))
    return [log["Scope"] for log in logs if log["Owner"] == owner and log["Visible"]]


def refused(node: Host) -> int:
    """Return the number of gossip packets from unknown nodes that a node has dropped."""
    lines = node.api.call("GET", "/metrics").decode().splitlines()
    line = next(it for it in lines if "gossip_packets_bad_total{" in it and "unknown_sender" in it)
    return int(float(line.split()[-1]))


def check_node_is_excluded(cluster: AnyCluster, gone: str) -> None:
    """Check for `WATCHED_S` that no manager shows the removed node, its tasks or its endpoints."""
    until = time.monotonic() + WATCHED_S
    while time.monotonic() < until:
        running = {task.id: task.node for task in cluster["m1"].api.running("web")}
        assert gone not in running.values()
        for name in MANAGERS:
            assert gone not in members(cluster[name])
            assert visible(cluster[name], gone) == []
            assert cluster[name].responding_task() in running
        time.sleep(0.1)


@cluster_scenario(managers=3, workers=1)
def test_removed_node_stays_excluded_until_it_rejoins(cluster: AnyCluster) -> None:
    m1, m2, m3, w1 = cluster.nodes
    api, others = m1.api, (m1, m2, m3)
    cluster.create_web(REPLICAS)
    wait_until_served(m1, REPLICAS, *others)
    token = m1.get("/swarm").text("JoinTokens.Worker")
    gone = api.nodes()["w1"].id
    state = StateFile(w1.data_root / "worker")
    wait_until(
        "the assignment is saved", lambda: (kept := state.load().assignment) and kept.allocations
    )

    with w1.compromised(m1.get("/networks/shop").text("Id")):
        wait_until("w1 is alive", lambda: members(m1)[gone] == "alive")
        api.call("DELETE", f"/nodes/{gone}?force=1")
        wait_until(
            "w1 is removed from gossip",
            lambda: all(gone not in members(it) for it in others),
            seconds=PROMPT_S,
        )
        wait_until_served(m1, REPLICAS, *others)
        check_node_is_excluded(cluster, gone)
        wait_until("packets from w1 are dropped", lambda: refused(m1) > 2)

        for node in others:
            node.kill_daemon()
        for node in others:
            node.start_daemon()
        wait_until("gossip has started", lambda: all(map(members, others)))
        wait_until_served(m1, REPLICAS, *others)
        check_node_is_excluded(cluster, gone)
        wait_until("packets from w1 are dropped", lambda: refused(m1) > 2)

    # The real daemon restarts with the state that it had when it was killed.
    wait_until("w1 has stopped its tasks", lambda: not w1.task_ids())
    error = w1.get("/info").text("Swarm.Error")
    assert "was removed from the swarm: run `sudo hivewire swarm leave --force`" in error
    wait_until("w1 has left gossip", lambda: members(w1)[gone] == "left", seconds=PROMPT_S)
    check_node_is_excluded(cluster, gone)

    w1.api.call("POST", "/swarm/leave?force=1")
    w1.join(m1, token)
    fresh = api.nodes()["w1"].id
    assert fresh != gone
    wait_until("w1 is alive", lambda: {members(it).get(fresh) for it in cluster.nodes} == {"alive"})
    wait_until("w1 is ready", lambda: states(api)["w1"] == "ready")
    api.scale("web", 2 * REPLICAS)
    wait_until("w1 gets tasks", lambda: fresh in {task.node for task in api.running("web")})
    with pytest.raises(ClusterError, match=f"node {gone} not found"):
        api.call("GET", f"/nodes/{gone}")
