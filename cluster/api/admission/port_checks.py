"""Checks that the cluster can serve a service's published ports as they are specified."""

from __future__ import annotations

from cluster.control.constraints import meets
from cluster.model.access import LOOSENED_WARNING, loosened
from cluster.model.errors import FailedPreconditionError
from cluster.model.https import settings as https
from cluster.model.label_names import HTTPS_LABEL
from cluster.model.node import SCTP_NEEDS, Node, node_name
from cluster.model.port_labels import FROM
from cluster.model.service import ServiceSpec, publishes_sctp
from cluster.state.guests import displaced_ports, occupied_ports
from cluster.state.snapshot import Snapshot
from dataplane.access import IPV4, IPV6, Access, of_family

_ENABLE_IPV6 = "run `hivewire swarm update --ipv6-clients`"


def check_reachable(spec: ServiceSpec, old: ServiceSpec | None, snapshot: Snapshot) -> None:
    """Reject ports and hostnames that no client could reach.

    Settings that the service has in its current spec `old` are accepted, so that a change of the
    cluster does not block scaling.

    Raises:
        FailedPreconditionError: If a port needs IPv6 or SCTP, and the cluster does not serve it.
    """
    known = {} if old is None else _restrictions(old)
    for subject, access in _restrictions(spec).items():
        if known.get(subject) == access or access.admits_family(IPV4):
            continue
        if subject.endswith("/sctp"):
            raise FailedPreconditionError(
                f"{subject} admits only IPv6 clients, but SCTP is served only over IPv4"
            )
        if not _serves_ipv6(snapshot):
            raise FailedPreconditionError(
                f"{subject} admits only IPv6 clients, which this cluster does not serve: "
                f"{_ENABLE_IPV6}"
            )
    is_new = publishes_sctp(spec) and not (old is not None and publishes_sctp(old))
    if is_new and not any(node.description.has_sctp for node in _eligible(spec, snapshot)):
        raise FailedPreconditionError(
            f"no node that the service can run on supports sctp ports: {SCTP_NEEDS}"
        )


def port_warnings(spec: ServiceSpec, old: ServiceSpec | None, snapshot: Snapshot) -> list[str]:
    """Warn about restrictions that replacing `old` loosens, and about ports served only in part."""
    warnings = [
        f"{subject} {LOOSENED_WARNING}" for subject in (() if old is None else loosened(old, spec))
    ]
    warnings += displaced_ports(snapshot, spec.ports)
    if spec.https is not None:
        warnings += (
            f"{in_use}, which receives that node's requests for this service's hostnames"
            for in_use in occupied_ports(snapshot, (https.PORT, https.REDIRECT_PORT))
        )
    if not _serves_ipv6(snapshot):
        warnings += (
            f"{subject} is not served at its IPv6 addresses: {_ENABLE_IPV6}"
            for subject, access in _restrictions(spec).items()
            if of_family(access.addresses, IPV6)
        )
    nodes = _eligible(spec, snapshot) if publishes_sctp(spec) else []
    if without := sorted(node_name(it) for it in nodes if not it.description.has_sctp):
        warnings.append(f"no tasks will be started on {', '.join(without)}: {SCTP_NEEDS}")
    return warnings


def _restrictions(spec: ServiceSpec) -> dict[str, Access]:
    found = {f"port {it.published_port}/{it.protocol}": it.access for it in spec.ports}
    if spec.https is not None:
        found[f"label {HTTPS_LABEL}.{FROM}"] = Access(sources=spec.https.sources)
    return found


def _serves_ipv6(snapshot: Snapshot) -> bool:
    return snapshot.cluster is not None and snapshot.cluster.spec.serves_ipv6


def _eligible(spec: ServiceSpec, snapshot: Snapshot) -> list[Node]:
    return [it for it in snapshot.nodes.values() if meets(it, spec.task.placement.constraints)]
