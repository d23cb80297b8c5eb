"""Archives, and the steps with which a test restores them in a `World`."""

from cluster.control.restores.plan import RestoreOptions, plan_restore
from cluster.control.restores.steps import node_work
from cluster.formats.releases.stop_order import depends_on_labels
from cluster.formats.volumes.stack_archive import (
    ExportedReplica,
    ExportedService,
    ExportedVolume,
    StackManifest,
)
from cluster.model.label_names import STACK_LABEL
from cluster.model.restore import Restore
from cluster.model.secret_config import FileKind, SecretOrConfig
from cluster.model.stack.release import RELEASE_LABEL
from cluster.state.changes import AdvanceRestore, BeginRestore, PutFile, RestoreStep
from cluster.state.volumes import may_be_running
from tests.unit.control.placements import run
from tests.unit.control.world import World

OLD, NEW = (f"postgres:17@sha256:{it * 64}" for it in "12")
IN_SHOP = f"label.{STACK_LABEL}=shop networks=net"
DB = f"service shop_db volumes=shop_data {IN_SHOP}"
WEB = f"service shop_web volumes=shop_files {IN_SHOP}"


def volume(name, *owners, node="a", path="/0", **fields):
    replicas = (it.split(".") for it in owners)
    bound = tuple(ExportedReplica(it, int(slot), (path,), **fields) for it, slot in replicas)
    return ExportedVolume(name, node, bound, labels={STACK_LABEL: "shop"})


def archive(*volumes, image="x", constraints=()):
    names = sorted({it.service for one in volumes for it in one.replicas})
    services = tuple(ExportedService(it, image, constraints=constraints) for it in names)
    return StackManifest(stack="shop", exported_at=0, services=services, volumes=volumes)


DATA = volume("shop_data", "shop_db.1")
SHOP = archive(DATA, volume("shop_files", "shop_web.1", node="b"))


def three_nodes():
    made = World()
    made.handle("cluster\nnode a\nnode b\nnode c\nnetwork net")
    return made


def with_shop(world):
    labels = {STACK_LABEL: "shop", RELEASE_LABEL: "1"}
    labels |= depends_on_labels({"shop_web": ["shop_db"], "shop_db": []})
    world.apply([PutFile(SecretOrConfig("release", FileKind.CONFIG, "release", b"x", labels))])
    assert run(world, DB, WEB) == {"shop_db.1": "a", "shop_web.1": "b"}
    return world


def plan(world, manifest=SHOP, stack="shop", **options):
    return plan_restore(world.snapshot, manifest, RestoreOptions(stack, **options), world.now)


def places(world, manifest=SHOP, stack="shop", **options):
    return [(it.volume, it.node) for it in plan(world, manifest, stack, **options).copies]


def begin(world, manifest=SHOP, stack="shop", key="r"):
    made = plan(world, manifest, stack)
    restore = Restore(
        key, stack, made.copies, made.stages, "old", world.now, completed=made.completed
    )
    world.apply([BeginRestore(restore)])


def commit(world, manifest=SHOP, stack="shop", key="r"):
    begin(world, manifest, stack, key)
    world.apply([AdvanceRestore(key, RestoreStep.COMMIT)])


def work(world, count=None):
    """Let the nodes perform their first `count` requests."""
    due = node_work(world.snapshot)[:count]
    world.apply([AdvanceRestore(it.restore.id, it.step, it.copy.number) for it in due])
    return bool(due)


def finish(world):
    world.run()
    while work(world):
        world.run()
    return run(world, "run")


def running(world):
    return sorted(it.service_name for it in world.tasks() if may_be_running(it))


def phase(world, key="r"):
    return world.snapshot.restores[key].phase
