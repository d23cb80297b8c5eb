"""The decisions with which a node takes over the data of an earlier release."""

from dataclasses import replace

import pytest

from cluster.migrations.anonymous_volumes import needs_retention, volumes_to_retain
from cluster.migrations.levels import needs_migration, raised_nodes
from cluster.model.label_names import JOB_OF_LABEL, STACK_LABEL
from cluster.model.protocol_level import LEVEL, PREVIOUS_LEVEL
from cluster.model.task import Task, TaskState
from tests.unit.control.snapshots import DATA, container_of, service_of, snapshot_of, task_of

pytestmark = pytest.mark.promise("stored-formats")
RANDOM_NAME = "0" * 64
SHOP = {STACK_LABEL: "shop"}
STACKED = service_of("db", labels=SHOP)


def test_only_a_cluster_below_the_previous_level_is_migrated() -> None:
    assert [it for it in range(LEVEL + 1) if needs_migration(it)] == [*range(1, PREVIOUS_LEVEL)]


def test_only_the_volumes_of_a_release_without_retention_are_retained() -> None:
    assert [it for it in range(LEVEL + 1) if needs_retention(it)] == [1]


def test_level_of_a_node_is_raised_but_never_lowered() -> None:
    nodes = snapshot_of(level=PREVIOUS_LEVEL).nodes.values()
    assert [it.description.protocol_level for it in raised_nodes(nodes, LEVEL)] == [LEVEL] * 3
    assert not raised_nodes(nodes, PREVIOUS_LEVEL - 1)


@pytest.mark.parametrize(
    ("task", "volume", "is_retained"),
    [
        (task_of(STACKED), RANDOM_NAME, True),
        (task_of(service_of("db", DATA)), RANDOM_NAME, True),
        (task_of(service_of("db")), RANDOM_NAME, False),
        (task_of(STACKED), "named", False),
        (replace(task_of(STACKED), service_labels=SHOP | {JOB_OF_LABEL: "pg"}), RANDOM_NAME, False),
        (container_of("box", DATA), RANDOM_NAME, False),
    ],
    ids=["stack", "inside a named volume", "no stack", "named", "job", "container"],
)
def test_anonymous_volume_is_retained_if_it_was_meant_to_last(
    task: Task, volume: str, *, is_retained: bool
) -> None:
    retained = volumes_to_retain([task], lambda _: {"/data/inner": volume})
    assert (volume in retained) is is_retained


def test_volume_of_a_started_task_is_preferred_to_that_of_a_prepared_one() -> None:
    started, prepared = task_of(STACKED), task_of(STACKED, state=TaskState.READY)
    volumes: dict[str, str] = {started.id: RANDOM_NAME, prepared.id: "1" * 64}
    retained = volumes_to_retain([started, prepared], lambda task: {"/data": volumes[task]})
    assert retained.keys() == {RANDOM_NAME}
