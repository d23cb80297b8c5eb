"""Tests that slots stay with their volumes, and never run two tasks at once."""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from cluster.api.swarm.volume_bindings import release_changes
from cluster.control.batch import decide_all
from cluster.control.incremental import IncrementalBatch
from cluster.model.container import Mount, MountKind
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.labels import (
    NODE_BOUND_LABEL,
    read_settings,
)
from cluster.model.node import NodeState
from cluster.model.service import TaskSpec
from cluster.model.task import Reason, TaskState, TaskStatus, slot_name
from cluster.model.volume import VolumeBinding, is_node_bound
from cluster.node.storage.recovery import pause_if_volumes_are_missing
from cluster.state import changes as c
from cluster.state.codec import decode_changes, decode_snapshot, encode_changes, encode_snapshot
from cluster.state.volumes import may_be_running
from tests.support.seeds import seeds
from tests.unit.control.placements import DB, run
from tests.unit.control.world import World

pytestmark = [pytest.mark.promise("bound-replica"), pytest.mark.promise("single-writer")]
SINGLETON = "service db label.hivewire.at-most-one=true"
PREFER_B = "service filler replicas=3 constraints=node.id==a"


@pytest.fixture
def world() -> World:
    made = World()
    made.handle("cluster\nnode a\nnode b")
    return made


@pytest.mark.parametrize(
    ("mount", "by_default", "with_label"),
    [
        (Mount(MountKind.VOLUME, "/d", "data"), True, True),
        (Mount(MountKind.VOLUME, "/d", "data", driver_options=(("o", "rw,bind"),)), True, True),
        (Mount(MountKind.VOLUME, "/d", "data", driver_options=(("type", "nfs"),)), False, False),
        (Mount(MountKind.VOLUME, "/d", "data", is_read_only=True), False, False),
        (Mount(MountKind.VOLUME, "/d", "data-{{.Task.ID}}"), False, False),
        (Mount(MountKind.VOLUME, "/d"), False, False),
        (Mount(MountKind.TMPFS, "/d"), False, False),
        (Mount(MountKind.BIND, "/d", "/srv"), False, True),
        (Mount(MountKind.BIND, "/d", "/run/docker.sock"), False, False),
    ],
)
def test_only_writable_local_mounts_bind(mount: Mount, by_default: bool, with_label: bool) -> None:
    spec = TaskSpec("x", mounts=(mount,))
    assert is_node_bound(spec, read_settings({})) is by_default
    assert is_node_bound(spec, read_settings({NODE_BOUND_LABEL: "true"})) is with_label
    assert not is_node_bound(spec, read_settings({NODE_BOUND_LABEL: "false"}))


@pytest.mark.parametrize("volume", ["data", "d{{.Task.Slot}}", "{{.Node.ID}}{{.Node.Hostname}}"])
@pytest.mark.parametrize("event", ["{} image=v2", "{} replicas=0", "delete service db"])
def test_slot_returns_to_its_volume(world: World, volume: str, event: str) -> None:
    service = f"service db volumes={volume}"
    assert run(world, service, PREFER_B, event.format(service), service) == {"db.1": "a"}


def test_slot_moves_when_label_opts_out(world: World) -> None:
    cache = f"{DB} label.{NODE_BOUND_LABEL}=false"
    assert run(world, DB, cache, "node a state=down") == {"db.1": "b"}


def test_slot_waits_for_its_node_until_released(world: World) -> None:
    assert "volume data is on node a, which is down" in str(run(world, DB, "node a state=down"))
    assert "node a, which was removed" in str(run(world, "remove a"))
    world.apply([c.ReleaseVolume("data", NodeId("a"))])
    assert run(world, "run") == {"db.1": "b"}


def test_release_is_not_undone_by_history_and_confirms_no_stop(world: World) -> None:
    run(world, DB, "node a state=down")
    world.apply(release_changes(world.snapshot, "data", NodeId("a")))
    assert "waiting for node a" in str(run(world, "run"))
    assert run(world, "node a availability=drain") == {"db.1": "b"}


def test_drain_keeps_bound_task_running(world: World) -> None:
    run(world, DB, "node a availability=drain")
    assert world.handle("tasks") == "db.1#1 RUNNING node=a"


@pytest.mark.parametrize(
    "options",
    [
        "data label.hivewire.shared-volumes=true",
        "data:ro",
        "data mode=replicated-job",
        "data:ro mode=replicated-job",
    ],
)
def test_backup_follows_the_volume(world: World, options: str) -> None:
    assert run(world, DB, f"service backup volumes={options}") == {"db.1": "a", "backup.1": "a"}


def test_reader_moves_to_the_volume_when_created_before_its_owner(world: World) -> None:
    run(world, "service backup volumes=data:ro")
    world.handle(f"{DB} constraints=node.id==b")
    world.apply(decide_all(world.snapshot, world.now, world.rng))
    assert run(world, "run") == {"db.1": "b", "backup.1": "b"}


def test_reader_without_restarts_is_stopped_if_its_volume_is_elsewhere(world: World) -> None:
    run(world, "service backup volumes=data:ro restart=none")
    world.handle(f"{DB} constraints=node.id==b")
    world.apply(decide_all(world.snapshot, world.now, world.rng))
    assert run(world, "run") == {"db.1": "b"}


@pytest.mark.parametrize("separator", ["\n", "\nrun\n"])
def test_new_volume_is_placed_with_its_bound_reader(world: World, separator: str) -> None:
    commands = f"service backup volumes=data:ro,dumps{separator}{DB}"
    assert run(world, commands) == {"db.1": "a", "backup.1": "a"}


def test_scaling_keeps_the_original_data_when_slot_numbers_have_gaps(world: World) -> None:
    run(world, "service db replicas=2", "report db.1#1 failed", "service db")
    original = run(world, DB)
    assert list(original) == ["db.2"]
    assert run(world, f"{DB} replicas=2", DB, "delete service db", DB) == original


def test_at_most_one_task_is_replaced_after_node_removal_but_not_by_timer(world: World) -> None:
    assert "waiting for node a" in str(run(world, SINGLETON, "node a state=down", "at 999999"))
    assert run(world, "remove a") == {"db.1": "b"}


def test_task_is_replaced_when_its_node_is_removed_during_the_assignment(world: World) -> None:
    world.handle(SINGLETON)
    assignment = decide_all(world.snapshot, world.now, world.rng)
    world.handle("remove a")
    world.apply(assignment)
    assert run(world, "run") == {"db.1": "b"}


@pytest.mark.parametrize(("label", "tasks"), [("", 1), ("label.hivewire.at-most-one=false", 2)])
def test_start_first_overlaps_only_with_label(world: World, label: str, tasks: int) -> None:
    run(world, DB)
    world.handle(f"{DB} image=v2 update=order:start-first {label}\ndecide")
    assert [it.node for it in world.tasks() if it.desired_state is TaskState.RUNNING] == [
        "a"
    ] * tasks


@pytest.mark.parametrize("separator", ["\n", "\nrun\n"])
@pytest.mark.parametrize("step", [1, -1])
def test_replicas_with_shared_volumes_run_and_overlap_on_one_node(
    world: World, separator: str, step: int
) -> None:
    web = "service web volumes=data label.hivewire.shared-volumes=true update=order:start-first"
    commands = [f"{web} replicas=2", "service worker volumes=data"][::step]
    assert set(run(world, separator.join(commands), f"{web} replicas=3").values()) == {"a"}
    world.handle(f"{web} replicas=3 image=v2\ndecide")
    assert [it.node for it in world.tasks() if it.desired_state is TaskState.RUNNING] == ["a"] * 5


def test_shared_volume_is_not_split_by_the_loss_of_its_node(world: World) -> None:
    web = "service web volumes=data label.hivewire.shared-volumes=true"
    waiting = run(world, f"{web} replicas=2", "node c", "node a state=down", f"{web} replicas=3")
    assert all("volume data is on node a" in str(it) for it in waiting.values())
    run(world, "remove a")
    world.apply([c.ReleaseVolume("data", NodeId("a"))])
    assert list(run(world, "run").values()) == ["b"] * 3


def test_shared_volumes_label_moves_no_replica_away_from_its_copy(world: World) -> None:
    before = run(world, f"{DB} replicas=2")
    assert run(world, f"{DB} replicas=2 image=v2 label.hivewire.shared-volumes=true") == before


def test_renamed_service_waits_for_the_removed_one(world: World) -> None:
    run(world, DB)
    assert "waiting for node a" in world.handle(
        "delete service db\nservice pg volumes=data\ndecide"
    )
    assert run(world, "run") == {"pg.1": "a"}


@pytest.mark.parametrize("volume", ["data", "d{{.Task.Slot}}"])
@pytest.mark.parametrize("replicas", [1, 2])
def test_renamed_service_inherits_each_slot(world: World, volume: str, replicas: int) -> None:
    old = run(world, f"service db volumes={volume} replicas=2", PREFER_B)
    new = run(world, "delete service db", f"service pg volumes={volume} replicas={replicas}")
    assert list(new.values()) == list(old.values())[:replicas]


@pytest.mark.parametrize(
    ("old", "new", "heir"),
    [
        ("volumes=d2", "volumes=d{{.Task.Slot}} replicas=2", "pg.2"),
        ("volumes=d{{.Task.Slot}} replicas=2", "volumes=d2", "pg.1"),
        ("volumes=d{{.Task.Slot}} replicas=2", "volumes=d2 replicas=2", "pg.2"),
    ],
)
def test_volume_is_inherited_if_a_template_moves_it_to_another_slot(
    world: World, old: str, new: str, heir: str
) -> None:
    run(world, f"service db {old} constraints=node.id==a", "delete service db", PREFER_B)
    nodes = run(world, "node a state=down", f"service pg {new}")
    assert "on node a, which is down" in str(nodes[heir])
    nodes = run(world, "node a state=ready")
    assert nodes.pop(heir) == "a"
    assert set(nodes.values()) <= {"b"}


def test_volume_that_two_slots_could_inherit_goes_to_neither(world: World) -> None:
    old = "service db volumes=d{{.Task.Slot}} replicas=3 constraints=node.id==a"
    nodes = run(world, old, "delete service db", "service pg volumes=d3 replicas=2")
    assert all("has the data of db.3 on node a" in str(it) for it in nodes.values())
    assert {it.status.reason for it in world.tasks()} == {Reason.UNKNOWN_HEIR}
    nodes = run(world, "service pg volumes=d3", "service pg volumes=d3 replicas=2")
    assert nodes == {"pg.1": "a", "pg.2": "b"}


@pytest.mark.parametrize("mode", ["replicas=2", "mode=global"])
def test_replica_waits_among_several_copies_until_a_constraint_chooses(
    world: World, mode: str
) -> None:
    run(world, "node c availability=pause", f"{DB} {mode}")
    if "global" not in mode:
        world.apply([c.PutVolumeBinding(VolumeBinding("data", "other", 1, NodeId("c"), "c"))])
    nodes = run(world, "delete service db", "service pg volumes=data")
    assert "`hivewire volume release data --node NODE`" in str(nodes["pg.1"])
    assert run(world, "service pg volumes=data constraints=node.id==a") == {"pg.1": "a"}


def test_released_first_replica_does_not_take_over_a_higher_slot(world: World) -> None:
    service = "service db volumes=data replicas="
    assert run(world, "node c", f"{service}3") == {"db.1": "a", "db.2": "b", "db.3": "c"}
    run(world, f"{service}2", "delete service db", "service pg volumes=data replicas=2")
    run(world, "service pg volumes=data replicas=0", "node c state=down")
    world.apply([c.ReleaseVolume("data", NodeId(it)) for it in "ab"])
    assert run(world, "service pg volumes=data replicas=2") == {"pg.1": "a", "pg.2": "b"}


def test_renamed_replica_does_not_take_the_volume_that_a_scale_down_left(world: World) -> None:
    assert run(world, "node c", f"{DB} replicas=3") == {"db.1": "a", "db.2": "b", "db.3": "c"}
    run(world, f"{DB} replicas=2", "delete service db", "node a state=down")
    nodes = run(world, "service pg volumes=data replicas=2")
    assert "on node a, which is down" in str(nodes["pg.1"])


def test_replica_does_not_wait_for_the_volume_of_a_removed_global_service(world: World) -> None:
    run(world, "service db mode=global volumes=d2 constraints=node.id==a", "delete service db")
    nodes = run(world, "node a state=down", "service pg volumes=d{{.Task.Slot}} replicas=2")
    assert nodes == {"pg.1": "b", "pg.2": "b"}


def test_released_replica_does_not_take_the_data_of_one_that_was_scaled_away(world: World) -> None:
    service = "service db volumes=data replicas="
    assert run(world, "node c", f"{service}3") == {"db.1": "a", "db.2": "b", "db.3": "c"}
    run(world, f"{service}2", "delete service db", "node c state=down")
    world.apply(release_changes(world.snapshot, "data", NodeId("a")))
    nodes = run(world, "service pg volumes=data replicas=2")
    assert "has the data of db.3 on node c" in str(nodes["pg.1"])
    world.apply(release_changes(world.snapshot, "data", NodeId("c")))
    assert run(world, "run") == {"pg.1": "a", "pg.2": "b"}


def test_renamed_replica_waits_for_its_volume_if_a_template_lacks_the_slot(world: World) -> None:
    options = "volumes={{.Service.Labels.v}} label.v=data replicas=2"
    run(world, f"service db {options}", "delete service db", "node a state=down")
    nodes = run(world, f"service pg {options}")
    assert "on node a, which is down" in str(nodes["pg.1"])
    assert nodes["pg.2"] == "b"


@pytest.mark.parametrize("replicas", [(1, 2), (2,), (2, 1, 2)])
def test_renamed_replicas_do_not_inherit_the_same_volume(
    world: World, replicas: tuple[int, ...]
) -> None:
    options = "volumes=data label.hivewire.at-most-one=true"
    run(world, f"service db {options} replicas=2", "node c availability=pause")
    run(world, "delete service db", "remove a")
    world.apply([c.ReleaseVolume("data", NodeId("a"))])
    run(world, *(f"service pg {options} replicas={it}" for it in replicas))
    nodes = run(world, "node c")
    assert sorted(map(str, nodes.values())) == ["b", "c"]
    assert nodes[f"pg.{replicas[0]}"] == "b"


def test_renamed_replicas_share_their_old_copy_only_with_the_label(world: World) -> None:
    run(world, f"{DB} replicas=2")
    world.apply([c.PutVolumeBinding(VolumeBinding("data", "db", 3, NodeId("a"), "a"))])
    pg = "service pg volumes=data replicas=3"
    world.handle("delete service db")
    nodes = run(world, "node c", pg)
    assert "pg.1 writes to data on node a" in str(nodes["pg.3"])
    assert run(world, f"{pg} label.hivewire.shared-volumes=true")["pg.3"] in ("a", "b")


@pytest.mark.parametrize("replicas", [0, 1])
def test_backup_ignores_the_volume_of_a_removed_replica(world: World, replicas: int) -> None:
    run(world, f"{DB} replicas=2", f"{DB} replicas={replicas}", PREFER_B)
    assert run(world, "service backup volumes=data:ro")["backup.1"] == "a"


def test_backup_ignores_empty_volumes_created_by_a_global_job(world: World) -> None:
    run(world, DB, "service chown volumes=data mode=global-job", "delete service chown")
    assert run(world, "service backup volumes=data:ro")["backup.1"] == "a"


def test_released_slot_does_not_take_the_volume_of_another_replica(world: World) -> None:
    run(world, f"{DB} replicas=2", f"{DB} replicas=0", "node c")
    world.apply([c.ReleaseVolume("data", NodeId("a"))])
    assert run(world, f"{DB} constraints=node.id==c") == {"db.1": "c"}


def test_reader_settles_when_only_a_removed_replica_is_bound(world: World) -> None:
    run(world, f"{DB} replicas=2", f"{DB} replicas=0")
    world.apply([c.ReleaseVolume("data", NodeId("a"))])
    assert run(world, "service backup volumes=data:ro") == {"backup.1": "b"}


def test_rejected_slot_moves_after_release(world: World) -> None:
    world.handle(f"{DB}\ndecide\nreport db.1#1 rejected")
    assert "volume data is on node a" in str(run(world, f"{DB} constraints=node.id==b"))
    world.apply([c.ReleaseVolume("data", NodeId("a"))])
    assert run(world, "run") == {"db.1": "b"}


@pytest.mark.parametrize("availability", ["active", "drain"])
def test_restore_stops_a_starting_task_whose_volume_is_missing(
    world: World, tmp_path: Path, availability: str
) -> None:
    world.handle(f"{DB}\ndecide\nreport db.1#1 starting\nnode a availability={availability}")
    world.apply(pause_if_volumes_are_missing(world.snapshot, NodeId("a"), tmp_path))
    assert "volume data is on node a" in str(run(world, "run"))


class Simulation:
    """Applies random operations, and tracks processes and data independently of the managers."""

    SERVICES = (
        ("db", "volumes=data"),
        ("shard", "volumes=shard{{.Task.Slot}}"),
        ("agent", "volumes=agent mode=global"),
        ("cron", "label.hivewire.at-most-one=true"),
        ("backup", "volumes=data:ro"),
    )

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.world = World()
        self.world.handle(f"cluster history={seed % 3}\nnode a\nnode b\nnode c")
        self.loops = IncrementalBatch(self.rng)
        self.processes: dict[TaskId, str] = {}
        self.data: dict[str, NodeId] = {}
        self.generations = Counter[str]()

    def operate(self) -> None:
        world, pick = self.world, self.rng.choice
        name, options = pick(self.SERVICES)
        service_id = ServiceId(f"{name}{self.generations[name]}")
        service = world.snapshot.services.get(service_id)
        match pick(["deploy", "deploy", "deploy", "rollback", "rm", "node", "wait", "restore"]):
            case "deploy":
                world.handle(
                    f"service {service_id} name={name} {options} replicas={pick('01123')} "
                    f"image={pick('xy')} rollback=order:start-first "
                    f"update=order:{pick(['start', 'stop'])}-first,"
                    f"action:{pick(['pause', 'rollback'])}"
                )
            case "rollback" if service and service.previous_spec:
                world.apply([c.PutService(replace(service, spec=service.previous_spec))])
            case "rm":
                world.handle(f"delete service {service_id}")
                self.generations[name] += 1
            case "node":
                state = pick(["", "", "state=down", "availability=drain"])
                world.handle(f"node {pick('abc')} {state}")
            case "restore":
                world.snapshot = decode_snapshot(encode_snapshot(world.snapshot))
                self.loops = IncrementalBatch(self.rng)
            case _:
                world.now += pick([1, 10, 90_000])

    def decide(self, *, may_truncate: bool) -> None:
        world = self.world
        changes = self.loops.decide(world.snapshot, world.now)
        assert changes or not decide_all(world.snapshot, world.now, self.rng)
        if may_truncate:
            changes = changes[: self.rng.randint(0, 3 * len(changes))]
        world.apply(decode_changes(encode_changes(changes)))
        for change in changes:
            if isinstance(change, c.AssignTask | c.SetDesiredState):
                task = world.snapshot.tasks.get(change.id)
                if not task or not task.node or not task.gateway_host or task.id in self.processes:
                    continue
                if task.desired_state is not TaskState.RUNNING:
                    continue
                slot = slot_name(task)
                if not slot.startswith("backup"):
                    assert slot not in self.processes.values(), "two tasks in one slot"
                if not slot.startswith(("backup", "cron")):
                    assert self.data.setdefault(slot, task.node) == task.node, (
                        "the task was scheduled away from its data"
                    )
                self.processes[change.id] = slot

    def report(self, *, is_reliable: bool) -> None:
        world = self.world
        for task in world.tasks():
            is_standby = task.standby_for and may_be_running(task)
            if task.node is None or not (is_standby or task.id in self.processes):
                continue
            luck = 1 if is_reliable else self.rng.random()
            if world.snapshot.nodes[task.node].state is NodeState.DOWN or luck < 0.5:
                continue
            state = TaskState.FAILED if luck < 0.52 else min(task.desired_state, TaskState.SHUTDOWN)
            if state is not task.status.state:
                world.apply([c.ReportStatus(task.id, task.node, TaskStatus(state, world.now))])
            if state is not TaskState.RUNNING:
                self.processes.pop(task.id, None)


@pytest.mark.parametrize("seed", seeds(12))
def test_data_stays_and_tasks_never_overlap_under_random_operations(seed: int) -> None:
    simulation = Simulation(seed)
    for _ in range(100):
        simulation.operate()
        simulation.decide(may_truncate=True)
        simulation.report(is_reliable=False)
    world = simulation.world
    world.handle("node a\nnode b\nnode c")
    for _ in range(20):
        world.now += 10
        simulation.decide(may_truncate=False)
        simulation.report(is_reliable=True)
    running = Counter(
        it.service_name for it in world.tasks() if it.status.state is TaskState.RUNNING
    )
    specs = [service.spec for service in world.snapshot.services.values()]
    assert running == Counter({it.name: 3 if it.mode.is_global else it.replicas for it in specs})
