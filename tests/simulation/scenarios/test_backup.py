"""A backup is restored on another host with a different address, and the workers reconnect."""

import pytest

from tests.e2e.lab import states, wait_until
from tests.simulation.scenarios.backups import back_up, join_tokens, preserved_state
from tests.support.clusters.scenario import (
    AnyCluster,
    cluster_scenario,
    wait_until_served,
)
from tests.support.deadlines import PROMPT_S
from tests.support.recovery import assert_recovered

pytestmark = pytest.mark.promise("cluster-recovery")


@cluster_scenario(managers=1, workers=2)
def test_only_manager_is_restored_on_another_host(cluster: AnyCluster) -> None:
    m1, w1, w2 = cluster.nodes
    cluster.create_web(3)
    before, tokens = preserved_state(m1.api), join_tokens(m1.api)
    w2.hivewire("swarm leave")
    # A restored manager would wait three minutes for a node that is Ready in the backup.
    wait_until("w2 is down", lambda: states(m1.api)["w2"] == "down", seconds=PROMPT_S)
    restore = back_up(cluster)
    assert "already part of a swarm" in w1.hivewire(restore, status=1)
    m1.kill_daemon(with_tasks=True)
    output = w2.hivewire(restore)
    assert "is its only manager" in output
    assert "# worker w1" in output
    assert join_tokens(w2.api).isdisjoint(tokens)
    assert {**preserved_state(w2.api), "tasks": None} == {**before, "tasks": None}
    wait_until("the worker is back, too", lambda: states(w2.api)["w1"] == "ready")
    wait_until_served(w2, 3, w1)
    assert_recovered(cluster)


@cluster_scenario(managers=1, workers=1)
def test_node_that_exists_only_in_the_backup_is_named_at_once(cluster: AnyCluster) -> None:
    m1, w1 = cluster.nodes
    restore = back_up(cluster)
    for node in (w1, m1):
        node.api.call("POST", "/swarm/leave?force=true")
    seen: list[bytes] = []  # the command prints its first line before it waits for the nodes
    status, errors = m1.follow(restore, lambda _: seen.append(m1.api.call("GET", "/nodes/w1")))

    assert status == 0, errors
    assert b"does not report to any manager" in seen[0]
    assert_recovered(cluster, without={"w1"})
