"""Warns about Traefik labels that cause lost requests during updates and drains (pure)."""

from __future__ import annotations

from cluster.model.labels import STOP_DELAY_LABEL, stop_delay_s
from cluster.model.service import EndpointMode, ServiceSpec

_TRUE = ("1", "t", "true")
"""The values that Go's `strconv.ParseBool` parses as true, in lowercase."""
_VIP_LABELS = ("traefik.swarm.lbswarm", "traefik.docker.lbswarm")
"""Labels that make Traefik use the service's VIP: the current name, and the name in Traefik 2."""


def traefik_warnings(spec: ServiceSpec) -> list[str]:
    """Return a warning if Traefik would keep sending requests to tasks that have stopped."""
    enabled = {key.lower() for key, value in spec.labels.items() if value.lower() in _TRUE}
    has_vip = spec.endpoint_mode is EndpointMode.VIP
    uses_vip = has_vip and not enabled.isdisjoint(_VIP_LABELS)
    if "traefik.enable" not in enabled or uses_vip or stop_delay_s(spec.labels):
        return []
    first_choice = f"{_VIP_LABELS[0]}=true, or " if has_vip else ""
    warning = (
        "Traefik refreshes task addresses only every 15 s, so updates and drains lose requests. "
        f"Set the service label {first_choice}{STOP_DELAY_LABEL}=20s"
    )
    return [warning]
