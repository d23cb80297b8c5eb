"""Restricts who may connect to a service: access policies and port restrictions (pure).

The restrictions in the `hivewire.port.*` labels are stored in each `PortSpec`, so that a port and
its restriction are never apart.

`hivewire.allow` lists callers, which need not exist yet. A name stands for the service of that name
in the same stack, such as `shop_api` for `api`, or else for the service with exactly that name. A
guest is listed with the ID of its node, because any worker could create a guest with a free name.

A derived job (`hivewire.job-of`) is admitted wherever its parent is.

Standalone containers never match, because their names are not unique in the cluster. Neither do
aliases and hostnames.

Source: `docs/design/data-plane.md`.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import NetworkId, NodeId
from cluster.model.label_names import HTTPS_LABEL, STACK_LABEL
from cluster.model.labels import ALLOW_LABEL, EGRESS_LABEL, PORT_ADDRESSES_MAX, PORT_SOURCES_MAX
from cluster.model.network import ENCRYPT_INGRESS, Network
from cluster.model.service import PortSpec, PublishMode, Service, ServiceSpec, as_ranges, each_port
from cluster.model.stack.names import fitted_name
from cluster.model.syntax.label_values import read_restriction
from cluster.model.syntax.port_labels import ADDRESS, FROM, labels_by_port
from cluster.model.task import Task, is_standalone
from dataplane.access import Access, shortened
from dataplane.port_ranges import format_range, runs

LOOSENED_WARNING = "now allows connections that the previous spec denied"
"""The end of the warning for each result of `loosened`."""


@dataclass(frozen=True, slots=True)
class AccessPolicy:
    """The callers that a service admits, as sorted lowercase names."""

    services: tuple[str, ...] = ()
    """Full service names, including the service's own."""
    guests: tuple[str, ...] = ()
    """See `guest_caller`."""

    def admits(
        self, name: str, node: NodeId | None, *, is_standalone: bool, is_guest: bool
    ) -> bool:
        """Return whether a task may connect.

        Args:
            name: The name of the task's service, container or guest.
            node: The task's node.
            is_standalone: Whether the task belongs to no service.
            is_guest: Whether the task is a guest.
        """
        if is_standalone:
            return is_guest and guest_caller(name, node) in self.guests
        return name.lower() in self.services


def guest_caller(name: str, node: NodeId | None) -> str:
    """Return the item of `hivewire.allow` that admits a guest: `NAME@NODE_ID`, in lowercase."""
    return f"{name.lower()}@{node}"


def service_names(services: Iterable[Service]) -> dict[str, str]:
    """Return each service's `ServiceSpec.identity` by its name, both in lowercase."""
    return {service.spec.name.lower(): service.spec.identity.lower() for service in services}


def access_policy(spec: ServiceSpec, existing: Mapping[str, str]) -> AccessPolicy | None:
    """Return the callers that a service admits, or None if it admits all.

    Args:
        spec: The service's validated spec.
        existing: The result of `service_names` for all services in the cluster.
    """
    names = spec.settings.allowed_names
    if names is None:
        return None
    stack = spec.labels.get(STACK_LABEL, "").lower()
    services, guests = {spec.identity.lower()}, tuple(name for name in names if "@" in name)
    for name in set(names).difference(guests):
        sibling = fitted_name(f"{stack}_{name.replace('.', '-')}") if stack else name
        # Names of missing services are included, because their last tasks may still be stopping.
        services.add(sibling)
        if sibling not in existing:
            services.add(name)
    services.update([name for name, identity in existing.items() if identity in services])
    return AccessPolicy(tuple(sorted(services)), guests)


def may_call(caller: Task, service: Service, services: Iterable[Service]) -> bool:
    """Return whether a service's policy admits a task. They must also share a network.

    Args:
        caller: A replica, a standalone container or a guest.
        service: The destination.
        services: All services in the cluster.
    """
    policy = access_policy(service.spec, service_names(services))
    return policy is None or policy.admits(
        caller.service_name,
        caller.node,
        is_standalone=is_standalone(caller),
        is_guest=caller.guest is not None,
    )


def cleartext_warnings(spec: ServiceSpec, networks: Iterable[Network]) -> Iterator[str]:
    """Yield a warning for each unencrypted network through which a restriction can be bypassed.

    Without encryption, nodes recognize each other only by their source addresses.
    """
    attached = {it.target for it in spec.task.networks} if spec.is_restricted else set[NetworkId]()
    limits_clients = any(it.access.sources for it in spec.ports if it.mode is PublishMode.INGRESS)
    limits_clients |= spec.https is not None and bool(spec.https.sources or spec.https.client_ca)
    for network in networks:
        if network.spec.is_encrypted:
            continue
        text = f"network {network.spec.name} is not encrypted, so any node or host on the LAN can"
        if network.id in attached:
            yield (
                f"{text} forge packets that pass {ALLOW_LABEL} policies. Move its services to a "
                "new network with `--opt encrypted`. In a Compose file, give the network "
                f'`name: {network.spec.name}-encrypted` and `driver_opts: {{encrypted: ""}}`'
            )
        elif network.spec.ingress and limits_clients:
            yield (
                f"{text} forge packets that bypass the client restrictions of {spec.name}: "
                f"{ENCRYPT_INGRESS}"
            )


def with_access(ports: tuple[PortSpec, ...], labels: Mapping[str, str]) -> tuple[PortSpec, ...]:
    """Return the ports with the restrictions that the labels set.

    A label applies to its port numbers in all protocols. `ports` must have no ranges yet.

    Raises:
        InvalidArgumentError: If a label is malformed, is for a port that is not published, overlaps
            another one, or would admit no client.
    """
    try:
        addresses, sources = labels_by_port(labels, ADDRESS), labels_by_port(labels, FROM)
    except ValueError as error:
        raise InvalidArgumentError(str(error)) from None
    published = {port.published_port for port in ports} - {0}
    if number := min((addresses.keys() | sources.keys()) - published, default=0):
        ranges = runs(sorted(published), lambda it: (None, it), length_min=3)
        known = ", ".join(format_range(run[0], len(run)) for run in ranges) or "none"
        raise InvalidArgumentError(
            f"invalid label {addresses.get(number) or sources[number]}: the service does not "
            f"publish port {number}. Expected a published port that is not random ({known}); "
            "rename the label or remove it"
        )
    names = {n: (addresses.get(n, ""), sources.get(n, "")) for n in sorted({*addresses, *sources})}
    restrictions: dict[tuple[str, str], Access] = {}
    for number, pair in names.items():
        if pair not in restrictions:
            restrictions[pair] = _access(number, labels, *pair)
    return tuple(
        replace(port, access=restrictions[names[port.published_port]])
        if port.published_port in names
        else port
        for port in ports
    )


def _access(port: int, labels: Mapping[str, str], address_label: str, from_label: str) -> Access:
    def read(label: str, count_max: int) -> tuple[str, ...]:
        return read_restriction(label, labels[label], count_max) if label else ()

    access = Access(read(address_label, PORT_ADDRESSES_MAX), read(from_label, PORT_SOURCES_MAX))
    if not any(map(access.admits_family, (4, 6))):
        raise InvalidArgumentError(
            f"no client could reach port {port}: the labels {address_label} and {from_label} "
            "have no address family in common"
        )
    return access


def with_access_of(ports: Iterable[PortSpec], spec: ServiceSpec) -> tuple[PortSpec, ...]:
    """Return allocated ports with the restrictions that `spec` sets for them.

    A port that the spec no longer publishes keeps its last restriction.
    """
    declared = set(spec.ports)
    ports = tuple(ports)
    if declared.issuperset(ports):
        return ports
    current = {(it.protocol, it.published_port): it.access for it in each_port(spec.ports)}
    return tuple(
        part
        for port in ports
        for part in as_ranges(
            replace(one, access=current.get((one.protocol, one.published_port), one.access))
            for one in each_port([port])
        )
    )


def _loosened_ports(old: Sequence[PortSpec], new: Sequence[PortSpec]) -> Iterator[PortSpec]:
    if not any(it.access.is_restricted for it in old):
        return
    by_number = defaultdict[tuple[str, int], set[Access]](set)
    by_target = defaultdict[tuple[str, int], set[Access]](set)
    for port in each_port(old):
        by_number[port.protocol, port.published_port].add(port.access)
        by_target[port.protocol, port.target_port].add(port.access)
    for port in each_port(new):
        before = by_number.get((port.protocol, port.published_port))
        before = before or by_target.get((port.protocol, port.target_port))
        if before and not any(it.covers(port.access) for it in before):
            yield replace(port, published_port=port.published_port or port.target_port)


def loosened(old: ServiceSpec, new: ServiceSpec) -> list[str]:
    """Name the ports, hostnames and policies that allow more connections if `new` replaces `old`.

    A port is compared with the old one that has its number. If there is none, it is compared with
    the restricted ports that led to the same target port.
    """
    found = [f"port {port.text}" for port in as_ranges(_loosened_ports(old.ports, new.ports))]
    if old.https and new.https:
        was, will_be = Access(sources=old.https.sources), Access(sources=new.https.sources)
        if not was.covers(will_be):
            found.append(f"{new.https.names[0]} ({HTTPS_LABEL}.{FROM})")
        if old.https.client_ca and not new.https.client_ca:
            found.append(f"{new.https.names[0]} ({HTTPS_LABEL}.client-ca)")
    if _is_extended(old.settings.allowed_names, new.settings.allowed_names):
        found.append(f"the access policy ({ALLOW_LABEL})")
    if _is_extended(old.settings.egress, new.settings.egress):
        found.append(f"the egress policy ({EGRESS_LABEL})")
    return found


def _is_extended(old: tuple[str, ...] | None, new: tuple[str, ...] | None) -> bool:
    """Return whether an allowlist gains an entry. None allows everything."""
    return old is not None and (new is None or not set(new) <= set(old))


def describe_access(access: Access) -> str:
    """Return a phrase such as `at 10.0.0.5 from 192.0.2.0/24`, or "" for an open port."""
    parts = (("at", access.addresses), ("from", access.sources))
    return " ".join(f"{word} {','.join(shortened(cidrs))}" for word, cidrs in parts if cidrs)
