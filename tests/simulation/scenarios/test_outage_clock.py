"""An outage counts from the moment at which the last replica stopped serving."""

import time
from collections.abc import Callable
from contextlib import suppress

import pytest

from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.random_faults.outages import NAMED_S
from tests.simulation.simulator.random_faults.workloads.operator import Operator, RequestError
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster, SimulatedNode
from tests.support.remedies import remedied

pytestmark = pytest.mark.promise("outage-reported")
PORT = 8080
CREATE = f"service create -d --name web -p {PORT}:80"
FORCE = "service update -d --force web"
SLOW_STOP = "--stop-grace-period 120s host sh -c \"trap '' TERM; exec serve 80\""
HARMLESS_S = 10


def slow_start(start_s: int) -> str:
    return f"nginx sh -c 'sleep {start_s}; exec serve 80'"


def deploy(world: World, manager: SimulatedNode, arguments: str) -> None:
    manager.hivewire(f"{CREATE} {arguments}")
    machine = world.machines[manager.name]
    world.wait_until("web serves", lambda: machine.request(PORT), within_s=90)
    world.wait_until("no problem is left", lambda: not machine.problems(), within_s=NAMED_S)


def watch_outage(
    world: World,
    manager: SimulatedNode,
    duration_s: int,
    each_second: Callable[[int], object] = lambda _: None,
) -> set[str]:
    """Check that the port fails throughout, and that from `NAMED_S` on no view ever hides that.

    Returns:
        The kinds of the service's problems from then on.
    """
    machine = world.machines[manager.name]
    world.wait_until("the outage begins", lambda: not machine.request(PORT), within_s=60)
    kinds: set[str] = set()
    for second in range(duration_s):
        assert not machine.request(PORT), f"web serves after {second} s"
        if second >= NAMED_S - 1:
            named = {it.kind for it in machine.problems() if it.services}
            assert named, f"no problem after {second} s"
            (row,) = manager.get("/services?status=true").items()
            assert row.items("Problems")
            assert row.number("ServiceStatus.RunningTasks") == 0, f"it runs after {second} s"
            kinds |= named
        each_second(second)
        time.sleep(1)
    return kinds


def post_in_background(world: World, name: str, path: str) -> None:
    async def post() -> None:
        with suppress(RequestError):
            await Operator(world, [world.machines[name]]).call("POST", path)

    world.start(post())


def updating(manager: SimulatedNode, period_s: int) -> Callable[[int], object]:
    return lambda second: second % period_s == period_s - 1 and manager.hivewire(FORCE)


@pytest.mark.remedy("service-down")
@simulated
def test_slow_stop_is_an_outage_in_every_view(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, 1, 0).nodes
    deploy(world, m1, SLOW_STOP)
    m1.hivewire(FORCE)
    time.sleep(HARMLESS_S)
    assert not world.machines["m1"].problems()
    assert watch_outage(world, m1, 35) == {"service-down"}
    cause = "has no replica that serves: web.1 on m1 is still stopping"
    assert cause in m1.findings()
    assert "0/1" in m1.hivewire("service ls")
    assert "has no replica that serves" in m1.hivewire("service ls")
    assert "0/1" in m1.hivewire("top")
    with remedied(m1, "service-down") as remedy:
        assert "web.1" in remedy.run(m1, "service ps")
        time.sleep(120)
    assert "1/1" in m1.hivewire("service ls")


@simulated
def test_repeated_updates_without_a_task_history_do_not_restart_the_clock(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, 1, 0).nodes
    m1.hivewire("swarm update --task-history-limit 0")
    for mode in ("replicated", "global"):
        deploy(world, m1, f"--mode {mode} {slow_start(25)}")
        m1.hivewire(FORCE)
        assert watch_outage(world, m1, 50, updating(m1, 15)) == {"service-down"}
        m1.hivewire("service rm web")


@simulated
def test_service_that_never_served_is_slow_despite_repeated_updates(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, 1, 0).nodes
    m1.hivewire("swarm update --task-history-limit 0")
    m1.hivewire(f"{CREATE} {slow_start(25)}")
    assert watch_outage(world, m1, 50, updating(m1, 15)) == {"replica-slow"}


@simulated
def test_outage_continues_when_the_wait_for_the_port_times_out(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, 1, 0).nodes
    deploy(world, m1, slow_start(60))
    m1.hivewire(FORCE)
    assert watch_outage(world, m1, 55) == {"service-down", "not-listening"}


@simulated
def test_new_leader_continues_the_clock(world: World) -> None:
    m1, m2, _ = SimulatedCluster.form(world, 3, 0).nodes
    deploy(world, m2, f"--constraint node.hostname==m3 {SLOW_STOP}")
    m2.hivewire(FORCE)

    def replace_leader(second: int) -> None:
        if second == HARMLESS_S:
            assert world.machines["m1"].is_leader
            m1.stop_daemon()

    assert watch_outage(world, m2, 40, replace_leader) == {"service-down"}


@simulated
def test_drain_of_the_last_node_is_an_outage(world: World) -> None:
    m1, _ = SimulatedCluster.form(world, 1, 1).nodes
    for arguments in (f"--mode global {slow_start(0)}", f"--mode global {SLOW_STOP}"):
        deploy(world, m1, f"--constraint node.hostname==w1 {arguments}")
        m1.hivewire("node update --availability drain w1")
        assert watch_outage(world, m1, 35) == {"service-down"}
        assert "all nodes are drained" in m1.findings()
        m1.hivewire("service rm web")
        m1.hivewire("node update --availability active w1")


@simulated
def test_slow_stop_for_a_drain_is_an_outage(world: World) -> None:
    cluster = SimulatedCluster.form(world, 1, 1)
    m1 = cluster["m1"]
    with cluster.scheduling_only_on("w1"):
        deploy(world, m1, SLOW_STOP)
    m1.hivewire("node update --availability drain w1")
    assert watch_outage(world, m1, 35) == {"service-down"}


@simulated
def test_slow_stop_for_a_volume_move_is_an_outage(world: World) -> None:
    cluster = SimulatedCluster.form(world, 1, 1)
    m1 = cluster["m1"]
    with cluster.scheduling_only_on("w1"):
        deploy(world, m1, f"--mount src=rows,dst=/data {SLOW_STOP}")
    post_in_background(world, "m1", "/hivewire/volume-moves?volume=rows&from=w1&to=m1")
    assert watch_outage(world, m1, 35) == {"service-down"}


@simulated
def test_slow_stop_for_a_host_shutdown_is_an_outage(world: World) -> None:
    """The node stops the task by itself, so its desired state does not change."""
    m1, _ = SimulatedCluster.form(world, 1, 1).nodes
    deploy(world, m1, f"--mode global --constraint node.hostname==w1 {SLOW_STOP}")
    post_in_background(world, "w1", "/hivewire/shutdown")
    assert watch_outage(world, m1, 35) == {"service-down"}


@simulated
def test_power_loss_that_no_manager_has_seen_does_not_restart_the_clock(world: World) -> None:
    cluster = SimulatedCluster.form(world, 1, 1)
    m1, w1 = cluster["m1"], cluster["w1"]
    with cluster.scheduling_only_on("w1"):
        deploy(world, m1, f"--mount src=rows,dst=/data {slow_start(60)}")
    for node in (m1, w1):
        node.power_off()
    m1.power_on()
    time.sleep(HARMLESS_S)
    w1.power_on()
    time.sleep(NAMED_S - HARMLESS_S - 5)
    assert not world.machines["m1"].request(PORT)
    assert "has no replica that serves" in m1.findings()

    world.wait_until("web serves", lambda: world.machines["m1"].request(PORT), within_s=90)
    world.wait_until("no problem is left", lambda: not world.machines["m1"].problems())
    m1.hivewire(FORCE)
    time.sleep(HARMLESS_S)
    assert not world.machines["m1"].problems(), "the reboot does not date a later outage"


@simulated
def test_reboot_of_a_former_host_does_not_date_the_outage_of_an_update(world: World) -> None:
    cluster = SimulatedCluster.form(world, 1, 2)
    m1, w1 = cluster["m1"], cluster["w1"]
    with cluster.scheduling_only_on("w1"):
        deploy(world, m1, f"--constraint node.role==worker {slow_start(15)}")
    w1.power_off()
    world.wait_until("w2 serves", lambda: world.machines["m1"].request(PORT), within_s=120)
    m1.hivewire(FORCE)
    time.sleep(2)
    w1.power_on()
    time.sleep(HARMLESS_S - 2)
    assert not world.machines["m1"].request(PORT)
    assert not world.machines["m1"].problems()


@simulated
def test_update_of_a_replica_that_is_cut_off_does_not_restart_the_clock(world: World) -> None:
    cluster = SimulatedCluster.form(world, 1, 2)
    m1 = cluster["m1"]
    with cluster.scheduling_only_on("w1"):
        deploy(world, m1, f"--constraint node.role==worker {slow_start(60)}")

    def update(second: int) -> None:
        if second == HARMLESS_S:
            m1.hivewire(FORCE)

    with cluster.broken_link("m1", "w1"):
        assert watch_outage(world, m1, 40, update) == {"service-down"}
        assert "has no replica that serves: web.1 on w2 has yet to start" in m1.findings()


def check_short_power_loss(world: World, command: str) -> None:
    """Check that the outage counts from the power loss, despite a command that stops the task."""
    cluster = SimulatedCluster.form(world, 1, 2)
    m1, w1 = cluster["m1"], cluster["w1"]
    with cluster.scheduling_only_on("w1"):
        deploy(world, m1, f"--constraint node.role==worker {slow_start(60)}")
    w1.power_off()
    time.sleep(8)  # w1 is not Down yet
    m1.hivewire(command)
    time.sleep(1)
    w1.power_on()
    time.sleep(HARMLESS_S)  # too short for an outage that the command has caused
    assert not world.machines["m1"].request(PORT)
    assert "has no replica that serves" in m1.findings()


@simulated
def test_update_during_a_short_power_loss_does_not_restart_the_clock(world: World) -> None:
    check_short_power_loss(world, FORCE)


@simulated
def test_drain_during_a_short_power_loss_does_not_restart_the_clock(world: World) -> None:
    check_short_power_loss(world, "node update --availability drain w1")


@simulated
def test_boot_of_a_host_that_was_down_does_not_date_the_outage_of_another(world: World) -> None:
    cluster = SimulatedCluster.form(world, 1, 2)
    m1, w1 = cluster["m1"], cluster["w1"]
    deploy(world, m1, f"--mode global --constraint node.role==worker {slow_start(15)}")
    w1.power_off()
    time.sleep(60)
    m1.hivewire(f"{FORCE} --update-parallelism 0")
    time.sleep(2)
    w1.power_on()
    time.sleep(HARMLESS_S - 2)
    assert not world.machines["m1"].request(PORT)
    assert "has no replica that serves" not in m1.findings()


@simulated
def test_old_power_loss_does_not_date_the_outage_of_an_update(world: World) -> None:
    cluster = SimulatedCluster.form(world, 1, 2)
    m1, w1 = cluster["m1"], cluster["w1"]
    deploy(world, m1, f"--mode global --constraint node.role==worker {slow_start(15)}")
    w1.power_off()
    time.sleep(60)
    m1.hivewire("node update --availability drain w1")
    w1.power_on()
    time.sleep(60)
    m1.hivewire(FORCE)
    time.sleep(HARMLESS_S)
    assert not world.machines["m1"].request(PORT)
    assert "has no replica that serves" not in m1.findings()
