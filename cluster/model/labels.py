"""Names of the boolean service labels that hivewire interprets (pure)."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.model.errors import Invalid
from cluster.model.link_local import LINK_LOCAL_LABEL

NODE_BOUND_LABEL = "hivewire.node-bound"
AT_MOST_ONE_LABEL = "hivewire.at-most-one"
BOOLEAN_LABELS = (LINK_LOCAL_LABEL, NODE_BOUND_LABEL, AT_MOST_ONE_LABEL)


def check_container_labels(labels: Mapping[str, str]) -> None:
    """Reject these labels on a container, where they have no effect.

    Raises:
        Invalid: If one of them is present.
    """
    for label in BOOLEAN_LABELS:
        if label in labels:
            raise Invalid(
                f"invalid container label {label!r}: expected it on a service "
                "(`service create --label`, or `deploy.labels` in a stack file)"
            )
