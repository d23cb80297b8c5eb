"""Checks that the cluster can serve a service's published ports as they are specified."""

from collections.abc import Iterable

from cluster.control.constraints import meets
from cluster.model.access import LOOSENED_WARNING, loosened
from cluster.model.errors import FailedPreconditionError
from cluster.model.faults import Fault
from cluster.model.https import settings as https
from cluster.model.label_names import HTTPS_LABEL, STACK_LABEL
from cluster.model.node import SCTP_NEEDS, Node, node_name
from cluster.model.service import (
    PortSpec,
    PublishMode,
    ServiceSpec,
    each_port,
    publishes_sctp,
)
from cluster.model.standalone import PortRequest
from cluster.model.syntax.port_labels import ADDRESS, FROM, labels_by_port
from cluster.model.task import Task
from cluster.state import firewall
from cluster.state.firewall import Reports
from cluster.state.guests import displaced_ports, guest_ports, occupied_ports
from cluster.state.snapshot import Snapshot
from dataplane.access import IPV4, IPV6, Access, of_family, shortened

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


def check_addresses_are_kept(current: ServiceSpec, new: ServiceSpec) -> None:
    """Check that an update leaves a stack's ports bound to their addresses.

    `docker stack deploy` drops the address of `127.0.0.1:5432:5432`, and the request does not show
    that. Call this only for a request that may come from that command.

    Raises:
        FailedPreconditionError: If a port that had addresses is published without any.
    """
    if STACK_LABEL not in current.labels:
        return
    unbound = {it.published_port for it in each_port(new.ports) if not it.access.addresses}
    for port in each_port(current.ports):
        if port.access.addresses and port.published_port in unbound:
            label = labels_by_port(current.labels, ADDRESS)[port.published_port]
            addresses = ",".join(shortened(port.access.addresses))
            raise FailedPreconditionError(
                f"port {port.published_port} of {current.name} is bound to {addresses}, but the "
                "request has no address, as `docker stack deploy` sends none. Use `hivewire stack "
                f"deploy`, or set the service label (deploy.labels) {label}={addresses}. To serve "
                "the port at all addresses, set it to 0.0.0.0/0,::/0"
            )


def port_warnings(spec: ServiceSpec, old: ServiceSpec | None, snapshot: Snapshot) -> list[str]:
    """Warn about restrictions that replacing `old` loosens, and about ports served only in part."""
    warnings = [
        f"{subject} {LOOSENED_WARNING}" for subject in (() if old is None else loosened(old, spec))
    ]
    warnings += displaced_ports(snapshot, spec.ports)
    warnings += _firewall_warnings(spec, snapshot)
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


def container_port_warnings(
    requests: Iterable[PortRequest], hostname: str, faults: tuple[Fault, ...]
) -> list[str]:
    """Warn about the ports of a new container that its node's firewall closes."""
    numbered = (it for it in requests if it.first == it.last)
    ports = (
        PortSpec(port.protocol, port.target_port, port.first, access=Access(port.addresses))
        for port in numbered
    )
    return _closed_port_warnings(ports, {hostname: faults})


def guest_port_warnings(
    guest: Task, snapshot: Snapshot, hostname: str, faults: tuple[Fault, ...]
) -> list[str]:
    """Warn about a guest's ports that firewalls close, given its own node's name and faults."""
    if not guest.follows_firewall:
        return []
    own = {hostname: faults}
    others = (it for it in snapshot.nodes.values() if it.id != guest.node)
    everywhere = {node_name(it): it.description.faults for it in others} | own
    warnings: list[str] = []
    for port in guest_ports(guest):
        reports = everywhere if port.mode is PublishMode.INGRESS else own
        warnings += _closed_port_warnings([port], reports)
    return warnings


def _closed_port_warnings(ports: Iterable[PortSpec], reports: Reports) -> list[str]:
    """Name the command that opens each of the ports that the nodes' firewalls close."""
    return [
        f"the firewall of {denial.nodes} denies the {denial.clients} of port {denial.port}. To "
        f"open it, run `{denial.command}` there"
        for port in ports
        for denial in firewall.closed(port, reports)
    ]


def _firewall_warnings(spec: ServiceSpec, snapshot: Snapshot) -> list[str]:
    current = next((it for it in snapshot.services.values() if it.spec.name == spec.name), None)
    ports = firewall.https_ports(spec)
    if firewall.follows_firewall(current, spec):
        ports += spec.ports
    if not ports:
        return []
    warnings: list[str] = []
    for mode, nodes in (
        (PublishMode.INGRESS, snapshot.nodes.values()),
        (PublishMode.HOST, _eligible(spec, snapshot)),
    ):
        reports = {node_name(it): it.description.faults for it in nodes}
        in_mode = (it for it in ports if it.mode is mode)
        warnings += _closed_port_warnings(in_mode, reports)
    return warnings


def _restrictions(spec: ServiceSpec) -> dict[str, Access]:
    found = {f"port {it.text}": it.access for it in spec.ports}
    if spec.https is not None:
        found[f"label {HTTPS_LABEL}.{FROM}"] = Access(sources=spec.https.sources)
    return found


def _serves_ipv6(snapshot: Snapshot) -> bool:
    return snapshot.cluster is not None and snapshot.cluster.spec.serves_ipv6


def _eligible(spec: ServiceSpec, snapshot: Snapshot) -> list[Node]:
    return [it for it in snapshot.nodes.values() if meets(it, spec.task.placement.constraints)]
