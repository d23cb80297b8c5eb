"""The managers' check of each spec against the bindings, with the real scheduler."""

from dataclasses import replace

import pytest
from msgspec import structs

from cluster.api.admission.bound_data import check_bound_data, unmounted_volume_warnings
from cluster.api.swarm.volume_bindings import release_changes
from cluster.model.container import Mount, MountKind
from cluster.model.errors import FailedPreconditionError
from cluster.model.ids import NodeId, ServiceId
from cluster.model.label_names import JOB_OF_LABEL
from cluster.model.labels import NODE_BOUND_LABEL, SHARED_VOLUMES_LABEL, read_settings
from cluster.model.service import Placement, Service, ServiceMode, ServiceSpec, TaskSpec
from cluster.model.task import TaskState, TaskStatus
from cluster.model.volume import VolumeMove
from cluster.state.changes import (
    AdvanceMove,
    BeginMove,
    DeleteService,
    MoveStep,
    PutService,
    ReportStatus,
)
from cluster.state.volumes import bindings_of
from tests.support.remedies import printed_commands
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("data-stays-mounted")
NODE = NodeId("a")
NFS = (("type", "nfs"), ("device", ":/data"))
OUTDATED = "may be newer than its copy new"
BOUND = {NODE_BOUND_LABEL: "true"}


def volume(source: str, target: str = "/db") -> Mount:
    return Mount(MountKind.VOLUME, target, source)


def bind(source: str, target: str = "/db") -> Mount:
    return Mount(MountKind.BIND, target, source)


SHARED = {SHARED_VOLUMES_LABEL: "true"}
DATA = volume("data")
NEW = volume("new")
READ_ONLY = structs.replace(DATA, is_read_only=True)
PER_SLOT = volume("data{{.Task.Slot}}")


def service(
    *mounts: Mount,
    name: str = "db",
    labels: dict[str, str] | None = None,
    replicas: int = 1,
    mode: ServiceMode = ServiceMode.REPLICATED,
    constraints: tuple[str, ...] = (),
) -> Service:
    labels = labels or {}
    task = TaskSpec("x", mounts=mounts, placement=Placement(constraints))
    settings = read_settings(labels)
    spec = ServiceSpec(name, task, labels=labels, settings=settings, replicas=replicas, mode=mode)
    return Service(ServiceId(name), spec)


def job(*mounts: Mount) -> Service:
    return service(
        *mounts, name="job", labels={JOB_OF_LABEL: "db"}, mode=ServiceMode.REPLICATED_JOB
    )


def deploy(world: World, *services: Service) -> World:
    for it in services:
        check_bound_data(it, world.snapshot)
        world.apply([PutService(it)])
        world.run()
    return world


def running(*services: Service, nodes: str = "a") -> World:
    world = World()
    world.handle("\n".join(["cluster", *(f"node {it}" for it in nodes)]))
    return deploy(world, *services)


def refusal(world: World, changed: Service) -> str:
    with pytest.raises(FailedPreconditionError) as caught:
        check_bound_data(changed, world.snapshot)
    return str(caught.value)


def begin_restore(world: World, name: str, node: NodeId = NODE) -> None:
    move = VolumeMove("restore", (name,), node, node, node, is_stopped=True, is_restore=True)
    world.apply([BeginMove(move)])


def end_restore(world: World, step: MoveStep = MoveStep.COMPLETE) -> None:
    world.apply([AdvanceMove("restore", step)])


def restore(world: World, name: str, node: NodeId = NODE) -> None:
    begin_restore(world, name, node)
    end_restore(world)


def stopped(it: Service) -> Service:
    return replace(it, spec=replace(it.spec, replicas=0))


LOST_VOLUMES = {
    "no mount": (service(DATA), service()),
    "other source": (service(DATA), service(volume("other"))),
    "anonymous volume": (service(DATA), service(volume(""))),
    "bind mount": (service(DATA), service(bind("/data"))),
    "template added": (service(DATA), service(PER_SLOT)),
    "volume per task": (service(DATA), service(volume("{{.Task.ID}}"))),
    "template of one slot": (service(PER_SLOT, replicas=2), service(volume("data1"))),
    "label in a template": (
        service(volume("{{.Service.Labels.v}}"), labels={"v": "old"}),
        service(volume("{{.Service.Labels.v}}"), labels={"v": "new"}),
    ),
    "remote driver options": (service(DATA), service(structs.replace(DATA, driver_options=NFS))),
    "other host path": (service(bind("/a"), labels=BOUND), service(bind("/b"), labels=BOUND)),
    "global": (service(DATA, mode=ServiceMode.GLOBAL), service(mode=ServiceMode.GLOBAL)),
    "global with a template": (
        service(PER_SLOT, mode=ServiceMode.GLOBAL),
        service(volume("data1"), mode=ServiceMode.GLOBAL),
    ),
    "job": (
        service(DATA, mode=ServiceMode.REPLICATED_JOB),
        service(mode=ServiceMode.REPLICATED_JOB),
    ),
}


@pytest.mark.parametrize("meanwhile", ["running", "scaled to 0", "removed"])
@pytest.mark.parametrize("case", LOST_VOLUMES)
def test_spec_that_loses_a_bound_volume_is_rejected(case: str, meanwhile: str) -> None:
    before, after = LOST_VOLUMES[case]
    world = running(before)
    if meanwhile == "scaled to 0":
        deploy(world, stopped(before))
    elif meanwhile == "removed":
        world.handle("delete service db\nrun")
    message = refusal(world, after)
    assert "would start without its data" in message
    assert message.index("To keep the data") < message.index("To give up the data")
    deploy(world, before)


@pytest.mark.parametrize(
    "mounts",
    [
        [volume("data", "/elsewhere")],
        [volume("data", "/db/data")],
        [DATA, volume("inner", "/db/data")],
        [DATA, volume("", "/db/data")],
        [DATA, Mount(MountKind.TMPFS, "/db/data")],
        [DATA, bind("/srv/empty", "/db/data/")],
        [DATA, volume("named.sock", "/db/data")],
    ],
)
def test_files_of_a_bound_volume_stay_at_their_path(mounts: list[Mount]) -> None:
    world = running(service(DATA))
    assert "`hivewire service rm db`" in refusal(world, service(*mounts))
    world.handle("delete service db\nrun")
    deploy(world, service(*mounts))


@pytest.mark.parametrize(
    "mounts",
    [
        [volume("data", "/db/")],
        [volume("data{{/* a comment */}}")],
        [structs.replace(DATA, is_read_only=True)],
        [DATA, volume("other", "/db2"), volume("outer", "/")],
        [DATA, structs.replace(bind("/etc/db.conf", "/db/conf"), is_read_only=True)],
        [DATA, bind("/run/agent.sock", "/db/agent.sock")],
    ],
)
def test_change_that_keeps_the_data_is_accepted(mounts: list[Mount]) -> None:
    deploy(running(service(DATA)), service(*mounts))


def test_name_with_the_service_id_does_not_survive_a_new_service() -> None:
    first = service(volume("{{.Service.ID}}"))
    world = running(first)
    world.handle("delete service db\nrun")
    assert "would not be mounted" in refusal(world, replace(first, id=ServiceId("second")))


def test_new_mode_must_reach_the_node_of_the_volume() -> None:
    world = running(service(DATA))
    world.handle("node b\ndelete service db\nrun")
    elsewhere = service(DATA, mode=ServiceMode.GLOBAL, constraints=("node.hostname==b",))
    assert "in the new mode" in refusal(world, elsewhere)
    assert "use constraints" in refusal(world, elsewhere)

    world = running(service(DATA, mode=ServiceMode.GLOBAL))
    world.handle("delete service db\nrun\nnode b")
    assert "with one replica" in refusal(world, service(DATA, replicas=2))
    assert [it.node for it in deploy(world, service(DATA)).tasks()] == [NODE]


def test_restored_successor_is_accepted_and_the_way_back_is_not() -> None:
    world = running(service(DATA), service(DATA, replicas=0))
    restore(world, "data")
    restore(world, "new")
    deploy(world, service(volume("new")))
    (warning,) = unmounted_volume_warnings(service(volume("new")).spec, world.snapshot)
    assert "earlier data in data" in warning
    message = refusal(world, service(DATA))
    assert "data already has data of its own" in message
    assert "volume restore" not in message


def test_copy_does_not_replace_a_volume_that_its_replica_still_writes_to() -> None:
    world = running(service(DATA))
    restore(world, "new")
    message = refusal(world, service(volume("new")))
    assert message.index("To keep the data") < message.index("To give up")
    assert "volume restore" not in message
    stop, release = printed_commands(message, "To give up")
    assert stop == "service scale db=0"
    assert release.startswith("volume release")
    deploy(world, service(DATA, replicas=0))
    assert OUTDATED in refusal(world, service(volume("new")))
    world.apply(release_changes(world.snapshot, "data", NODE))
    deploy(world, service(volume("new")))


@pytest.mark.parametrize("writer", [service(DATA), service(DATA, name="worker"), job(DATA)])
@pytest.mark.parametrize("is_during_the_copy", [False, True])
def test_copy_is_outdated_once_its_original_was_used_again(
    writer: Service, *, is_during_the_copy: bool
) -> None:
    world = running(service(DATA), service(DATA, replicas=0))
    begin_restore(world, "new")
    if not is_during_the_copy:
        end_restore(world)
    deploy(world, writer, stopped(writer))
    if is_during_the_copy:
        end_restore(world)
    assert OUTDATED in refusal(world, service(volume("new")))
    assert "inner mount" in refusal(world, service(DATA, volume("new", "/db/inner")))
    assert "would not see the data" in refusal(world, job(volume("new")))

    restore(world, "new")
    deploy(world, service(volume("new")))


def test_outdated_copy_stays_so_unless_its_next_restore_completes() -> None:
    world = running(service(DATA))
    restore(world, "new")
    deploy(world, service(DATA, replicas=0))
    begin_restore(world, "new")
    assert OUTDATED in refusal(world, service(volume("new")))
    end_restore(world, MoveStep.ABORT)
    assert OUTDATED in refusal(world, service(volume("new")))


@pytest.mark.parametrize("writer", [service(DATA), job(DATA)])
def test_copy_is_outdated_if_its_original_was_in_use_when_it_began(writer: Service) -> None:
    """The writer's last task ends by itself, so no later task shows that the volume was used."""
    world = running(service(DATA), service(DATA, replicas=0))
    world.apply([PutService(writer)])
    while not any(it.status.state is TaskState.RUNNING for it in world.tasks()):
        assert world.step()
    restore(world, "new")
    world.apply([DeleteService(writer.id)])
    world.run()
    deploy(world, service(DATA, replicas=0))
    assert OUTDATED in refusal(world, service(volume("new")))


def test_copy_is_outdated_by_a_restore_of_its_original() -> None:
    world = running(service(DATA), service(DATA, replicas=0))
    restore(world, "new")
    restore(world, "data")
    assert OUTDATED in refusal(world, service(volume("new")))


def test_copy_stays_current_while_the_next_volume_is_copied() -> None:
    logs = volume("logs", "/logs")
    world = running(service(DATA, logs), service(DATA, logs, replicas=0))
    restore(world, "new")
    restore(world, "new-logs")
    deploy(world, service(volume("new"), volume("new-logs", "/logs")))


def test_restore_on_another_node_does_not_refresh_an_outdated_copy() -> None:
    on_a = ("node.id==a",)
    world = running(service(DATA, constraints=on_a), nodes="ab")
    restore(world, "new")
    deploy(world, service(DATA, replicas=0))
    restore(world, "new", NodeId("b"))
    assert "without its data" in refusal(world, service(volume("new")))


def test_ended_task_does_not_outdate_a_copy() -> None:
    world = running(service(DATA), service(DATA, replicas=0), job(DATA))
    (task,) = (it for it in world.tasks() if it.service == "job")
    world.apply([ReportStatus(task.id, NODE, TaskStatus(TaskState.COMPLETE, world.now))])
    restore(world, "new")
    deploy(world, service(volume("new")))


def test_move_of_two_volumes_begins_and_is_aborted_without_a_record_of_copies() -> None:
    world = running(service(DATA, volume("logs", "/logs"), constraints=("node.id==a",)), nodes="ab")
    before = world.snapshot.volumes
    world.apply([BeginMove(VolumeMove("move", ("data", "logs"), NODE, NodeId("b"), "b"))])
    world.apply([AdvanceMove("move", MoveStep.ABORT)])
    assert world.snapshot.volumes == before


def test_reader_of_the_original_does_not_outdate_its_copy() -> None:
    world = running(service(DATA), service(DATA, replicas=0))
    restore(world, "new")
    deploy(world, service(structs.replace(DATA, is_read_only=True), name="backup"))
    deploy(world, service(volume("new")))


def test_successor_must_be_restored_for_this_replica() -> None:
    world = running(service(DATA), service(volume("uploads"), name="web"))
    assert "volume restore" not in refusal(world, service(volume("uploads")))
    deploy(world, service(DATA, replicas=0), service(volume("uploads"), name="web", replicas=0))
    restore(world, "uploads")
    refusal(world, service(volume("uploads")))
    world.handle("node b")
    restore(world, "new", NodeId("b"))
    refusal(world, service(volume("new")))


def test_one_restored_volume_does_not_replace_those_of_two_replicas() -> None:
    world = running(service(PER_SLOT, replicas=2))
    assert "volume restore" not in refusal(world, service(volume("new"), replicas=2))
    deploy(world, service(PER_SLOT, replicas=0))
    restore(world, "new")
    refusal(world, service(volume("new"), replicas=2))
    copies = refusal(world, service(volume("copy{{.Task.Slot}}"), replicas=2))
    commands = printed_commands(copies, "To copy the data")
    assert [it.split()[-1] for it in commands] == ["db=0", "copy1", "copy2"]


def test_one_restored_volume_does_not_replace_that_of_two_replicas_on_one_node() -> None:
    shared = service(DATA, replicas=2, labels=SHARED)
    world = running(shared, service(DATA, replicas=0))
    restore(world, "new")
    assert "would not be mounted" in refusal(world, service(NEW, replicas=2))


def test_services_that_share_a_volume_switch_to_its_copy_one_by_one() -> None:
    labels = {SHARED_VOLUMES_LABEL: "true"}
    world = running(service(DATA, labels=labels, replicas=2), service(DATA, name="worker"))
    switched = service(volume("new"), labels=labels, replicas=2)
    commands = printed_commands(refusal(world, switched), "To copy the data")
    assert commands[:2] == ["service scale db=0", "service scale worker=0"]
    deploy(world, service(DATA, labels=labels, replicas=0))
    deploy(world, service(DATA, name="worker", replicas=0))
    restore(world, "new")
    deploy(world, switched, service(volume("new"), name="worker"))


def test_one_service_stops_sharing_a_volume_while_the_other_stays_bound() -> None:
    world = running(service(DATA), service(DATA, name="worker", labels=SHARED))
    assert "Keep db running" in refusal(world, service(name="worker"))
    with pytest.raises(FailedPreconditionError, match="is using it"):
        release_changes(world.snapshot, "data", NODE)
    deploy(world, service(DATA, name="worker", replicas=0))
    world.apply(release_changes(world.snapshot, "data", NODE))
    assert [it.owner for it in bindings_of(world.snapshot, "data")] == ["db.1"]
    deploy(world, service(name="worker"))
    refusal(world, service())


def test_volume_that_an_earlier_release_unmounted_blocks_no_update() -> None:
    world = running(service(DATA))
    world.apply([PutService(service(volume("new")))])
    world.run()
    deploy(world, service(volume("new"), replicas=0), service(volume("new")))
    assert unmounted_volume_warnings(service(volume("new")).spec, world.snapshot)
    both = service(volume("new"), volume("data", "/earlier"))
    assert not unmounted_volume_warnings(both.spec, deploy(world, both).snapshot)


def test_no_warning_offers_to_release_a_volume_that_another_service_mounts() -> None:
    world = running(service(DATA), service(DATA, name="worker"))
    world.apply([PutService(service(name="worker"))])
    world.run()
    assert not unmounted_volume_warnings(service(name="worker").spec, world.snapshot)


@pytest.mark.parametrize("source", ["{{.Service.ID}}", "v{{.Service.Labels.v}}"])
def test_derived_job_sees_the_volume_of_its_parent_or_is_rejected(source: str) -> None:
    world = running(service(volume(source), labels={"v": "1"}))
    assert "the job would not see the data of db.1" in refusal(world, job(volume(source)))


def test_derived_job_switches_to_a_restored_volume_before_its_parent() -> None:
    world = running(service(PER_SLOT, replicas=2))
    check_bound_data(job(PER_SLOT), world.snapshot)

    world = running(service(DATA))
    refusal(world, job(volume("new")))
    deploy(world, service(DATA, replicas=0))
    restore(world, "data")
    restore(world, "new")
    deploy(world, job(volume("new")), service(volume("new")))
    refusal(world, job(DATA))


def test_automatic_rollback_does_not_unmount_a_volume_that_was_used() -> None:
    world = running()
    world.handle("service db\nrun\nservice db volumes=data update=action:rollback\nrun")
    world.handle("report db.1#2 failed\nrun\nat 60\nrun")
    stored = world.snapshot.services[ServiceId("db")]
    assert stored.spec.task.mounts
    assert stored.update_status is not None
    assert "db.1 would start without its data" in stored.update_status.message


def test_automatic_rollback_removes_a_volume_whose_task_never_started() -> None:
    world = running()
    world.handle("service db\nrun\nservice db volumes=data update=action:rollback\ndecide")
    assert bindings_of(world.snapshot, "data")
    world.handle("report db.1#2 rejected\nrun")
    assert not world.snapshot.services[ServiceId("db")].spec.task.mounts


def test_volume_whose_task_never_started_is_released_without_a_stop() -> None:
    world = running()
    world.handle("service db\nrun\nservice db volumes=data\ndecide\nreport db.1#2 rejected\nrun")
    (command,) = printed_commands(refusal(world, service()), "To give up the data")
    assert command.startswith("volume release")
    world.apply(release_changes(world.snapshot, "data", NODE))
    deploy(world, service())


ADDED_VOLUME = "service db\nrun\nservice db volumes=data\ndecide"
MAY_HAVE_WRITTEN = {
    "tasks may overlap": (
        "service db\nrun\nservice db volumes=data label.hivewire.at-most-one=false\ndecide"
    ),
    "old task has failed": f"{ADDED_VOLUME}\nreport db.1#1 failed",
    "new task has started by itself": (
        f"{ADDED_VOLUME}\nreport db.1#1 failed\nreport db.1#2 running"
    ),
    "old task is stopping": f"{ADDED_VOLUME}\nreport db.1#2 ready\ndecide",
    "only another replica runs its old task": (
        "service db replicas=2\nrun\nservice db replicas=2 volumes=data\ndecide\n"
        "report db.1#2 ready\ndecide"
    ),
    "earlier task has used it": f"service db volumes=data\nrun\n{ADDED_VOLUME}",
}


@pytest.mark.parametrize("case", MAY_HAVE_WRITTEN)
def test_added_volume_is_released_only_after_a_stop_if_it_may_get_data(case: str) -> None:
    world = running()
    world.handle(MAY_HAVE_WRITTEN[case])
    commands = printed_commands(refusal(world, service()), "To give up the data")
    assert commands[0] == "service scale db=0"


def test_replica_keeps_its_volume_on_a_removed_node_but_a_global_service_does_not() -> None:
    everywhere = service(volume("cache"), name="agent", mode=ServiceMode.GLOBAL)
    world = running(service(DATA), everywhere)
    world.handle("remove a\nrun")
    deploy(world, service(name="agent", mode=ServiceMode.GLOBAL))
    message = refusal(world, service(NEW))
    assert "volume export" not in message
    assert "To move the data" not in message
    world.handle("delete service db\nrun")
    assert "in the new mode" in refusal(world, service(DATA, mode=ServiceMode.GLOBAL))


def test_new_mode_is_accepted_if_it_mounts_the_volume_on_its_node() -> None:
    world = running(service(DATA))
    world.handle("delete service db\nrun")
    deploy(world, service(DATA, mode=ServiceMode.GLOBAL))

    world = running(service(volume("data1"), mode=ServiceMode.GLOBAL))
    world.handle("delete service db\nrun")
    deploy(world, service(PER_SLOT))


def test_service_that_already_ignores_its_binding_remains_changeable() -> None:
    unbound = service(DATA, labels={NODE_BOUND_LABEL: "false"})
    world = running(service(DATA))
    world.apply([PutService(unbound)])
    deploy(world, stopped(unbound), service())


def test_restored_volume_is_no_successor_if_it_would_not_bind_the_replica() -> None:
    world = running(service(DATA), service(DATA, replicas=0))
    restore(world, "new")
    refusal(world, service(structs.replace(NEW, driver_options=NFS)))


@pytest.mark.parametrize(
    "changed",
    [service(DATA, labels={NODE_BOUND_LABEL: "false"}), service(Mount(MountKind.TMPFS, "/db"))],
)
def test_data_is_given_up_by_an_update_but_not_by_a_rollback(changed: Service) -> None:
    world = running(service(DATA))
    with pytest.raises(FailedPreconditionError, match="without its data"):
        check_bound_data(changed, world.snapshot, is_rollback=True)
    assert not unmounted_volume_warnings(changed.spec, world.snapshot)
    deploy(world, replace(changed, previous_spec=service(DATA).spec))
    world.handle("at 1000\nrun")
    assert not bindings_of(world.snapshot, "data")


def test_restored_volume_is_no_successor_once_an_unrelated_service_has_used_it() -> None:
    world = running(service(DATA), service(DATA, replicas=0))
    restore(world, "new")
    deploy(world, service(NEW, name="web"))
    assert "new already has data of its own" in refusal(world, service(NEW))
    assert "would not see the data" in refusal(world, job(NEW))


def test_current_copy_may_cover_a_directory_of_its_original() -> None:
    world = running(service(DATA), service(DATA, replicas=0))
    restore(world, "new")
    deploy(world, service(DATA, volume("new", "/db/inner")))


def test_global_service_does_not_outdate_a_copy() -> None:
    agent = service(DATA, name="agent", mode=ServiceMode.GLOBAL)
    world = running(service(DATA), service(DATA, replicas=0), agent)
    restore(world, "new")
    deploy(world, service(NEW))


def test_namesake_volume_on_another_node_is_unrelated() -> None:
    other = service(DATA, name="other", replicas=2, constraints=("node.id==b",))
    world = running(service(DATA), service(DATA, replicas=0))
    world.handle("node b")
    deploy(world, other)
    commands = printed_commands(refusal(world, service(NEW)), "To copy the data")
    assert "service scale other=0" not in commands
    restore(world, "new")
    deploy(world, service(NEW))
    assert unmounted_volume_warnings(service(NEW).spec, world.snapshot)


def test_no_warning_offers_to_release_a_volume_that_a_derived_job_mounts() -> None:
    world = running(service(DATA), service(DATA, replicas=0), job(DATA))
    assert not unmounted_volume_warnings(service().spec, world.snapshot)


def test_warning_about_an_unmounted_volume_ignores_the_spec_that_is_replaced() -> None:
    world = running(service(DATA))
    assert unmounted_volume_warnings(service(NEW).spec, world.snapshot)


def test_derived_job_may_omit_the_volume_of_its_parent() -> None:
    deploy(running(service(DATA)), job())


def test_derived_job_is_rejected_if_the_first_slot_has_no_data() -> None:
    world = running(service(PER_SLOT, replicas=2), service(PER_SLOT, replicas=0))
    world.apply(release_changes(world.snapshot, "data1", NODE))
    assert "it would mount data1 at /db, instead of data2" in refusal(world, job(PER_SLOT))


def test_successor_that_was_not_restored_on_the_node_is_refused() -> None:
    worker = service(DATA, name="worker")
    world = running(service(DATA), worker, service(DATA, replicas=0))
    world.handle("node b")
    assert "inner mount" in refusal(world, service(DATA, volume("new", "/db/inner")))
    world.apply([PutService(service(volume("empty"), name="worker"))])
    world.run()
    assert "would not be mounted" in refusal(world, service(volume("empty")))
    restore(world, "new", NodeId("b"))
    assert "would not be mounted" in refusal(world, service(NEW))


def test_way_back_to_a_restored_original_is_refused() -> None:
    world = running()
    restore(world, "data")
    deploy(world, service(DATA), service(READ_ONLY, name="backup"), service(DATA, replicas=0))
    restore(world, "new")
    deploy(world, service(NEW), service(NEW, replicas=0))
    assert "data already has data of its own" in refusal(world, service(DATA))


def test_restore_changes_no_binding_that_is_released_or_on_another_node() -> None:
    world = running(service(DATA, replicas=2), service(DATA, replicas=0), nodes="ab")
    world.apply(release_changes(world.snapshot, "data", NODE))
    before = world.snapshot.volumes["data"]
    restore(world, "new")
    assert world.snapshot.volumes["data"] == before


COPY, MOVE = "To copy the data", "To move the data"
ON_DISK = (("type", "none"), ("o", "bind"), ("device", "/disk"))
LOGS = volume("logs", "/logs")
GLOBAL = ServiceMode.GLOBAL
HOST_PATH = service(bind("/a"), labels=BOUND)
OTHER_PATH = service(bind("/b"), labels=BOUND)
TRANSFERS = {
    "volume to volume": ([service(DATA)], service(NEW), COPY),
    "options of another mount": (
        [service(DATA)],
        service(NEW, structs.replace(LOGS, driver_options=ON_DISK)),
        COPY,
    ),
    "no successor": ([service(DATA)], service(), None),
    "original mounted elsewhere": ([service(DATA)], service(NEW, volume("data", "/old")), None),
    "global": ([service(DATA, mode=GLOBAL)], service(NEW, mode=GLOBAL), None),
    "to a host path": ([service(DATA)], OTHER_PATH, MOVE),
    "from a host path": ([HOST_PATH], service(NEW), MOVE),
    "to driver options": (
        [service(DATA)],
        service(structs.replace(NEW, driver_options=ON_DISK)),
        MOVE,
    ),
    "from driver options": (
        [service(structs.replace(DATA, driver_options=ON_DISK))],
        service(NEW),
        MOVE,
    ),
    "from a name with the node": ([service(volume("{{.Node.ID}}"))], service(NEW), MOVE),
    "two host paths": (
        [service(bind("/a"), bind("/c", "/logs"), labels=BOUND)],
        service(NEW, LOGS),
        None,
    ),
    "host path with another writer": (
        [HOST_PATH, service(bind("/a"), name="worker", labels=BOUND | SHARED)],
        OTHER_PATH,
        None,
    ),
    "host path with a job and an unrelated service": (
        [
            HOST_PATH,
            service(bind("/a"), name="seed", labels=BOUND, mode=ServiceMode.REPLICATED_JOB),
            service(name="web"),
        ],
        OTHER_PATH,
        MOVE,
    ),
    "to a host path with data": (
        [HOST_PATH, service(bind("/b"), name="web", labels=BOUND)],
        OTHER_PATH,
        None,
    ),
}


@pytest.mark.parametrize("case", TRANSFERS)
def test_transfer_of_the_data_is_offered_only_where_it_works(case: str) -> None:
    deployed, changed, expected = TRANSFERS[case]
    message = refusal(running(*deployed), changed)
    assert [it for it in (COPY, MOVE) if it in message] == ([expected] if expected else [])


def test_manual_move_names_its_destination() -> None:
    world = running(HOST_PATH)
    message = refusal(world, OTHER_PATH)
    assert "with their owners to /b," in message
    assert "To keep the data, mount /a at /db.\n" in message
    assert "to the directory of a new volume new," in refusal(world, service(NEW))


@pytest.mark.parametrize(
    ("before", "after", "has_copy"),
    [
        ([DATA], [NEW], True),
        ([DATA], [], False),
        ([DATA], [volume("uploads")], False),
        ([DATA, LOGS], [NEW], False),
    ],
)
def test_new_service_is_offered_a_copy_of_its_only_volume_into_an_unused_one(
    before: list[Mount], after: list[Mount], *, has_copy: bool
) -> None:
    world = running(service(*before), service(volume("uploads"), name="web"))
    world.handle("delete service db\nrun")
    assert ("volume restore --force --node a NEW_VOLUME" in refusal(world, service(*after))) is (
        has_copy
    )


def test_global_service_is_removed_or_left_running_but_never_scaled() -> None:
    world = running(service(DATA, labels=SHARED), service(DATA, name="agent", mode=GLOBAL))
    assert "agent=0" not in refusal(world, service(NEW))
    message = refusal(world, service(name="agent", mode=GLOBAL))
    assert printed_commands(message, "To give up the data")[0] == "service rm agent"


def test_refusal_gives_up_only_the_volumes_with_the_first_cause() -> None:
    world = running(service(DATA, LOGS))
    message = refusal(world, service(volume("data", "/elsewhere")))
    assert printed_commands(message, "To give up the data") == [
        "service scale db=0",
        "volume release --force --node a logs",
    ]


def test_refusal_has_only_the_advice_that_applies() -> None:
    world = running(service(DATA))
    message = refusal(world, service(NEW))
    assert "mount data at /db. In a Compose file" in message
    for advice in ("data of its own", "running meanwhile", "rollback"):
        assert advice not in message
    with pytest.raises(FailedPreconditionError, match="scaling replaces the spec"):
        check_bound_data(service(NEW), world.snapshot, is_rollback=True)
    restore(world, "new")
    message = refusal(world, service(NEW))
    assert "To give up whatever the copy lacks" in message
    assert "data of its own" not in message
