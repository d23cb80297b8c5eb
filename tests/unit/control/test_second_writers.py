"""A local volume is written only by the replicas and containers for which that was declared."""

from dataclasses import replace
from unittest.mock import patch

import pytest
from msgspec import structs

from cluster.control.bindings.writers import Writers
from cluster.control.standalone import containers
from cluster.model.container import Mount, MountKind
from cluster.model.errors import ConflictError
from cluster.model.ids import NodeId, ServiceId
from cluster.model.label_names import JOB_OF_LABEL, STACK_LABEL
from cluster.model.labels import SHARED_VOLUMES_LABEL
from cluster.model.task import Reason, TaskState, TaskStatus
from cluster.model.volume import VolumeBinding
from cluster.state.changes import PutService, PutVolumeBinding, ReportStatus
from cluster.state.volumes import bindings_of
from tests.unit.control.container_requests import make
from tests.unit.control.placements import DB, run, run_container
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("single-writer")
A = NodeId("a")
PG = "service pg volumes=data"
SHARED = f"label.{SHARED_VOLUMES_LABEL}=true"
UNBOUND = "label.hivewire.node-bound=false"
DATA = Mount(MountKind.VOLUME, "/data", "data")
SRV = Mount(MountKind.BIND, "/data", "/srv/pg")


@pytest.fixture
def world() -> World:
    made = World()
    made.handle("cluster\nnode a")
    return made


def waits_for(writer: str, volume: str = "data") -> str:
    label = "shared-volumes=true" if volume == "data" else f"shared-paths={volume}"
    return (
        f"no suitable node ({writer} writes to {volume} on node a: if they can share the files, "
        f"add the service label hivewire.{label})"
    )


def deploy(world: World, command: str, mount: Mount) -> dict[str, str | None]:
    """Create a service with a mount that the world's commands cannot express."""
    world.handle(command)
    service = world.snapshot.services[ServiceId(command.split()[1])]
    spec = replace(service.spec, task=replace(service.spec.task, mounts=(mount,)))
    world.apply([PutService(replace(service, spec=spec))])
    return run(world, "run")


def share_as_before(world: World, service: str, slot: int, volume: str = "data") -> None:
    """Bind a replica as a release without this rule has done."""
    world.apply([PutVolumeBinding(VolumeBinding(volume, service, slot, A, "a"))])


@pytest.mark.parametrize("before", [[], [DB]], ids=["created", "scaled"])
def test_second_replica_waits_until_a_node_joins(world: World, before: list[str]) -> None:
    assert run(world, *before, f"{DB} replicas=2") == {"db.1": "a", "db.2": waits_for("db.1")}
    assert world.tasks()[-1].status.reason is Reason.SECOND_WRITER
    assert run(world, "node b") == {"db.1": "a", "db.2": "b"}


def test_second_replica_starts_with_the_label_that_its_error_names(world: World) -> None:
    nodes = run(world, f"{DB} replicas=2", f"{DB} replicas=2 {SHARED}")
    assert nodes == {"db.1": "a", "db.2": "a"}


def test_sharing_is_not_advised_for_replicas_that_need_a_node_each(world: World) -> None:
    assert run(world, f"{DB} replicas=2 max=1")["db.2"] == (
        "no suitable node (db.1 writes to data on node a, and max replicas per node is 1)"
    )
    assert world.tasks()[-1].status.reason is Reason.NO_NODE
    assert run(world, f"{PG} max=1")["pg.1"] == waits_for("db.1")


def test_node_that_the_constraints_exclude_is_not_named(world: World) -> None:
    run(world, f"{DB} constraints=node.id==a", f"{PG} constraints=node.id==x replicas=2")
    assert "writes to" not in str(run(world, "run")["pg.1"])


@pytest.mark.parametrize("options", ["", "replicas=2", "mode=global", UNBOUND, "restart=none"])
def test_service_outside_the_stack_waits_until_the_first_is_removed(
    world: World, options: str
) -> None:
    slot = "pg.a" if "global" in options else "pg.1"
    assert run(world, DB, f"{PG} {options}")[slot] == waits_for("db.1")
    assert run(world, f"{DB} image=v2")["db.1"] == "a"
    assert run(world, "delete service db")[slot] == "a"


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (SHARED, ""),
        ("", SHARED),
        ("", "mode=replicated-job"),
        ("mode=replicated-job", ""),
        ("", "volumes=data:ro"),
        (UNBOUND, UNBOUND),
        ("label.hivewire.at-most-one=false", UNBOUND),
    ],
)
def test_declared_writer_starts(world: World, first: str, second: str) -> None:
    assert run(world, f"{DB} {first}", f"{PG} {second}") == {"db.1": "a", "pg.1": "a"}


def test_bound_replica_waits_for_a_writer_that_binds_nothing(world: World) -> None:
    assert run(world, f"{DB} {UNBOUND}", PG)["pg.1"] == waits_for("db.1")


@pytest.mark.parametrize(
    ("stacks", "external", "may_share"),
    [
        (("shop", "shop"), "", True),
        (("shop", "blog"), "", False),
        (("shop", "blog"), "db", True),
        (("shop", "blog"), "pg", True),
    ],
)
def test_services_share_within_a_stack_or_an_external_volume(
    world: World, stacks: tuple[str, str], external: str, may_share: bool
) -> None:
    for name, stack in zip(("db", "pg"), stacks, strict=True):
        labels = () if name == external else ((STACK_LABEL, stack),)
        mount = structs.replace(DATA, labels=labels)
        deploy(world, f"service {name} label.{STACK_LABEL}={stack}", mount)
    assert run(world, "run")["pg.1"] == ("a" if may_share else waits_for("db.1"))


def test_replicas_of_one_service_do_not_share_an_external_volume(world: World) -> None:
    nodes = deploy(world, f"service db replicas=2 label.{STACK_LABEL}=shop", DATA)
    assert nodes["db.2"] == waits_for("db.1")


@pytest.mark.parametrize(
    ("image", "command"),
    [
        ("postgres", "sh -c postgres"),
        ("bitnami/postgresql", ""),
        ("postgres", "postgres -c max_connections=200"),
        ("postgres", "-c max_connections=200"),
        ("redis", "/usr/bin/redis-server --appendonly yes"),
    ],
)
def test_host_path_is_not_shared_whatever_the_program(
    world: World, image: str, command: str
) -> None:
    deploy(world, "service db image=postgres label.hivewire.node-bound=true", SRV)
    deploy(world, f"service pg image={image}", SRV)
    service = world.snapshot.services[ServiceId("pg")]
    task = replace(service.spec.task, command=tuple(command.split()))
    world.apply([PutService(replace(service, spec=replace(service.spec, task=task)))])
    assert run(world, "run")["pg.1"] == waits_for("db.1", "/srv/pg")


@pytest.mark.parametrize("image", ["postgres:17", "bitnami/postgresql"])
def test_host_path_is_inherited_whatever_the_image(world: World, image: str) -> None:
    binding = VolumeBinding("/srv/pg", "db", 1, A, "a", image="postgres:16@sha256:0")
    world.apply([PutVolumeBinding(binding)])
    run(world, "service filler replicas=3", "node b")
    assert deploy(world, f"service pg image={image}", SRV)["pg.1"] == "a"


def test_common_directory_of_removed_services_has_no_heir(world: World) -> None:
    run(world, "node b")
    for name, node in (("web", A), ("agent", NodeId("b"))):
        world.apply([PutVolumeBinding(VolumeBinding("/var/log", name, 1, node, node))])
    logs = Mount(MountKind.BIND, "/logs", "/var/log")
    assert deploy(world, "service proxy", logs)["proxy.1"] in ("a", "b")


def test_service_does_not_follow_another_to_a_host_path(world: World) -> None:
    deploy(world, "service db image=postgres label.hivewire.node-bound=true", SRV)
    run(world, "node b", "node a state=down")
    assert deploy(world, "service web image=nginx", SRV)["web.1"] == "b"


@pytest.mark.parametrize(
    "event", ["{} image=v2", "report db.2#1 failed", "{} replicas=0", "delete service db"]
)
def test_replicas_that_share_already_start_again(world: World, event: str) -> None:
    service = f"{DB} replicas=2 delay=0"
    share_as_before(world, "db", 1)
    share_as_before(world, "db", 2)
    world.handle(f"{service}\nrun")
    assert run(world, event.format(service), service) == {"db.1": "a", "db.2": "a"}


def test_services_that_share_already_are_updated(world: World) -> None:
    run(world, DB, f"{PG} {SHARED}", PG)
    assert run(world, f"{DB} image=v2", f"{PG} image=v2") == {"db.1": "a", "pg.1": "a"}


def test_unbound_service_that_shares_already_is_updated(world: World) -> None:
    run(world, f"{DB} {SHARED}", f"{PG} {UNBOUND} delay=0", DB)
    assert run(world, f"{PG} {UNBOUND} image=v2 delay=0")["pg.1"] == "a"
    task = world.tasks()[-1]
    world.apply([ReportStatus(task.id, A, TaskStatus(TaskState.FAILED, world.now))])
    assert run(world, "run")["pg.1"] == "a"


def test_replica_that_was_scaled_away_shares_no_longer(world: World) -> None:
    run(world, DB)
    share_as_before(world, "db", 2)
    assert run(world, "run", f"{DB} replicas=2")["db.2"] == waits_for("db.1")
    assert run(world, "node b") == {"db.1": "a", "db.2": "b"}


@pytest.mark.parametrize("absence", ["delete service db", f"{DB} replicas=0"])
def test_service_that_returns_waits_for_its_successor(world: World, absence: str) -> None:
    assert run(world, DB, absence, PG) == {"pg.1": "a"}
    assert run(world, "node b", DB) == {"db.1": waits_for("pg.1"), "pg.1": "a"}
    assert run(world, f"{PG} image=v2")["pg.1"] == "a"
    assert run(world, f"{PG} replicas=0") == {"db.1": "a"}
    assert run(world, PG)["pg.1"] == waits_for("db.1")


@pytest.mark.parametrize("absence", ["delete service db", f"{DB} replicas=0"])
def test_service_waits_for_a_successor_that_no_binding_has_recorded(
    world: World, absence: str
) -> None:
    assert run(world, DB, absence, PG) == {"pg.1": "a"}
    unmarked = (replace(it, is_superseded=False) for it in bindings_of(world.snapshot, "data"))
    world.apply([PutVolumeBinding(it) for it in unmarked])
    with patch.object(Writers, "absences", return_value=()):
        assert run(world, DB) == {"db.1": waits_for("pg.1"), "pg.1": "a"}
    assert run(world, f"{PG} image=v2") == {"db.1": waits_for("pg.1"), "pg.1": "a"}
    assert run(world, f"{PG} replicas=0") == {"db.1": "a"}


def test_completed_task_leaves_the_volume_to_a_server(world: World) -> None:
    run(world, f"{PG} restart=none", "report pg.1#1 complete")
    assert run(world, DB)["db.1"] == "a"


def test_derived_job_does_not_let_its_parent_in(world: World) -> None:
    job = f"service job volumes=data mode=replicated-job label.{JOB_OF_LABEL}=pg"
    nodes = run(world, DB, PG, job)
    assert nodes["job.1"] == nodes["pg.1"] == waits_for("db.1")


@pytest.mark.parametrize("start", ["first", "again"])
def test_container_is_refused_beside_a_replica(world: World, start: str) -> None:
    run(world, DB)
    create = make(mounts=(DATA,))
    world.apply(containers.decide(world.snapshot, A, create, world.now))
    world.run()
    request: containers.ContainerRequest = containers.StartContainer(create.id)
    if start == "again":
        request = containers.RunContainer(create.id, 0)
    with pytest.raises(ConflictError, match=r"db.1 writes to data .*:ro.*--label hivewire.shared-"):
        containers.decide(world.snapshot, A, request, world.now)


@pytest.mark.parametrize(
    "options",
    [
        {"mounts": (structs.replace(DATA, is_read_only=True),)},
        {"mounts": (DATA,), "labels": {SHARED_VOLUMES_LABEL: "true"}},
    ],
)
def test_container_starts_with_the_line_that_its_error_names(
    world: World, options: dict[str, object]
) -> None:
    run(world, DB)
    create = make(1, "box", **options)
    for request in (create, containers.StartContainer(create.id)):
        world.apply(containers.decide(world.snapshot, A, request, world.now))
        world.run()
    assert world.snapshot.tasks[create.id].status.state is TaskState.RUNNING


def test_replica_waits_for_the_container_that_has_used_its_absence(world: World) -> None:
    run(world, DB, f"{DB} replicas=0")
    box = run_container(world, A, "data")
    assert run(world, "node b", DB)["db.1"] == waits_for("container box")
    world.apply([ReportStatus(box.id, A, replace(box.status, state=TaskState.COMPLETE))])
    assert run(world, "run")["db.1"] == "a"


def test_replica_is_updated_beside_a_container_with_which_it_shares_already(world: World) -> None:
    run(world, f"{DB} {SHARED}")
    run_container(world, A, "data")
    assert run(world, DB, f"{DB} image=v2")["db.1"] == "a"


@pytest.mark.parametrize("writer", ["container", UNBOUND, "mode=global"])
def test_any_writer_outdates_a_copy(world: World, writer: str) -> None:
    run(world, DB, f"{DB} replicas=0")
    (binding,) = bindings_of(world.snapshot, "data")
    world.apply([PutVolumeBinding(replace(binding, restored_since=("copy",)))])
    run(world, "service backup volumes=data:ro")
    assert world.snapshot.volumes["data"]["db.1"].restored_since == ("copy",)
    if writer == "container":
        run_container(world, A, "data")
    else:
        run(world, f"{PG} {writer}")
    assert not world.snapshot.volumes["data"]["db.1"].restored_since


@pytest.mark.parametrize(
    ("before", "after", "replica"),
    [("replicated", "global", "db.a"), ("global", "replicated", "db.1")],
)
def test_service_does_not_wait_for_its_former_self_of_another_mode(
    world: World, before: str, after: str, replica: str
) -> None:
    run(world, f"{DB} mode={before}", "run", "delete service db", "run")
    assert run(world, f"{DB} mode={after}", "run") == {replica: "a"}


@pytest.mark.parametrize("replicas", [0, 1])
def test_derived_job_stands_in_for_a_first_replica_in_a_higher_slot(
    world: World, replicas: int
) -> None:
    gap = ("service db replicas=2", "report db.1#1 failed", "service db")
    assert run(world, *gap, "service db volumes=data") == {"db.2": "a"}
    run(world, f"service db volumes=data replicas={replicas}")
    job = "service job volumes=data mode=replicated-job label.hivewire.job-of=db"
    assert run(world, job)["job.1"] == "a"
    assert set(world.snapshot.volumes["data"]) == {"db.2"}
