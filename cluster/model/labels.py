"""The service labels that hivewire interprets (pure)."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from cluster.model.errors import InvalidArgumentError
from cluster.model.link_local import LINK_LOCAL_LABEL
from cluster.model.units import parse_duration_ns

NODE_BOUND_LABEL = "hivewire.node-bound"
AT_MOST_ONE_LABEL = "hivewire.at-most-one"
BOOLEAN_LABELS = (LINK_LOCAL_LABEL, NODE_BOUND_LABEL, AT_MOST_ONE_LABEL)
REPLACEMENT_DELAY_LABEL = "hivewire.replacement-delay"
DRAIN_TIMEOUT_LABEL = "hivewire.drain-timeout"
STOP_DELAY_LABEL = "hivewire.stop-delay"
DURATION_LABELS = (REPLACEMENT_DELAY_LABEL, DRAIN_TIMEOUT_LABEL, STOP_DELAY_LABEL)
SERVICE_LABELS = (*BOOLEAN_LABELS, *DURATION_LABELS)
REPLACEMENT_DELAY_S_MAX = 24 * 3600.0
"""Upper limit of the replacement delay: a DOWN node's tasks are orphaned after a day anyway."""
DURATION_S_MAX = REPLACEMENT_DELAY_S_MAX
DRAIN_TIMEOUT_S = 300.0
VOLUMES_MISSING_LABEL = "hivewire.volumes-missing"
"""Node label that marks a manager restored without its volumes.

Tasks that are bound to the node's volumes do not start there until the node is activated.
"""


def check_container_labels(labels: Mapping[str, str]) -> None:
    """Reject hivewire's service labels among container labels, where they would have no effect.

    Raises:
        InvalidArgumentError: If `labels` contains one of `SERVICE_LABELS`.
    """
    for label in SERVICE_LABELS:
        if label in labels:
            raise InvalidArgumentError(
                f"invalid container label {label!r}: expected it on a service "
                "(`service create --label`, or `deploy.labels` in a stack file)"
            )


def check_duration_labels(labels: Mapping[str, str]) -> None:
    """Validate the service labels whose value is a duration.

    Raises:
        InvalidArgumentError: If a value is malformed or longer than 24 hours.
    """
    for label in DURATION_LABELS:
        _duration_s(labels, label, 0.0)


def replacement_delay_s(labels: Mapping[str, str], default_s: float = 0.0) -> float:
    """Return how many seconds to wait before replacing a service's tasks on a DOWN node.

    Args:
        labels: The service's labels.
        default_s: The result if the replacement-delay label is not set.

    Raises:
        InvalidArgumentError: If the label is not a valid duration.
    """
    return _duration_s(labels, REPLACEMENT_DELAY_LABEL, default_s)


def drain_timeout_s(labels: Mapping[str, str]) -> float:
    """Return how many seconds a service's tasks may keep running on a drained node."""
    return _duration_s(labels, DRAIN_TIMEOUT_LABEL, DRAIN_TIMEOUT_S)


def stop_delay_s(labels: Mapping[str, str]) -> float:
    """Return the seconds between a task's removal from load balancing and its stop signal."""
    return _duration_s(labels, STOP_DELAY_LABEL, 0.0)


def _duration_s(labels: Mapping[str, str], label: str, default_s: float) -> float:
    text = labels.get(label)
    if text is None:
        return default_s
    with suppress(ValueError):
        if (duration_s := parse_duration_ns(text) / 1e9) <= DURATION_S_MAX:
            return duration_s
    raise InvalidArgumentError(
        f"invalid label {label} {text!r}: expected a duration such as 90s, at most 24h"
    )
