"""Tests that a stack restore finds unusual storage, spares other stacks, and reports its stalls."""

from dataclasses import replace

import pytest
from msgspec import structs

from cluster.control.restores.plan import check_located
from cluster.control.volumes.callers import check_callers
from cluster.formats.volumes.stack_archive import ExportedService
from cluster.model.container import Mount, MountKind
from cluster.model.errors import ConflictError, FailedPreconditionError
from cluster.model.restore import Restore, RestorePhase
from cluster.state.changes import AdvanceRestore, BeginRestore, PutService, RestoreStep
from tests.unit.control.found_problems import problems
from tests.unit.control.placements import run
from tests.unit.control.restore_world import (
    DATA,
    DB,
    IN_SHOP,
    NEW,
    OLD,
    archive,
    commit,
    finish,
    phase,
    places,
    plan,
    running,
    three_nodes,
    volume,
    with_shop,
)

TEMPLATE = "shop_data-{{.Node.Hostname}}"
PER_NODE = archive(structs.replace(DATA, name="shop_data-gone", node="gone", template=TEMPLATE))


@pytest.fixture
def world():
    return three_nodes()


@pytest.fixture
def shop(world):
    return with_shop(world)


def run_with_path(world, name, path, more=""):
    world.handle(f"service {name} constraints=node.hostname==a {more}")
    (service,) = (it for it in world.snapshot.services.values() if it.spec.name == name)
    task = replace(service.spec.task, mounts=(Mount(MountKind.BIND, "/0", path),))
    changed = replace(service, spec=replace(service.spec, task=task))
    world.apply([PutService(changed, expect=service.meta.version)])
    run(world, "run")


def located(world, manifest, stack, **found):
    made = plan(world, manifest, stack)
    return replace(made, copies=tuple(replace(it, **found) for it in made.copies))


@pytest.mark.parametrize("is_deployed", [False, True])
def test_volume_with_the_name_of_its_node_gets_that_of_the_new_node(world, is_deployed):
    service = f"service shop_db volumes={TEMPLATE} {IN_SHOP}"
    if is_deployed:
        run(world, service)
    (copy,) = plan(world, PER_NODE, nodes=frozenset("c")).copies
    assert (copy.volume, copy.target) == (TEMPLATE, "shop_data-c")
    assert places(world, PER_NODE, "test")[0][0] == "test_data-{{.Node.Hostname}}"


def test_placeholder_does_not_hide_another_stacks_volume(world):
    run(world, "service stranger volumes=shop_data-a")
    with pytest.raises(ConflictError, match="stranger uses shop_data-a"):
        plan(world, PER_NODE, nodes=frozenset("a"))


def test_device_with_a_trailing_slash_is_restored(world):
    made = plan(world, archive(structs.replace(DATA, device="/srv/shop/")))
    assert made.unmounted_paths == ("/srv/shop",)


def test_path_that_contains_the_data_of_a_running_stranger_is_refused(world):
    run_with_path(world, "shop_db", "/srv/apps", IN_SHOP)
    run_with_path(world, "stranger", "/srv/apps/mail")
    with pytest.raises(ConflictError, match="stranger is using the data"):
        plan(world, archive(volume("/srv/apps", "shop_db.1")))


def test_copy_is_refused_if_its_path_is_a_link_to_the_original(world):
    run_with_path(world, "shop_db", "/srv/pg", f"{IN_SHOP} replicas=0")
    run_with_path(world, "test_db", "/srv/link", IN_SHOP.replace("=shop", "=test"))
    manifest = archive(volume("/srv/pg", "shop_db.1"))
    made = located(world, manifest, "test", resolved_path="/srv/pg")
    with pytest.raises(ConflictError, match="shop_db uses /srv/pg"):
        check_located(world.snapshot, manifest, "test", made)


def test_copy_whose_name_is_a_prefix_is_refused_for_the_removed_original(world):
    run(world, "service shop_prod_db volumes=fixed")
    run(world, "delete service shop_prod_db")
    manifest = structs.replace(archive(volume("fixed", "shop_prod_db.1")), stack="shop_prod")
    with pytest.raises(ConflictError, match="shop_prod_db uses fixed"):
        plan(world, manifest, "shop")


def test_no_task_uses_a_mount_point_while_the_archive_is_unpacked_in_it(shop):
    manifest = archive(DATA)
    made = located(shop, manifest, "shop", resolved_path="/mnt/pg", is_mount_point=True)
    with pytest.raises(ConflictError, match="service scale shop_db=0"):
        check_located(shop.snapshot, manifest, "shop", made)
    run(shop, f"{DB} replicas=0")
    check_located(shop.snapshot, manifest, "shop", made)
    shop.apply([BeginRestore(Restore("r", "shop", made.copies, made.stages, "old", shop.now))])
    run(shop, DB)
    assert running(shop) == ["shop_web"]


@pytest.mark.parametrize("constraints", ["", "constraints=node.id==none"])
def test_data_of_a_global_service_returns_to_its_image(world, constraints):
    run(world, f"{DB} mode=global image={NEW} {constraints}")
    manifest = archive(volume("shop_data", "shop_db.0"), image=OLD)
    assert plan(world, manifest).images == {"shop_db": OLD}


@pytest.mark.remedy("restore-waiting")
def test_stack_that_waits_for_a_node_is_a_problem_with_the_only_remedy(shop):
    commit(shop)
    run(shop, "run", "node a state=down", "at 1000")
    finish(shop)
    found = [it for it in problems(shop) if it.services]
    assert {it.subject for it in found} == {"stack shop", "service shop_db", "service shop_web"}
    (remedy,) = {it.remedy for it in found}
    assert "`hivewire node rm --force a` and `hivewire stack restore shop <FILE`" in remedy
    run(shop, "remove a")
    commit(shop, key="again")
    assert finish(shop) == {"shop_db.1": "c", "shop_web.1": "b"}
    assert not [it for it in problems(shop) if it.services]


@pytest.mark.remedy("restore-failed")
def test_failing_installation_is_a_problem_until_it_succeeds(shop):
    commit(shop)
    shop.run()
    assert not problems(shop)
    shop.apply([AdvanceRestore("r", RestoreStep.FAIL, 0, error="disk error")])
    assert [(it.kind, "disk error" in it.cause) for it in problems(shop)] == [
        ("restore-failed", True)
    ]
    finish(shop)
    assert not problems(shop)


def test_callers_start_in_one_command_because_one_may_need_another(shop):
    run(shop, f"service shop_api replicas=2 {IN_SHOP}", "remove a")
    with pytest.raises(FailedPreconditionError, match=r"scale shop_api=2 shop_web=1$"):
        check_callers(shop.snapshot, "shop_data", "a")


def test_archive_without_volumes_is_restored_and_stops_nothing(shop):
    tasks = shop.snapshot.tasks
    commit(shop, structs.replace(archive(DATA), volumes=()))
    finish(shop)
    assert (phase(shop), shop.snapshot.tasks) == (RestorePhase.DONE, tasks)


def test_plan_names_a_service_without_data_whose_image_has_changed(world):
    run(world, f"{DB} image={NEW}", f"service shop_api image={NEW} {IN_SHOP}")
    manifest = archive(DATA, image=OLD)
    services = (*manifest.services, ExportedService("shop_api", OLD))
    (note,) = plan(world, structs.replace(manifest, services=services)).notes
    assert note.startswith(f"shop_api keeps its image, but ran {OLD}")
