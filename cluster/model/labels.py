"""The service labels that hivewire interprets (pure)."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from cluster.model.duration import parse_duration_ns
from cluster.model.errors import Invalid
from cluster.model.link_local import LINK_LOCAL_LABEL

NODE_BOUND_LABEL = "hivewire.node-bound"
AT_MOST_ONE_LABEL = "hivewire.at-most-one"
BOOLEAN_LABELS = (LINK_LOCAL_LABEL, NODE_BOUND_LABEL, AT_MOST_ONE_LABEL)
REPLACEMENT_DELAY_LABEL = "hivewire.replacement-delay"
SERVICE_LABELS = (*BOOLEAN_LABELS, REPLACEMENT_DELAY_LABEL)
REPLACEMENT_DELAY_S_MAX = 24 * 3600.0
"""After a day, the tasks of a DOWN node are orphaned regardless of the delay."""


def check_container_labels(labels: Mapping[str, str]) -> None:
    """Reject these labels on a container, where they have no effect.

    Raises:
        Invalid: If one of them is present.
    """
    for label in SERVICE_LABELS:
        if label in labels:
            raise Invalid(
                f"invalid container label {label!r}: expected it on a service "
                "(`service create --label`, or `deploy.labels` in a stack file)"
            )


def replacement_delay_s(labels: Mapping[str, str], default_s: float = 0.0) -> float:
    """Return the replacement delay that a service's labels set, or else `default_s`.

    Raises:
        Invalid: If the label is not a duration of at most a day.
    """
    text = labels.get(REPLACEMENT_DELAY_LABEL)
    if text is None:
        return default_s
    with suppress(ValueError):
        if (delay_s := parse_duration_ns(text) / 1e9) <= REPLACEMENT_DELAY_S_MAX:
            return delay_s
    raise Invalid(
        f"invalid label {REPLACEMENT_DELAY_LABEL} {text!r}: "
        "expected a duration such as 90s, at most 24h"
    )
