"""Tests of the plan and the steps of a stack restore, in the control loops."""

import pytest
from msgspec import structs

from cluster.control.restores.steps import LEASE_S, START_TIMEOUT_S, node_work
from cluster.control.volumes.callers import check_callers
from cluster.control.volumes.removal import VolumeRemoval, decide_removal
from cluster.formats.volumes.stack_archive import (
    ExportedService,
)
from cluster.model.errors import ClusterError, ConflictError, FailedPreconditionError
from cluster.model.label_names import STACK_LABEL
from cluster.model.restore import RestorePhase
from cluster.model.stack.image_volumes import generated_name
from cluster.model.stack.names import relative_volume_name
from cluster.state.changes import AdvanceRestore, RestoreStep
from cluster.state.codec import decode_snapshot, encode_snapshot
from cluster.state.restores import FINISHED_MAX
from tests.unit.control.placements import run, run_container
from tests.unit.control.restore_world import (
    DATA,
    DB,
    IN_SHOP,
    NEW,
    OLD,
    WEB,
    archive,
    begin,
    commit,
    finish,
    phase,
    places,
    plan,
    running,
    three_nodes,
    volume,
    with_shop,
    work,
)


@pytest.fixture
def world():
    return three_nodes()


@pytest.fixture
def shop(world):
    return with_shop(world)


def test_services_stop_and_start_in_order_around_the_installation(shop):
    begin(shop)
    assert run(shop, "run") == {"shop_db.1": "a", "shop_web.1": "b"}
    assert not node_work(shop.snapshot)
    shop.apply([AdvanceRestore("r", RestoreStep.COMMIT)])
    seen = [running(shop)]
    while shop.step() or work(shop, 1):
        assert not (running(shop) and phase(shop) is RestorePhase.INSTALLING)
        shop.snapshot = decode_snapshot(encode_snapshot(shop.snapshot))  # as on a new leader
        if running(shop) != seen[-1]:
            seen.append(running(shop))
    both = ["shop_db", "shop_web"]
    assert seen == [both, ["shop_db"], [], ["shop_db"], both]
    assert phase(shop) is RestorePhase.DONE
    assert shop.snapshot.restores["r"].copies == ()


def test_stopped_service_and_completed_job_stay_stopped(shop):
    run(shop, f"service shop_job mode=replicated-job {IN_SHOP}", "report shop_job.1#1 complete")
    run(shop, f"service shop_load mode=replicated-job restart=none {IN_SHOP}", f"{WEB} replicas=0")
    commit(shop)
    finish(shop)
    assert running(shop) == ["shop_db"]


def test_lost_node_must_be_removed_before_its_replica_gets_another(shop):
    run(shop, "node a state=down")
    with pytest.raises(ConflictError, match="`hivewire node rm --force a`"):
        plan(shop)
    run(shop, "remove a")
    commit(shop)
    assert finish(shop) == {"shop_db.1": "c", "shop_web.1": "b"}


def test_node_that_fails_during_the_installation_holds_the_whole_stack(shop):
    commit(shop)
    run(shop, "run", "node a state=down")
    assert set(finish(shop).values()) == {"no suitable node (stack shop is being restored)"}
    with pytest.raises(ConflictError, match="being moved"):
        decide_removal(shop.snapshot, "b", VolumeRemoval("shop_files"))
    run(shop, "node a")
    assert finish(shop) == {"shop_db.1": "a", "shop_web.1": "b"}


def test_replica_does_not_start_empty_if_its_node_is_removed_during_the_installation(shop):
    commit(shop)
    run(shop, "run", "remove a")
    assert "volume restore" in finish(shop)["shop_db.1"]
    assert "run the restore again" in shop.snapshot.restores["r"].error


def test_only_a_complete_restore_takes_over_from_a_half_installed_one(shop):
    commit(shop)
    run(shop, "run", "node a state=down")
    finish(shop)
    with pytest.raises(ConflictError, match="has not finished"):
        plan(shop, excluded=frozenset({"shop_data"}))
    commit(shop, key="again")
    with pytest.raises(ConflictError, match="aborted"):
        decide_removal(shop.snapshot, "a", VolumeRemoval("shop_data", move="r"))
    assert finish(shop) == {"shop_db.1": "c", "shop_web.1": "b"}
    assert shop.snapshot.stale_copies == {"shop_data": {"a": "c"}}
    run(shop, "node a")
    assert [(it.restore.id, it.step) for it in node_work(shop.snapshot)] == [("r", "clean")]


def test_result_outlasts_a_limited_number_of_later_restores(shop):
    commit(shop)
    finish(shop)
    for number in range(FINISHED_MAX + 1):
        assert shop.snapshot.restores["r"].phase == "done"
        run(shop, f"at {shop.now + 1}")
        begin(shop, stack="staging", key=str(number))
        shop.apply([AdvanceRestore(str(number), RestoreStep.ABORT)])
        work(shop)
    assert "r" not in shop.snapshot.restores


@pytest.mark.parametrize("is_repeated", [False, True])
def test_abandoned_upload_changes_nothing_and_is_cleaned_up(shop, is_repeated):
    before = shop.snapshot
    begin(shop)
    if is_repeated:
        begin(shop, key="again")
    else:
        run(shop, f"at {LEASE_S}")
    with pytest.raises(ConflictError):
        shop.apply([AdvanceRestore("r", RestoreStep.COMMIT)])
    assert [it.step for it in node_work(shop.snapshot)] == ["clean", "clean"]
    finish(shop)
    assert (shop.snapshot.tasks, shop.snapshot.volumes) == (before.tasks, before.volumes)


def test_dependency_that_never_starts_delays_the_others_for_a_bounded_time(shop):
    commit(shop)
    shop.run()
    work(shop)
    for at, expected in ((1, ["shop_db"]), (START_TIMEOUT_S + 1, ["shop_db", "shop_web"])):
        shop.handle(f"at {at}")
        while shop.step(lambda it: it.service_name == "shop_db"):
            pass
        assert running(shop) == expected


def test_first_deployment_finds_the_data_within_the_exported_constraints(world):
    world.handle("node c label.disk=ssd")
    manifest = archive(DATA, image=OLD, constraints=("node.labels.disk==ssd",))
    commit(world, manifest)
    finish(world)
    assert world.snapshot.volumes["shop_data"]["shop_db.1"].image == OLD
    assert run(world, DB) == {"shop_db.1": "c"}


def test_constraints_that_no_node_meets_are_refused_unless_nodes_are_named(world):
    manifest = archive(DATA, constraints=("node.hostname==gone",))
    with pytest.raises(ConflictError, match=r"no ready node meets node\.hostname==gone"):
        plan(world, manifest)
    assert places(world, manifest, nodes=frozenset("b")) == [("shop_data", "b")]


def test_volumes_of_one_replica_stay_together_and_replicas_spread(world):
    volumes = [
        volume(f"shop_{name}.{slot}", f"shop_db.{slot}", node="gone")
        for slot in (1, 2, 3)
        for name in ("data", "wal")
    ]
    assert "".join(node for _, node in places(world, archive(*volumes))) == "aabbcc"


def test_copies_with_one_name_need_a_node_each(world):
    manifest = archive(*(volume("shop_data", f"shop_db.{it}", node=f"n{it}") for it in range(1, 5)))
    with pytest.raises(ConflictError, match=r"shop_db\.4 needs a node"):
        plan(world, manifest)
    found = places(world, manifest, excluded=frozenset({"shop_db.4"}))
    assert [node for _, node in found] == ["a", "b", "c"]


def test_volumes_that_a_deployed_job_reads_go_to_one_node_that_it_allows(world):
    job = "mode=replicated-job replicas=0 volumes=shop_data:ro,shop_files:ro"
    run(world, f"service shop_backup {job} constraints=node.hostname==c {IN_SHOP}")
    manifest = archive(DATA, volume("shop_files", "shop_web.1"))
    services = (*manifest.services, ExportedService("shop_backup", "x"))
    found = places(world, structs.replace(manifest, services=services))
    assert found == [("shop_data", "c"), ("shop_files", "c")]


def test_global_service_gets_the_copies_of_its_nodes_and_no_more(world):
    manifest = archive(*(volume("shop_data", "shop_db.0", node=it) for it in "xcba"))
    made = plan(world, manifest)
    assert [(it.number, it.node) for it in made.copies] == [(1, "c"), (2, "b"), (3, "a")]
    assert "of node x is left out" in made.notes[0]


def test_other_name_gets_its_own_volumes_and_leaves_the_original_running(shop):
    before = dict(shop.snapshot.tasks)
    commit(shop, stack="test")
    labels = [it.labels for it in shop.snapshot.restores["r"].copies]
    assert labels == [{STACK_LABEL: "test"}] * 2
    finish(shop)
    assert dict(shop.snapshot.tasks) == before
    assert list(shop.snapshot.volumes["test_data"]) == ["test_db.1"]


@pytest.mark.parametrize(
    "name_in",
    [
        lambda stack: generated_name(stack, f"{stack}_db", "/0", 1),
        lambda stack: relative_volume_name(stack, "./db/my_data"),
    ],
)
def test_other_name_gets_the_generated_names_of_its_deployment(world, name_in):
    manifest = archive(volume(name_in("shop"), "shop_db.1"))
    assert places(world, manifest, "test") == [(name_in("test"), "a")]


def test_deployed_service_gets_the_data_in_the_volume_that_it_mounts_there(shop):
    run(shop, f"service test_db volumes=other label.{STACK_LABEL}=test")
    assert places(shop, archive(DATA), "test") == [("other", "c")]


@pytest.mark.parametrize("is_removed", [False, True])
def test_other_name_is_refused_for_a_volume_of_another_stack(world, is_removed):
    run(world, f"service shop_db volumes=fixed {IN_SHOP}")
    if is_removed:
        run(world, "delete service shop_db")
    with pytest.raises(ConflictError, match="shop_db uses fixed, and is not part of test"):
        plan(world, archive(volume("fixed", "shop_db.1")), "test")


@pytest.mark.parametrize("path", ["/srv/pg", "/srv/pg/data"])
def test_other_name_is_refused_for_a_path_of_another_stack(world, path):
    commit(world, archive(volume("/srv/pg", "shop_db.1")))
    finish(world)
    with pytest.raises(ConflictError, match="shop_db uses /srv/pg"):
        plan(world, archive(volume(path, "shop_db.1")), "test")


@pytest.mark.parametrize(
    ("volumes", "cause"),
    [
        ([volume("/", "shop_db.1")], "not the directory of one program"),
        ([volume("/etc", "shop_db.1")], "not the directory of one program"),
        ([volume("/srv/a/../../etc", "shop_db.1")], "invalid host path"),
        ([volume("../x", "shop_db.1")], "invalid characters"),
        ([DATA, DATA], "other data of the archive"),
        ([volume("other", "shop_db.1")], "stranger uses other"),
        ([volume("shop_data", "stranger.1")], "not part of shop"),
    ],
)
def test_forged_archive_is_refused(world, volumes, cause):
    run(world, "service stranger volumes=other")
    with pytest.raises(ClusterError, match=cause):
        plan(world, archive(*volumes))


def test_host_paths_need_consent_and_an_inner_one_is_not_written(world):
    made = plan(world, archive(*(volume(it, "shop_db.1") for it in ("/srv/pg", "/srv/pg/wal"))))
    assert made.unmounted_paths == ("/srv/pg", "/srv/pg/wal")
    assert [it.is_nested for it in made.copies] == [False, True]


def test_archive_of_another_application_is_refused(shop):
    with pytest.raises(ConflictError, match="none of the services of shop"):
        plan(shop, archive(volume("shop_data", "shop_mail.1")))


def test_container_that_uses_the_data_is_not_stopped(shop):
    run(shop, f"{DB} replicas=0")
    run_container(shop, "a", "shop_data")
    with pytest.raises(ConflictError, match="box is using the data"):
        plan(shop)


def test_data_returns_to_its_image_but_never_to_another_program(world):
    run(world, f"{DB} image={NEW}")
    assert plan(world, archive(DATA, image=OLD)).images == {"shop_db": OLD}
    assert plan(world, archive(DATA, image=NEW)).images == {}
    foreign = archive(DATA, image=OLD.replace("postgres", "other"))
    with pytest.raises(ConflictError, match="--keep-images"):
        plan(world, foreign)
    assert plan(world, foreign, keeps_images=True).images == {}


def test_plan_keeps_its_nodes_when_other_stacks_change_during_the_upload(world):
    manifest = archive(structs.replace(DATA, node="gone"))
    first = plan(world, manifest)
    run(world, "service other volumes=other")
    assert plan(world, manifest) != first
    assert plan(world, manifest, earlier={0: "a"}) == first


def test_release_of_the_last_copy_is_refused_while_callers_run(shop):
    run(shop, f"service proxy mode=global {IN_SHOP}", "service unrelated", "remove a")
    with pytest.raises(FailedPreconditionError) as refusal:
        check_callers(shop.snapshot, "shop_data", "a")
    commands = [it.strip() for it in str(refusal.value).splitlines() if "hivewire" in it]
    assert commands == [
        "hivewire service update --detach --constraint-add node.id==none proxy",
        "hivewire service scale shop_web=0",
        "hivewire service update --detach --constraint-rm node.id==none proxy",
        "hivewire service scale shop_web=1",
    ]
    run(shop, f"service proxy mode=global constraints=node.id==none {IN_SHOP}")
    check_callers(shop.snapshot, "shop_files", "b")  # its database is no caller
    run(shop, f"{WEB} replicas=0")
    check_callers(shop.snapshot, "shop_data", "a")


def test_release_is_allowed_while_another_replica_has_a_copy(shop):
    run(shop, f"{DB} replicas=2", "remove a")
    check_callers(shop.snapshot, "shop_data", "a")


def test_volume_with_a_device_counts_as_that_host_path(world):
    commit(world, archive(volume("/srv/pg", "other_db.1")))
    finish(world)
    made = plan(world, archive(structs.replace(DATA, device="/srv/shop")), "test")
    assert [(it.volume, it.host_path) for it in made.copies] == [("test_data", "/srv/shop")]
    assert made.unmounted_paths == ("/srv/shop",)
    with pytest.raises(ConflictError, match="other_db uses /srv/pg"):
        plan(world, archive(structs.replace(DATA, device="/srv/pg")), "test")
