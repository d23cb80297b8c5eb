"""Warns about ways around a service's access policy (pure)."""

from __future__ import annotations

from cluster.model.access import anti_spoofing
from cluster.model.labels import ALLOW_LABEL, ANTI_SPOOFING_LABEL
from cluster.model.service import ServiceSpec
from cluster.state.snapshot import Snapshot

_CAN_CHANGE_RULES = frozenset({"CAP_NET_ADMIN", "ALL"})


def access_warnings(spec: ServiceSpec, snapshot: Snapshot) -> list[str]:
    """Return a warning for each way in which a new spec weakens its own or another policy."""
    found: list[str] = []
    is_restricted, is_exempt = ALLOW_LABEL in spec.labels, _is_exempt(spec)
    if is_restricted and (spec.ports or spec.https):
        found.append(f"{ALLOW_LABEL} does not restrict published ports or HTTPS hostnames")
    if is_restricted and not _CAN_CHANGE_RULES.isdisjoint(spec.task.options.capabilities_added):
        found.append(f"tasks with NET_ADMIN can remove the rules of their own {ALLOW_LABEL} label")
    if not is_restricted and not is_exempt:
        return found
    networks = {attachment.target for attachment in spec.task.networks}
    for other in (service.spec for service in snapshot.services.values()):
        if other.name == spec.name or networks.isdisjoint(a.target for a in other.task.networks):
            continue
        found += (
            f"{router.name} has {ANTI_SPOOFING_LABEL}=false, so it can impersonate the callers "
            f"that {restricted.name} allows"
            for router, restricted in ((spec, other), (other, spec))
            if _is_exempt(router) and ALLOW_LABEL in restricted.labels
        )
    return found


def _is_exempt(spec: ServiceSpec) -> bool:
    return anti_spoofing(spec.labels) is False
