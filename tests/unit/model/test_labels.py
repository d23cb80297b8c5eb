"""Validation and typed values follow from the declaration of a label."""

from __future__ import annotations

import msgspec
import pytest

from cluster.model.errors import InvalidArgumentError
from cluster.model.label_syntax import declared_labels
from cluster.model.labels import (
    NETWORK_LABELS,
    NODE_LABELS,
    SERVICE_LABELS,
    ServiceSettings,
    TrafficSettings,
    read_settings,
    reject_service_labels,
)

SETTINGS = [
    label.name
    for settings in (ServiceSettings, TrafficSettings)
    for label in declared_labels(settings).values()
]


def test_each_label_is_declared_once() -> None:
    names = [label.name for label in (*SERVICE_LABELS, *NETWORK_LABELS, *NODE_LABELS)]
    assert len(names) == len(set(names))


@pytest.mark.parametrize("label", SETTINGS)
def test_malformed_value_is_rejected_with_the_name_of_the_label(label: str) -> None:
    with pytest.raises(InvalidArgumentError, match=f"invalid label {label} '!': expected ."):
        read_settings({label: "!"})


@pytest.mark.parametrize("label", SETTINGS)
def test_setting_is_rejected_on_a_container(label: str) -> None:
    with pytest.raises(InvalidArgumentError, match="expected it on a service"):
        reject_service_labels("container", {label: "true"})


def test_empty_and_false_values_stay_distinct_from_missing_labels_when_stored() -> None:
    labels = {"allow": "", "at-most-one": "false", "replacement-delay": "0s"}
    settings = read_settings({f"hivewire.{name}": text for name, text in labels.items()})
    stored = msgspec.msgpack.decode(msgspec.msgpack.encode(settings), type=ServiceSettings)
    assert stored == ServiceSettings(allowed_names=(), at_most_one=False, replacement_delay_s=0)
