"""The service label that lets tasks connect to link-local addresses (pure).

169.254.0.0/16 is blocked by default, because cloud metadata services in that range expose the
host's credentials and its user data, which may contain a join token.
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.model.errors import InvalidArgumentError

LINK_LOCAL_LABEL = "hivewire.allow-link-local"


def allows_link_local(labels: Mapping[str, str]) -> bool:
    """Return whether a service with these labels may connect to link-local addresses."""
    return labels.get(LINK_LOCAL_LABEL) == "true"


def check_link_local_label(labels: Mapping[str, str]) -> None:
    """Validate a service's `hivewire.allow-link-local` label, if it is set.

    Raises:
        InvalidArgumentError: If the value is neither `true` nor `false`.
    """
    value = labels.get(LINK_LOCAL_LABEL, "false")
    if value not in ("true", "false"):
        raise InvalidArgumentError(
            f"invalid label {LINK_LOCAL_LABEL} {value!r}: expected true or false"
        )
