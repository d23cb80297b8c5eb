"""After two of three managers fail, the third forces a new cluster without disrupting traffic."""

import time

import pytest

from tests.e2e.lab import managers, wait_until
from tests.simulation.scenarios.backups import join_tokens, preserved_state, running_tasks
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.scenario import (
    AnyCluster,
    cluster_scenario,
)
from tests.support.deadlines import PROMPT_S
from tests.support.recovery import assert_recovered

pytestmark = [pytest.mark.promise("cluster-recovery"), pytest.mark.promise("no-quorum")]
FORCE = "swarm init --force-new-cluster"


@cluster_scenario(managers=3, workers=1)
def test_force_new_cluster_recovers_from_lost_quorum(cluster: AnyCluster) -> None:
    m1, m2, m3, w1 = cluster.nodes
    docker, api = m1.docker, m1.api
    cluster.create_web(4)
    api.call("POST", "/secrets/create", {"Name": "key", "Data": "YQ=="})
    before, tokens = preserved_state(api), join_tokens(api)
    assert "a majority of managers is reachable" in docker(FORCE, status=1)
    assert "this node is not a manager" in w1.docker(FORCE, status=1)

    for node in (m2, m3):
        node.kill_daemon()
    assert "does not have a leader" in docker("node ls", status=1)
    assert "does not have a leader" in docker("info --format {{.Swarm.Error}}")
    assert "state is 'without quorum'" in docker("image prune --force", status=1)
    wait_until(
        "doctor names it",
        lambda: b'"no-leader"' in api.call("GET", "/hivewire/doctor"),
        seconds=PROMPT_S,
    )
    with w1.assert_no_outage():
        docker(FORCE)
        assert preserved_state(api) == before
        assert join_tokens(api).isdisjoint(tokens)
        docker("service scale --detach web=5")
        wait_until("the service is scaled", lambda: len(running_tasks(api)) == 5)
        wait_until("m2 and m3 are down", lambda: docker("node ls").count("Down") == 2)
        # After a loss of quorum, their replicas are on hold until the operator drains the nodes.
        for name in ("m2", "m3"):
            docker(f"node update --availability drain {name}")
        wait_until("all replicas are rescheduled", lambda: len(api.running("web")) == 5)
    assert managers(api) == {"m1"}

    for node in (m2, m3):  # their Raft state still lists them as a majority
        node.start_daemon()
    wait_until("all managers have rejoined", lambda: managers(m2.api) == {"m1", "m2", "m3"})
    m1.kill_daemon()
    wait_until("m3 has the cluster state", lambda: preserved_state(m3.api)["secrets"])
    for name in ("m2", "m3"):
        m2.docker(f"node update --availability active {name}")
    assert_recovered(cluster, without=["m1"])


@simulated
def test_manager_is_ready_as_soon_as_a_late_peer_completes_the_quorum(world: World) -> None:
    m1, m2, m3 = world.form_cluster(managers=3, workers=0)
    for late in (m2, m3):
        time.sleep(1)
        for machine in (m1, m2, m3):
            machine.power_off()
        m1.power_on()
        time.sleep(6)  # m1 has found no majority, and asks each dead host to let it join
        late.power_on()
        world.wait_until("there is a leader", lambda: any(it.is_leader for it in (m1, m2, m3)))
        elected_at = time.monotonic()
        world.wait_until("m1 answers", lambda: m1.client.get("/nodes").items())
        assert time.monotonic() - elected_at < 2
