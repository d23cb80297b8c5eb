"""The service label that selects how connections are distributed among replicas (pure)."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

from cluster.model.errors import InvalidArgumentError
from cluster.model.labels import BALANCE_LABEL
from cluster.model.service import EndpointMode, PublishMode, ServiceSpec


class Balance(StrEnum):
    """The choice of replica for a connection to a VIP, a published port or an HTTPS hostname."""

    ROUND_ROBIN = "round-robin"
    CLIENT_IP = "client-ip"
    """The same replica for all connections from one address (see `dataplane.affinity`)."""
    LOCAL = "local"
    """Round robin among the serving replicas of the balancing node, or all if it has none."""


def balance_of(labels: Mapping[str, str]) -> Balance:
    """Return the value of a service's `hivewire.balance` label, or the default.

    Raises:
        InvalidArgumentError: If the value is unknown.
    """
    value = labels.get(BALANCE_LABEL, Balance.ROUND_ROBIN)
    try:
        return Balance(value)
    except ValueError:
        raise InvalidArgumentError(
            f"invalid label {BALANCE_LABEL} {value!r}: expected round-robin, client-ip or local"
        ) from None


def check_balance_label(spec: ServiceSpec, *, has_overlay: bool) -> None:
    """Validate a service's `hivewire.balance` label.

    Args:
        spec: The service's spec.
        has_overlay: Whether the service is attached to an overlay network.

    Raises:
        InvalidArgumentError: If the value is unknown, or would have no effect.
    """
    has_vip = spec.endpoint_mode is EndpointMode.VIP and has_overlay
    has_port = any(port.mode is PublishMode.INGRESS for port in spec.ports)
    if balance_of(spec.labels) is not Balance.ROUND_ROBIN and not (
        has_vip or has_port or spec.https
    ):
        raise InvalidArgumentError(
            f"label {BALANCE_LABEL} needs a load balancer: give the service a VIP, a port in "
            "ingress mode or an HTTPS hostname, or remove the label"
        )
