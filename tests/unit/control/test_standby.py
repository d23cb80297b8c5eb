"""Tests that a stop-first update prepares the new task while the old one is still running."""

from __future__ import annotations

import pytest

from cluster.model.task import TaskState, is_ended
from tests.unit.control.world import World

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
