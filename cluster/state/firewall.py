"""Compares published ports with the nodes' reports on their firewalls (pure).

A node reports all denied ports as faults of the kind `PORTS_DENIED`, so that a deployment knows
them before it publishes one. The subject `ufw:4:tcp:nobody:1-21.23-65535` has the fields of a
`DeniedPorts`. Workers are untrusted, and a part of it ends up in a command.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import batched

from cluster.model.faults import FAULTS_PER_KIND_MAX, Fault, FaultKind, quoted_name
from cluster.model.https.settings import PORT, REDIRECT_PORT
from cluster.model.service import PortSpec, Service, ServiceSpec
from dataplane.access import IPV4, Access, networks
from dataplane.firewall import Admitted, DeniedPorts

_RANGES_PER_FAULT = 12
"""Leaves about 90 characters of a subject for the firewall's name."""
_NAMES_SHOWN_MAX = 5
_CACHED_SUBJECTS_MAX = 1024
_SUBJECT = re.compile(
    r"(ufw|firewalld|ip6?tables-(?:nft|legacy)|nft/(?:ip6?|inet)(?:/[A-Za-z_][\w.-]*){2})"
    r":([46]):(tcp|udp):(nobody|trusted|listed):(\d{1,5}-\d{1,5}(?:\.\d{1,5}-\d{1,5})*)",
    re.ASCII,
)

type Reports = Mapping[str, Iterable[Fault]]
"""The faults of nodes, by their names."""


@dataclass(frozen=True, slots=True)
class Denial:
    """A port that the firewalls of some nodes deny, and that one command opens on each."""

    port: str
    """Such as `8080/tcp`."""
    clients: str
    """`clients`, or `IPv6 clients` if IPv4 is allowed."""
    nodes: str
    command: str


def denial_faults(found: Iterable[DeniedPorts]) -> list[Fault]:
    """Return the faults with which a node reports its denied ports, as far as they fit."""
    faults: list[Fault] = []
    for it in found:
        for some in batched(it.ranges, _RANGES_PER_FAULT, strict=False):
            ranges = ".".join(f"{a}-{b}" for a, b in some)
            subject = f"{it.firewall}:{it.version}:{it.protocol}:{it.admitted}:{ranges}"
            faults.append(Fault(FaultKind.PORTS_DENIED, subject))
    return faults[:FAULTS_PER_KIND_MAX]


@lru_cache(maxsize=_CACHED_SUBJECTS_MAX)
def read_denied_untrusted(subject: str) -> DeniedPorts | None:
    """Parse the subject of one of the `denial_faults`. Return None if it is malformed."""
    if (found := _SUBJECT.fullmatch(subject)) is None:
        return None
    firewall, version, protocol, admitted, spans = found.groups()
    ranges = tuple((int(a), int(b)) for a, b in (it.split("-") for it in spans.split(".")))
    return DeniedPorts(firewall, int(version), protocol, Admitted(admitted), ranges)


def has_denials(faults: Iterable[Fault]) -> bool:
    """Return whether a node reports any denied port."""
    return any(it.kind is FaultKind.PORTS_DENIED for it in faults)


def https_ports(spec: ServiceSpec) -> list[PortSpec]:
    """Return the ports at which clients reach a service's hostnames."""
    if spec.https is None:
        return []
    access = Access(sources=spec.https.sources)
    return [PortSpec("tcp", 0, number, access=access) for number in (PORT, REDIRECT_PORT)]


def closed(port: PortSpec, reports: Reports) -> Iterator[Denial]:
    """Yield the denials of a port that follows the firewall, unless they look intended.

    They do if a rule allows certain clients of this port. They also do if the spec restricts the
    port, and the firewall trusts some clients.
    """
    unintended = (
        {Admitted.NOBODY} if port.access.is_restricted else {Admitted.NOBODY, Admitted.TRUSTED}
    )
    nodes: dict[tuple[str, str], list[str]] = {}
    for name, faults in reports.items():
        denied = _denying(port, faults)
        if any(it.admitted is Admitted.LISTED for it in denied):
            continue
        denied = [it for it in denied if it.admitted in unintended]
        if denied:
            nodes.setdefault(_wording(port, denied[0]), []).append(name)
    return _denials(port, nodes)


def bypassed(port: PortSpec, reports: Reports) -> Iterator[Denial]:
    """Yield the denials that have no effect on a port that was deployed before 0.7.0.

    A port whose spec lists its clients has none. Only IPv4 counts, because the proxy serves most
    IPv6 clients, and has always followed the firewall.
    """
    nodes: dict[tuple[str, str], list[str]] = {}
    for name, faults in reports.items():
        denied = _denying(port, faults)
        if denied and denied[0].version == IPV4 and not port.access.sources:
            nodes.setdefault(_wording(port, denied[0]), []).append(name)
    return _denials(port, nodes)


def _denying(port: PortSpec, faults: Iterable[Fault]) -> list[DeniedPorts]:
    """Return a node's reports that concern clients of the port, IPv4 first."""
    addresses = networks(port.access.addresses)
    if addresses and all(it.is_loopback for it in addresses):
        return []
    subjects = (it.subject for it in faults if it.kind is FaultKind.PORTS_DENIED)
    parsed = map(read_denied_untrusted, subjects)
    numbers = (port.protocol, port.published_port, port.count)
    found = (it for it in parsed if it and it.contains(*numbers))
    served = (it for it in found if port.access.admits_family(it.version))
    return sorted(served, key=lambda it: it.version)


def _wording(port: PortSpec, denied: DeniedPorts) -> tuple[str, str]:
    clients = "clients" if denied.version == IPV4 else "IPv6 clients"
    return clients, denied.opening_command(port.published_port, port.count)


def _denials(port: PortSpec, nodes: Mapping[tuple[str, str], list[str]]) -> Iterator[Denial]:
    for (clients, command), names in nodes.items():
        shown = ", ".join(map(quoted_name, sorted(names)[:_NAMES_SHOWN_MAX]))
        if len(names) > _NAMES_SHOWN_MAX:
            shown += f" and {len(names) - _NAMES_SHOWN_MAX} more nodes"
        yield Denial(port.text, clients, shown, command)


def follows_firewall(
    current: Service | None, spec: ServiceSpec, *, may_deploy: bool = True
) -> bool:
    """Return whether a service's ports follow the firewall once it has `spec`, from level 4 on.

    A service from an earlier release does so from its next deployment. Scaling it and rolling it
    back are no deployments, because nobody expects them to close a port.

    Args:
        current: The stored service, or None for a new one.
        spec: The requested spec.
        may_deploy: Whether the request counts as a deployment if it leaves the spec unchanged.
    """
    if current is None or current.follows_firewall or not current.spec.ports:
        return True
    old = current.spec
    is_scaled = replace(spec, replicas=old.replicas, docker=old.docker) == old
    is_same = spec.replicas == old.replicas and is_scaled
    if is_same:
        return may_deploy
    return not (is_scaled or spec == current.previous_spec)
