"""With autolock, a restarted manager stays locked until it gets the unlock key."""

from functools import partial

import pytest

from tests.e2e.lab import managers, wait_until
from tests.simulation.scenarios.autolock import KEY, STATE, has_encrypted_keys
from tests.simulation.scenarios.node_steps import restart
from tests.support.clusters.scenario import (
    AnyCluster,
    cluster_scenario,
    wait_until_served,
)
from tests.support.recovery import assert_recovered

pytestmark = pytest.mark.promise("manager-keys")


@cluster_scenario(managers=3, workers=0)
def test_locked_manager_waits_for_unlock_key(cluster: AnyCluster) -> None:
    m1, m2, _ = cluster.nodes
    unlock = partial(m2.docker, "swarm unlock")
    cluster.create_web(3)
    (old,) = KEY.findall(m1.docker("swarm update --autolock=true"))
    assert old in m1.docker("swarm unlock-key")
    wait_until("the keys are encrypted", lambda: has_encrypted_keys(m2))
    assert "swarm is not locked" in unlock(stdin=old, status=1)
    with m2.assert_no_outage():
        restart(m2)
        wait_until("m2 is locked", lambda: m2.docker(STATE) == "locked")
        assert "needs to be unlocked before it can be used" in m2.docker("node ls", status=1)
        assert "invalid key provided" in unlock(stdin="SWMKEY-1-wrong", status=1)
        new = m1.docker("swarm unlock-key --rotate -q")
        assert "invalid key provided" in unlock(stdin=new, status=1)  # m2 was locked before
        assert unlock(stdin=old) == ""
        wait_until("m2 is a manager", lambda: "m2" in managers(m2.api))
    m1.docker("swarm update --autolock=false")
    wait_until("the keys are decrypted", lambda: not (m2.data_root / "lock").exists())
    restart(m2)
    wait_until("m2 rejoins without a key", lambda: len(managers(m2.api)) == 3)
    assert_recovered(cluster)


@cluster_scenario(managers=3, workers=0)
def test_locked_manager_can_leave_without_key(cluster: AnyCluster) -> None:
    m1, _, m3 = cluster.nodes
    cluster.create_web(3)
    m3.docker("swarm update --autolock=true")
    wait_until("the keys are encrypted", lambda: has_encrypted_keys(m3))
    restart(m3)
    assert "Swarm is encrypted and locked" in m3.docker("swarm leave", status=1)
    assert "state is 'locked'" in m3.docker("system prune --all --force", status=1)
    assert b"hivewire swarm unlock" in m3.api.call("GET", "/hivewire/doctor")
    m3.docker("swarm leave --force")
    assert m3.docker(STATE) == "inactive"
    wait_until("the tasks of m3 are removed", lambda: not m3.task_ids())
    wait_until_served(m1, 3, m1)
