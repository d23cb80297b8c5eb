"""The order in which `stack rm` stops services."""

import pytest

from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.releases.stop_order import (
    depends_on_labels,
    recorded_depends_on,
    stop_stages,
)
from cluster.model.stack.release import RELEASE_LABEL


def release(number: int, labels: dict[str, str]) -> JsonObject:
    return JsonObject({"Spec": {"Labels": {RELEASE_LABEL: str(number), **labels}}})


def test_services_without_a_record_stop_first_and_dependencies_last() -> None:
    depends_on = {"web": ["api", "db"], "api": ["db"], "db": [], "mail": [], "gone": ["web"]}
    stages = stop_stages(["db", "api", "web", "mail", "db-run-1"], depends_on)
    assert stages == [["db-run-1"], ["mail", "web"], ["api"], ["db"]]


def test_services_of_a_cycle_stop_together() -> None:
    assert stop_stages("abc", {"a": "b", "b": "a", "c": "a"}) == [["c"], ["a", "b"]]


def test_newest_release_decides() -> None:
    old = release(9, depends_on_labels({"a": ["b"]}))
    new = release(10, depends_on_labels({"b": ["a"]}))
    assert recorded_depends_on([new, old]) == {"b": ["a"]}


@pytest.mark.parametrize("text", ["", "{", "[1]", "null"])
def test_damaged_record_does_not_prevent_a_removal(text: str) -> None:
    assert recorded_depends_on([release(1, dict.fromkeys(depends_on_labels({}), text))]) == {}
