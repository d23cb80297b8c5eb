"""Tests that a stop-first update prepares the new task while the old one is still running."""

from dataclasses import replace

import pytest

from cluster.control.slots import is_live
from cluster.model.ids import NodeId
from cluster.model.task import TaskState, is_ended
from cluster.model.volume import VolumeBinding
from cluster.state.changes import PutService, PutVolumeBinding
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("failed-update")
ONE_NODE = "cluster\nnode a offers=gpu:g0,seat:2\nnetwork full subnet=10.9.0.0/30"
FITS_ONCE = [
    "",
    "volumes=data",
    "volumes=data update=order:start-first",
    "label.hivewire.at-most-one=true",
    "mode=global",
    "mode=global volumes=data ports=80:80/tcp/host",
    "ports=80:80/tcp/host",
    "max=1",
    "cpus=3 memory=5",
    "gpus=1 seats=2",
    "restart=none",
    "networks=full endpoint=dnsrr",
    "networks=full endpoint=dnsrr volumes=data restart=none",
]


def updating(options: str, nodes: str = ONE_NODE) -> World:
    """Return a cluster that has just begun to update a service from v1 to v2."""
    world = World()
    world.handle(f"{nodes}\nservice s image=v1 {options}\nrun\nat 1")
    world.handle(f"service s image=v2 {options}\ndecide")
    return world


def states(world: World) -> list[str]:
    """Return `image state/desired state` of each task that has not ended."""
    return [
        f"{it.spec.image} {it.status.state.name}/{it.desired_state.name}"
        for it in world.tasks()
        if not is_ended(it.status.state)
    ]


@pytest.mark.parametrize("options", FITS_ONCE)
def test_update_prepares_then_stops_then_starts(options: str) -> None:
    world, slot = updating(options), "s.a" if "global" in options else "s.1"
    assert states(world) == ["v1 RUNNING/RUNNING", "v2 ASSIGNED/READY"]
    world.handle(f"report {slot}#2 ready\ndecide")
    assert states(world) == ["v1 RUNNING/SHUTDOWN", "v2 READY/READY"]
    assert "COMPLETED" in world.handle("run\nat 10\ndecide")
    assert states(world) == ["v2 RUNNING/RUNNING"]
    new = world.tasks()[-1]
    assert len(new.attachments) == len(new.spec.networks)


@pytest.mark.parametrize("options", FITS_ONCE)
@pytest.mark.parametrize(("action", "result"), [("pause", "PAUSED"), ("rollback", "ROLLBACK")])
def test_missing_image_leaves_the_old_task_running(options: str, action: str, result: str) -> None:
    world = updating(f"{options} update=action:{action}")
    slot = "s.a" if "global" in options else "s.1"
    assert result in world.handle(f"report {slot}#2 rejected\ndecide\nat 999\nrun")
    assert states(world) == ["v1 RUNNING/RUNNING"]
    assert world.tasks()[0].status.state is TaskState.RUNNING


def test_rejected_standby_is_retried_as_standby_when_the_update_continues() -> None:
    world = updating("volumes=data update=action:continue")
    world.handle("report s.1#2 rejected\ndecide\nat 10\ndecide")
    assert states(world) == ["v1 RUNNING/RUNNING", "v2 ASSIGNED/READY"]


def test_parallel_standbys_fit_on_a_fully_reserved_node() -> None:
    world = updating("replicas=4 cpus=1 max=4 update=parallelism:0")
    assert states(world).count("v2 ASSIGNED/READY") == 4


def test_standby_keeps_its_reservation_from_other_services() -> None:
    world = updating("cpus=3")
    world.handle("service other cpus=3\nrun")
    assert states(world) == ["x PENDING/RUNNING", "v2 RUNNING/RUNNING"]


def test_update_pauses_when_the_new_task_fits_nowhere() -> None:
    world = updating("volumes=data")
    assert "PAUSED" in world.handle("service s volumes=data cpus=9\nrun\nat 99\ndecide")
    assert states(world) == ["v1 RUNNING/RUNNING"]


def test_canceled_standby_does_not_delay_the_restart_of_a_database() -> None:
    world = updating("volumes=data")
    world.handle("service s image=v1 volumes=data\ndecide\nreport s.1#1 failed\nat 10\ndecide")
    assert states(world) == ["v2 ASSIGNED/SHUTDOWN", "v1 ASSIGNED/RUNNING"]


def test_at_most_one_standby_does_not_start_while_the_old_node_is_down() -> None:
    world, service = World(), "service s label.hivewire.at-most-one=true"
    world.handle(f"cluster\nnode a\nnode b\n{service}\nrun")
    world.handle(f"{service} constraints=node.id==b\ndecide\nreport s.1#2 ready\ndecide")
    assert "waiting for node a" in world.handle("node a state=down\nrun\nat 999\nrun\ntasks")
    assert states(world) == ["x RUNNING/SHUTDOWN", "x PENDING/RUNNING"]


def test_standby_waits_for_its_predecessor_rather_than_for_an_earlier_task() -> None:
    world = World()
    world.handle(f"{ONE_NODE}\nservice s delay=0\nrun\nreport s.1#1 failed\nrun")
    world.handle("service s image=v2\ndecide\nreport s.1#3 ready\ndecide")
    assert states(world) == ["x RUNNING/SHUTDOWN", "v2 READY/READY"]


def test_standby_does_not_start_with_a_spec_that_was_replaced_while_it_waited() -> None:
    world = updating("volumes=data")
    world.handle("report s.1#2 ready\ndecide\nservice s image=v3 volumes=data")
    world.handle("report s.1#1 shutdown\ndecide")
    assert states(world) == ["v2 READY/SHUTDOWN", "v3 ASSIGNED/RUNNING"]


def test_rejected_standby_is_retried_only_after_a_delay() -> None:
    world = updating("update=action:continue")
    world.handle("report s.1#2 rejected\ndecide")
    assert states(world) == ["v1 RUNNING/RUNNING"]


def test_restart_policy_decides_about_a_retry_once_the_failure_was_tolerated() -> None:
    world = updating("restart=none update=action:continue")
    world.handle("report s.1#2 rejected\ndecide\nat 10\ndecide")
    assert states(world) == ["v1 RUNNING/RUNNING"]


def test_failed_move_is_retried_after_a_delay_regardless_of_the_restart_policy() -> None:
    world = World()
    world.handle("cluster\nnode a\nservice s restart=none\nrun\nnode b\nnode a availability=drain")
    world.handle("decide\nreport s.1#2 rejected\ndecide")
    assert states(world) == ["x RUNNING/RUNNING"]
    world.handle("at 10\ndecide")
    assert states(world) == ["x RUNNING/RUNNING", "x ASSIGNED/READY"]


def moving() -> World:
    """Return a cluster in which a task on node a has a prepared standby on node b."""
    world = World()
    world.handle("cluster\nnode a\nservice s\nrun\nnode b\nnode a availability=drain\ndecide")
    world.handle("node c\nreport s.1#2 ready")
    return world


@pytest.mark.parametrize("trouble", ["state=disconnected", "availability=drain"])
def test_old_task_keeps_running_if_the_node_of_its_standby_becomes_unusable(trouble: str) -> None:
    world = moving()
    world.handle(f"node b {trouble}\ndecide")
    assert states(world)[0] == "x RUNNING/RUNNING"


@pytest.mark.parametrize("trouble", ["remove b", "node b availability=drain\ndecide\nat 999"])
def test_standby_is_replaced_if_its_node_is_gone_once_the_old_task_has_stopped(
    trouble: str,
) -> None:
    world = moving()
    world.handle(f"decide\n{trouble}\nreport s.1#1 shutdown\ndecide")
    assert [it.node for it in world.tasks() if is_live(it)] == ["c"]


@pytest.mark.parametrize("end", ["node a state=down", "report s.1#1 failed"])
def test_standby_starts_if_the_old_task_does_not_stop_cleanly(end: str) -> None:
    world = moving()
    world.handle(f"decide\n{end}\ndecide")
    assert states(world)[-1] == "x READY/RUNNING"


def test_standby_of_an_update_starts_if_the_old_task_fails() -> None:
    world = updating("")
    world.handle("report s.1#1 failed\ndecide")
    assert states(world) == ["v2 ASSIGNED/RUNNING"]


def test_standby_of_a_move_starts_while_an_update_is_paused() -> None:
    world = updating("")
    world.handle("report s.1#2 rejected\ndecide\nnode b\nnode a availability=drain\ndecide")
    world.handle("report s.1#3 ready\ndecide\nreport s.1#1 shutdown\ndecide")
    assert states(world) == ["v1 READY/RUNNING"]


def moving_reader(volume_node: str) -> World:
    """Like `moving`, but the task reads a volume that has just been bound to a node."""
    world = World()
    world.handle("cluster\nnode a\nservice s volumes=data:ro\nrun\nnode b")
    world.handle("node a availability=drain\ndecide")
    binding = VolumeBinding("data", "db", 1, NodeId(volume_node), volume_node)
    world.apply([PutVolumeBinding(binding)])
    return world


def test_old_reader_stops_at_once_if_its_volume_is_on_the_node_of_its_standby() -> None:
    world = moving_reader("b")
    world.handle("decide")
    assert states(world) == ["x RUNNING/SHUTDOWN", "x ASSIGNED/RUNNING"]


@pytest.mark.parametrize("event", ["report s.1#2 ready", "report s.1#1 shutdown"])
def test_standby_of_a_reader_does_not_start_away_from_its_volume(event: str) -> None:
    world = moving_reader("a")
    world.handle(f"{event}\ndecide")
    assert "b" not in [it.node for it in world.tasks() if is_live(it)]


def test_old_reader_is_not_stopped_for_a_standby_away_from_its_volume() -> None:
    world = moving_reader("a")
    world.handle("report s.1#2 ready\ndecide")
    assert states(world)[0] == "x RUNNING/RUNNING"


def test_update_cancels_the_standby_of_a_move() -> None:
    world = moving()
    world.handle("service s image=v2\ndecide")
    assert states(world) == ["x RUNNING/RUNNING", "x READY/SHUTDOWN", "v2 ASSIGNED/READY"]


def test_standby_is_not_moved_while_the_old_task_stops() -> None:
    world = moving()
    world.handle("decide\nnode b availability=drain\ndecide\nat 999\ndecide")
    assert states(world) == ["x RUNNING/SHUTDOWN", "x READY/READY"]


def test_standby_that_fails_after_the_old_task_has_stopped_gets_the_restart_delay() -> None:
    world = updating("update=action:continue")
    world.handle("report s.1#2 ready\ndecide\nreport s.1#1 shutdown\nreport s.1#2 failed\ndecide")
    assert states(world) == []
    world.handle("at 10\nrun")
    assert states(world) == ["v2 RUNNING/RUNNING"]


def test_start_first_does_not_overlap_with_a_task_that_is_stopping() -> None:
    world, service = World(), "service s mode=global update=order:start-first"
    world.handle(f"{ONE_NODE}\n{service}\nrun\nnode a availability=drain\ndecide\nnode a")
    world.handle(f"{service} image=v2\ndecide")
    assert states(world) == ["x RUNNING/SHUTDOWN"]


def test_old_task_stops_if_it_becomes_at_most_one_during_a_start_first_update() -> None:
    options = "update=order:start-first"
    world = updating(options)
    assert states(world) == ["v1 RUNNING/RUNNING", "v2 ASSIGNED/RUNNING"]
    world.handle(f"service s image=v2 {options} label.hivewire.at-most-one=true\ndecide")
    assert states(world) == ["v1 RUNNING/SHUTDOWN", "v2 ASSIGNED/RUNNING"]


def test_replica_that_is_added_during_a_paused_update_gets_the_new_spec() -> None:
    world = updating("")
    assert "PAUSED" in world.handle("report s.1#2 rejected\ndecide")
    (service,) = world.snapshot.services.values()
    world.apply([PutService(replace(service, spec=replace(service.spec, replicas=2)))])
    world.run()
    assert states(world) == ["v1 RUNNING/RUNNING", "v2 RUNNING/RUNNING"]


def test_start_first_does_not_overlap_with_a_task_that_does_not_serve_yet() -> None:
    world, service = World(), "service s update=order:start-first"
    world.handle(f"{ONE_NODE}\n{service}\ndecide\nreport s.1#1 starting")
    world.handle(f"{service} image=v2\ndecide")
    assert states(world) == ["x STARTING/RUNNING", "v2 ASSIGNED/READY"]


def test_old_task_stays_if_the_update_is_reverted_just_as_the_new_one_serves() -> None:
    options = "update=order:start-first"
    world = updating(options)
    world.handle(f"report s.1#2 running\nservice s image=v1 {options}\ndecide")
    assert states(world) == ["v1 RUNNING/RUNNING", "v2 RUNNING/SHUTDOWN"]


def test_new_host_port_replaces_the_task() -> None:
    world = World()
    world.handle(f"{ONE_NODE}\nservice s ports=80:80/tcp/host\nrun")
    world.handle("service s ports=81:80/tcp/host\nrun")
    (task,) = filter(is_live, world.tasks())
    assert [it.published_port for it in task.host_ports or ()] == [81]


@pytest.mark.parametrize(
    ("event", "is_paused"),
    [
        ("service s image=v3\nreport s.1#1 shutdown", True),
        ("report s.1#1 shutdown\ndecide\nreport s.1#2 shutdown", True),
        ("run\nreport s.1#2 shutdown", False),
    ],
    ids=["outdated-standby", "never-served", "has-served"],
)
def test_replacement_that_never_starts_fails_the_update_unless_the_new_spec_has_served(
    event: str, *, is_paused: bool
) -> None:
    world = updating("")
    world.handle(f"report s.1#2 ready\ndecide\n{event}\ndecide")
    assert ("PAUSED" in world.handle("at 9999\ndecide")) is is_paused


def test_task_that_never_starts_fails_the_update_after_a_drain_has_stopped_the_old_one() -> None:
    world = World()
    world.handle(f"{ONE_NODE}\nservice s mode=global\nrun\nnode a availability=drain\nrun")
    world.handle("node a\nservice s mode=global image=v2\ndecide")
    assert "PAUSED" in world.handle("at 9999\ndecide")


def test_task_that_never_starts_fails_the_update_after_a_move_has_stopped_the_old_one() -> None:
    world = moving()
    world.handle("decide\nservice s image=v2\nreport s.1#1 shutdown\ndecide")
    assert "PAUSED" in world.handle("at 9999\ndecide")


def rolling_back() -> World:
    """Return a cluster whose start-first rollback from v2 to v1 has just begun."""
    world = updating("update=action:rollback replicas=2 rollback=order:start-first")
    world.handle("run\nat 7\ndecide\nnode b")
    assert "ROLLBACK_STARTED" in world.handle("report s.2#2 rejected\ndecide")
    return world


def test_rollback_follows_its_own_order() -> None:
    assert states(rolling_back())[:2] == ["v2 RUNNING/RUNNING", "v1 ASSIGNED/RUNNING"]


def test_move_follows_the_update_order_during_a_rollback() -> None:
    world = rolling_back()
    world.handle("run\nnode a availability=drain\ndecide")
    assert states(world)[-2:] == ["v1 RUNNING/RUNNING", "v1 ASSIGNED/READY"]


def test_new_restart_policy_applies_to_an_old_task_while_the_update_is_paused() -> None:
    world = World()
    world.handle(f"{ONE_NODE}\nservice s restart=none\nrun\nservice s image=v2\ndecide")
    assert "PAUSED" in world.handle("report s.1#2 rejected\ndecide")
    world.handle("at 10\nreport s.1#1 failed\nat 20\nrun")
    assert states(world) == ["x RUNNING/RUNNING"]


def test_failure_pauses_the_update_after_the_clock_was_set_back() -> None:
    world = World()
    world.handle(f"{ONE_NODE}\nservice s replicas=2\nrun")
    world.handle("at 1000\nservice s replicas=2 image=v2\ndecide")
    assert "create s.2#2 v2" in world.handle("at 10\nreport s.2#1 failed\ndecide")
    assert "PAUSED" in world.handle("report s.2#2 failed\ndecide")


def test_wait_for_a_node_fails_no_update_if_the_old_task_never_served() -> None:
    world = World()
    world.handle(f"{ONE_NODE}\nservice s\ndecide\nnode a availability=pause")
    world.handle("service s image=v2\ndecide\nrun")
    assert "COMPLETED" in world.handle("at 9999\ndecide")


def test_wait_for_a_node_fails_no_update_if_it_began_during_a_pause() -> None:
    world = updating("")
    assert "PAUSED" in world.handle("report s.1#2 rejected\ndecide")
    world.handle("node a availability=pause\nreport s.1#1 shutdown\ndecide")
    world.handle("service s image=v3\ndecide")
    assert "COMPLETED" in world.handle("at 9999\ndecide")


def test_restart_during_a_pause_gets_the_new_spec_if_its_own_was_equivalent() -> None:
    world = updating("replicas=2")
    world.handle("run\nservice s image=v1 replicas=2 platforms=s390x\nrun")
    assert "PAUSED" in world.handle("at 100\ndecide\nat 170\ndecide")
    world.handle("report s.2#1 failed\nat 200\ndecide")
    (service,) = world.snapshot.services.values()
    assert world.tasks()[-1].spec == service.spec.task


def test_restart_count_survives_a_rejected_task_that_an_update_replaces() -> None:
    world, service = World(), "service s replicas=2 delay=0 update=action:continue"
    world.handle(f"{ONE_NODE}\n{service}\nrun\nat 1\nreport s.1#1 failed\ndecide")
    world.handle(f"at 2\n{service} image=v2\ndecide\nat 3\nreport s.1#2 rejected\ndecide")
    newest = [it for it in world.tasks() if it.slot == 1][-1]
    assert (newest.spec.image, newest.earlier_restarts) == ("v2", 1)
