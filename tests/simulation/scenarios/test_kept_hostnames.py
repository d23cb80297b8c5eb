"""The process of a bound replica sees the same hostname, whatever has replaced its task."""

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.scenarios.backups import back_up
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster

pytestmark = pytest.mark.promise("bound-replica")
CREATE = "service create --name db --mount src=data,dst=/data host sleep infinity"


class Database:
    """Checks that each new process of `db` has the hostname of the first."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._seen: set[str] = set()
        self.hostname = self.next_hostname()

    def next_hostname(self) -> str:
        """Wait for a task that has not run before, and return the hostname of its process."""

        def new_tasks() -> dict[str, str]:
            machines = self._world.machines.values()
            running = (spec for machine in machines for spec in machine.runtime.running())
            return {it.task_id: it.hostname for it in running if it.task_id not in self._seen}

        ((task, hostname),) = wait_until("a new task runs", new_tasks, seconds=300).items()
        self._seen.add(task)
        return hostname

    def check(self) -> None:
        assert self.next_hostname() == self.hostname


@simulated
def test_hostname_survives_each_kind_of_new_task(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    m1 = cluster["m1"]
    with cluster.scheduling_only_on("w1"):
        m1.hivewire(CREATE)
    db = Database(world)

    world.machines["w1"].power_off()
    world.machines["w1"].power_on()
    db.check()
    for commands in (
        ["service update --env-add A=1 db"],
        ["service rollback db"],
        ["volume move data m1"],
        ["service scale db=0", "service scale db=1"],
        ["service rm db", CREATE],
    ):
        for command in commands:
            m1.hivewire(command)
        db.check()
    assert m1.get(f"/containers/{db.hostname}/json").text("Config.Hostname") == db.hostname

    m1.hivewire("service update --hostname mq db")
    assert db.next_hostname() == "mq"
    m1.hivewire("service rollback db")
    db.check()
    m1.hivewire("service rm db")
    m1.hivewire(CREATE.replace("db", "renamed"))
    db.check()


@simulated
def test_hostname_survives_the_restore_of_a_cluster_backup(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    m1 = cluster["m1"]
    with cluster.scheduling_only_on("w1"):
        m1.hivewire(CREATE.replace("db", "earlier"))
    db = Database(world)
    m1.hivewire("service rm earlier")
    m1.hivewire(CREATE)  # only the binding has its hostname, which does not follow from its name
    db.check()
    restore = back_up(cluster)
    m1.api.call("POST", "/swarm/leave?force=true")
    m1.hivewire(restore)
    m1.hivewire("service update --force db")
    db.check()
