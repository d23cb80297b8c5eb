"""Which one-off tasks start as completed after a restore."""

from dataclasses import replace

import pytest
from msgspec import structs

from cluster.api.admission.restored_tasks import starts_completed
from cluster.formats.volumes.stack_archive import ExportedService
from cluster.model.label_names import STACK_LABEL
from cluster.model.service import ServiceMode, ServiceSpec, TaskSpec
from cluster.state.changes import ReleaseVolume
from tests.unit.control.restore_world import (
    DATA,
    NEW,
    OLD,
    archive,
    begin,
    commit,
    finish,
    three_nodes,
)

PLAIN = archive(DATA)
SEED = ExportedService("shop_seed", OLD, has_completed=True)
SEEDED = structs.replace(PLAIN, services=(*PLAIN.services, SEED))


def is_skipped(world, image=OLD, *, is_local=False, follows_image=False):
    spec = ServiceSpec(
        name="shop_seed",
        task=replace(TaskSpec(image=image), is_image_local=is_local),
        mode=ServiceMode.REPLICATED_JOB,
        labels={STACK_LABEL: "shop"},
    )
    return starts_completed(spec, world.snapshot, follows_image=follows_image)


@pytest.fixture
def world():
    made = three_nodes()
    commit(made, SEEDED)
    finish(made)
    return made


def test_seed_is_skipped_after_a_moved_tag_or_a_rebuild(world):
    assert is_skipped(world)
    assert is_skipped(world, NEW)
    assert is_skipped(world, NEW.replace("postgres", "built"), is_local=True)


def test_seed_runs_if_its_file_names_another_tag(world):
    assert not is_skipped(world, NEW.replace(":17", ":18"))


def test_migration_runs_only_for_a_new_image(world):
    assert is_skipped(world, follows_image=True)
    assert not is_skipped(world, NEW, follows_image=True)
    assert not is_skipped(world, NEW.replace(":17", ":18"), is_local=True, follows_image=True)
    assert not is_skipped(world, NEW.replace("postgres", "copy"), is_local=True, follows_image=True)


def test_awaited_seed_is_skipped_after_a_rebuild_of_its_tag(world):
    assert is_skipped(world, NEW, is_local=True, follows_image=True)


def test_completion_ends_with_its_data(world):
    (copy,) = world.snapshot.restores["r"].copies
    world.apply([ReleaseVolume(copy.volume, copy.node)])
    assert not is_skipped(world)


def test_completion_ends_with_the_commit_of_another_restore(world):
    begin(world, PLAIN, key="upload")
    assert is_skipped(world)
    commit(world, PLAIN, key="later")
    assert not is_skipped(world)


def test_upload_marks_nothing_as_completed():
    world = three_nodes()
    begin(world, SEEDED)
    assert not is_skipped(world)
