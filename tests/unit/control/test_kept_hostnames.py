"""The default hostname of a bound replica follows its data."""

from dataclasses import replace
from random import Random
from unittest.mock import patch

import pytest

from cluster.control.scheduler import assign
from cluster.control.volumes.restores import plan_restore
from cluster.dispatch.snapshot_view import view_of
from cluster.formats.volumes.tar_format import read_hostnames_untrusted
from cluster.model.ids import NetworkId, NodeId, ServiceId
from cluster.model.task import TaskState, hostname, short_id, slot_name
from cluster.model.volume import RESTORED, VolumeBinding, VolumeMove
from cluster.state.changes import AdvanceMove, BeginMove, MoveStep, PutVolumeBinding, ReleaseVolume
from cluster.state.kept_hostnames import (
    HostnameChooser,
    hostnames_by_service,
    hostnames_of_copy,
    inherited_hostname,
    keeps_hostname,
    with_restored_hostnames,
)
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import all_bindings
from tests.unit.control.placements import DB, run
from tests.unit.control.world import World
from tests.unit.numeric_ids import seed_of_numeric_short_id

pytestmark = pytest.mark.promise("bound-replica")

A, B = NodeId("a"), NodeId("b")
IN_STACK = "volumes=data label.com.docker.stack.namespace"
FIRST, SECOND = "1" * 12, "2" * 12


@pytest.fixture
def world() -> World:
    made = World()
    made.handle("cluster\nnode a")
    return made


def hostnames(world: World, *commands: str) -> dict[str, str]:
    """Converge after each command, and return the hostname of each running replica."""
    run(world, "run", *commands)
    running = (it for it in world.tasks() if it.status.state is TaskState.RUNNING)
    return {slot_name(task): hostname(task) for task in running}


def without_kept_hostnames(world: World, command: str) -> dict[str, str]:
    """Return `hostnames`, and leave the state as release 0.5 has stored it."""
    with (
        patch("cluster.control.stateful.keeps_hostname", return_value=False),
        patch("cluster.control.bindings.recording.keeps_hostname", return_value=False),
    ):
        found = hostnames(world, command)
    assert not any(it.hostname for it in all_bindings(world.snapshot))
    return found


def restore(world: World, exported: dict[str, str], volume: str = "data", node: str = "a") -> None:
    move = VolumeMove("restore", (volume,), NodeId(node), NodeId(node), node, is_restore=True)
    world.apply([BeginMove(plan_restore(world.snapshot, move, "", world.now))])
    run(world, "run")
    world.apply([AdvanceMove(move.id, MoveStep.INSTALL)])
    world.apply([AdvanceMove(move.id, MoveStep.COMPLETE, tuple(exported.items()))])


@pytest.mark.parametrize(
    "event",
    [
        "report db.1#1 failed\ndecide\nat 60",
        f"{DB} image=v2",
        f"{DB} replicas=0",
        "delete service db",
        "service db volumes=cache,data",
    ],
)
@pytest.mark.parametrize("is_from_old_release", [False, True])
def test_replica_keeps_its_hostname(world: World, event: str, is_from_old_release: bool) -> None:
    before = (without_kept_hostnames if is_from_old_release else hostnames)(world, DB)
    (first,) = world.tasks()
    run(world, "run")
    assert world.tasks() == [first], "recording the hostname does not touch the task"
    world.handle(event)
    assert set(hostnames(world).items()) <= set(before.items())
    assert hostnames(world, f"{DB} image=v3") == before


@pytest.mark.parametrize(("mode", "replica"), [("replicated", "db.1"), ("global", "db.a")])
def test_pending_task_gets_the_hostname_of_the_task_that_ended_before_the_upgrade(
    world: World, mode: str, replica: str
) -> None:
    before = without_kept_hostnames(world, f"{DB} mode={mode}")
    world.handle(f"report {replica}#1 failed\norchestrate\nat 60\norchestrate\nallocate")
    world.apply(assign.decide(world.snapshot, world.now))
    assert hostnames(world) == before


def test_slot_whose_node_was_removed_to_finish_the_upgrade_keeps_its_hostname(world: World) -> None:
    world.handle("node b")
    before = without_kept_hostnames(world, DB)
    run(world, "remove a")
    restore(world, {}, node="b")
    assert hostnames(world) == before


@pytest.mark.parametrize("options", ["replicas=2", "mode=global"])
def test_replicas_have_their_own_hostnames(world: World, options: str) -> None:
    before = hostnames(world, "node b", f"{DB} {options}")
    assert len(set(before.values())) == 2
    assert hostnames(world, f"{DB} {options} image=v2") == before


@pytest.mark.parametrize(
    "options", [":ro", " label.hivewire.shared-volumes=true", " label.hivewire.node-bound=false"]
)
def test_other_replicas_get_the_short_id(world: World, options: str) -> None:
    found = hostnames(world, DB + options)
    assert found == {"db.1": short_id(world.tasks()[0].id)}


def test_hostname_of_a_task_is_not_a_number(world: World) -> None:
    world.rng = Random(seed_of_numeric_short_id())
    run(world, "service web")
    (task,) = world.tasks()
    assert not hostname(task).isdigit()
    assert hostname(task) == short_id(task.id)


def test_first_hostname_of_a_replica_is_not_a_number(world: World) -> None:
    bindings = [VolumeBinding("data", "db", slot, A, "a") for slot in range(1, 2000)]
    chooser = HostnameChooser(world.snapshot, {})
    names = {binding.owner: chooser.choose([binding]) for binding in bindings}
    assert not [name for name in names.values() if name.isdigit()]
    assert len(set(names.values())) == len(names)
    assert all(read_hostnames_untrusted({owner: name}) for owner, name in names.items())


def test_explicit_hostname_wins(world: World) -> None:
    run(world, DB)
    (task,) = world.tasks()
    assert task.kept_hostname
    assert hostname(replace(task, spec=replace(task.spec, hostname="mq"))) == "mq"


def test_derived_job_neither_takes_nor_erases_the_hostname(world: World) -> None:
    restore(world, {"db.1": FIRST})
    job = "service job volumes=data mode=replicated-job label.hivewire.job-of=db"
    during = hostnames(world, DB, job)
    assert during.keys() == {"job.1"}
    assert FIRST not in during.values()
    assert hostnames(world, "delete service job", "at 60") == {"db.1": FIRST}


def test_renamed_replicas_inherit_slot_by_slot(world: World) -> None:
    old = hostnames(world, "node b", f"{DB} replicas=2")
    new = hostnames(world, "delete service db", "node c", "service pg volumes=data replicas=3")
    assert [new["pg.1"], new["pg.2"]] == [old["db.1"], old["db.2"]]
    assert new["pg.3"] not in old.values()


def test_services_that_share_a_volume_inherit_by_name_in_another_stack(world: World) -> None:
    old = hostnames(world, *(f"service a_{it} {IN_STACK}=a" for it in ("mq", "init")))
    run(world, "delete service a_mq", "delete service a_init")
    new = hostnames(world, *(f"service b_{it} {IN_STACK}=b" for it in ("init", "mq", "tool")))
    assert [new["b_mq.1"], new["b_init.1"]] == [old["a_mq.1"], old["a_init.1"]]
    assert len(set(new.values())) == 3


def test_replica_gets_its_hostname_again_if_the_binding_is_lost(world: World) -> None:
    before = hostnames(world, DB)
    run(world, "delete service db")
    world.apply([ReleaseVolume("data", A)])
    assert not world.snapshot.volumes
    assert hostnames(world, DB) == before


def test_replica_keeps_its_hostname_with_the_copy_of_an_old_export(world: World) -> None:
    before = hostnames(world, DB)
    run(world, f"{DB} replicas=0")
    restore(world, {}, "copy")
    assert hostnames(world, "service db volumes=copy") == before


@pytest.mark.parametrize("exporter", ["db.1", "other_db.1", "pg.2"])
@pytest.mark.parametrize("earlier", [(), (DB, f"{DB} replicas=0"), (DB, "delete service db")])
def test_restore_brings_the_hostname_of_the_export(
    world: World, exporter: str, earlier: tuple[str, ...]
) -> None:
    run(world, *earlier)
    restore(world, {exporter: FIRST})
    assert set(hostnames_of_copy(world.snapshot, "data", A).values()) == {FIRST}
    assert hostnames(world, DB) == {"db.1": FIRST}


@pytest.mark.parametrize("is_deployed_first", [False, True])
def test_restore_gives_each_writer_its_own_hostname(world: World, is_deployed_first: bool) -> None:
    services = (f"service b_init {IN_STACK}=b", f"service b_mq {IN_STACK}=b")
    if is_deployed_first:
        run(world, *services, *(f"{it} replicas=0" for it in services))
    restore(world, {"a_mq.1": FIRST, "a_init.1": SECOND})
    assert hostnames(world, *services) == {"b_mq.1": FIRST, "b_init.1": SECOND}


@pytest.mark.parametrize("exporter", ["db.1", "web.1"])
def test_replica_with_two_volumes_takes_only_the_hostname_of_a_namesake(
    world: World, exporter: str
) -> None:
    service = "service db volumes=cache,data"
    before = hostnames(world, service)
    run(world, f"{service} replicas=0")
    restore(world, {exporter: FIRST})
    assert hostnames(world, service) == ({"db.1": FIRST} if exporter == "db.1" else before)


def test_hostname_is_reserved_while_the_replica_has_no_task(world: World) -> None:
    world.handle(f"network net\n{DB} networks=net")
    view = view_of(world.snapshot)
    world.handle("run")
    name = hostnames(world)["db.1"]
    view = view_of(world.snapshot, view)
    run(world, f"{DB} networks=net replicas=0")
    for each in (view, view_of(world.snapshot, view), view_of(world.snapshot)):
        assert each.directory[NetworkId("net")][ServiceId("db")].hostnames == (name,)


def bound(owner: str, name: str = "", node: NodeId = A, volume: str = "data") -> VolumeBinding:
    service, _, slot = owner.partition(".")
    return VolumeBinding(volume, service, int(slot), node, node, hostname=name)


def with_bindings(world: World, *bindings: VolumeBinding) -> Snapshot:
    world.apply([PutVolumeBinding(it) for it in bindings])
    return world.snapshot


@pytest.mark.parametrize(
    "others",
    [
        [bound("old.1", FIRST, B)],
        [replace(bound("old.1", FIRST), is_released=True)],
        [bound("old.1", FIRST), bound("heir.1", FIRST)],
    ],
    ids=["other-node", "released", "inherited-already"],
)
def test_new_replica_inherits_no_hostname_of_data_that_is_not_its_own(
    world: World, others: list[VolumeBinding]
) -> None:
    world.handle("service heir")
    assert HostnameChooser(with_bindings(world, *others), {}).choose([bound("db.1")]) != FIRST


def test_binding_without_a_hostname_does_not_hide_the_recorded_one(world: World) -> None:
    snapshot = with_bindings(world, bound("db.1", FIRST), bound("db.1", volume="cache"))
    assert HostnameChooser(snapshot, {}).choose([bound("db.1", volume="new")]) == FIRST
    assert hostnames_by_service(snapshot) == {"db": {FIRST}}


def test_replica_prefers_its_own_hostname_to_that_of_a_namesake() -> None:
    assert inherited_hostname("b_db.1", [("a_db.1", FIRST), ("b_db.1", SECOND)], ()) == SECOND


def test_export_carries_only_the_hostnames_of_its_own_node(world: World) -> None:
    snapshot = with_bindings(world, bound("db.1", FIRST), bound("db.2", SECOND, B))
    assert hostnames_of_copy(snapshot, "data", A) == {"db.1": FIRST}


@pytest.mark.parametrize(
    ("bindings", "heir"),
    [
        ([bound("a.1", node=B), bound("b.1")], "b.1"),
        ([bound("a.1"), bound("db.1")], "db.1"),
        ([bound("a.1"), bound("b.1")], "a.1"),
        ([VolumeBinding("data", RESTORED, 0, A, A), bound("b.1")], "b.1"),
    ],
    ids=["other-node", "namesake", "first", "restore-record"],
)
def test_restore_gives_a_hostname_to_only_one_replica(
    world: World, bindings: list[VolumeBinding], heir: str
) -> None:
    move = VolumeMove("restore", ("data",), A, A, A, is_restore=True)
    snapshot = with_restored_hostnames(with_bindings(world, *bindings), move, [("db.1", FIRST)])
    assert [it.owner for it in snapshot.volumes["data"].values() if it.hostname] == [heir]


def test_derived_job_does_not_answer_for_its_parent(world: World) -> None:
    run(world, "service job volumes=data mode=replicated-job label.hivewire.job-of=db")
    (task,) = world.tasks()
    assert not keeps_hostname(world.snapshot, task)
