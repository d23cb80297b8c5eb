"""Validates network and service specs before the API proposes a change (pure).

`state.apply` repeats the checks that two concurrent requests could violate. This module has the
rules that need address arithmetic, and the more detailed error messages.
"""

from ipaddress import IPv4Address, IPv4Network

from cluster.control.constraints import validate_trust_constraints
from cluster.control.ipam.addresses import capacity, is_in_proxy_subnet, parse_subnet
from cluster.control.ipam.ipv6 import validate_dual_stack
from cluster.model.errors import ConflictError, FailedPreconditionError, InvalidArgumentError
from cluster.model.ids import ServiceId
from cluster.model.labels import (
    ATTACH_CONSTRAINT_LABEL,
    NETWORK_LABELS,
    reject_service_labels,
    reject_unknown_labels,
)
from cluster.model.network import NetworkSpec, SubnetSpec
from cluster.model.service import PortSpec, PublishMode, ServiceSpec, each_port, port_keys
from cluster.state.guests import standalone_port_error
from cluster.state.ports import clashing_port, cluster_port_error, task_port_error
from cluster.state.snapshot import Snapshot
from dataplane.addressing import PROXY_SUBNET

PREFIX_LENGTH_MAX = 29
"""Prefix length of the smallest allowed subnet, which fits a gateway, a VIP and a few tasks.

Docker Swarm has the same limit.
"""
SUBNETS_MAX = 16
"""Limit on the subnets of one network. Each task has a route to every one of them."""
AUX_ADDRESSES_MAX = 256
"""Limit on the auxiliary addresses of one subnet. An IP range can exclude more."""
UNUSABLE = tuple(
    IPv4Network(text) for text in ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3")
)
"""The "this network", loopback, link-local, multicast and reserved ranges (RFC 6890)."""


def validate_network(spec: NetworkSpec, snapshot: Snapshot) -> None:
    """Validate a new network's labels, subnets, IP ranges and reserved addresses.

    Raises:
        InvalidArgumentError: If one of them is malformed or unusable.
        ConflictError: If a subnet overlaps another network or contains a node's address.
    """
    reject_service_labels("network", spec.labels)
    reject_unknown_labels(spec.labels, NETWORK_LABELS)
    validate_trust_constraints("attach", spec.attach_constraints)
    if spec.attach_constraints and not spec.attachable:
        raise InvalidArgumentError(
            f"label {ATTACH_CONSTRAINT_LABEL} applies only to attachable networks: add "
            "--attachable, or remove the label"
        )
    if len(spec.subnets) > SUBNETS_MAX:
        raise InvalidArgumentError(f"network {spec.name} has more than {SUBNETS_MAX} subnets")
    earlier: list[IPv4Network] = []
    for config in spec.subnets:
        subnet = _subnet(config.subnet)
        if other := next(filter(subnet.overlaps, earlier), None):
            raise InvalidArgumentError(f"subnet {subnet} overlaps subnet {other}")
        earlier.append(subnet)
        _check_range(config, subnet)
        _check_reserved_addresses(config, subnet)
        _check_reserved(config, subnet, snapshot)
        _check_overlap(subnet, snapshot)
    validate_dual_stack(spec, snapshot)


def check_ports(spec: ServiceSpec, snapshot: Snapshot, service_id: ServiceId) -> None:
    """Check that the ports which a service spec publishes are available.

    Args:
        spec: The new spec of the service.
        snapshot: The cluster state.
        service_id: The service being created or updated, whose current ports are not conflicts.

    Raises:
        InvalidArgumentError: If the spec publishes a port twice.
        FailedPreconditionError: If another service or the cluster itself uses one of the ports.
    """
    seen: set[tuple[str, int]] = set()
    for port in each_port(spec.ports):
        key = (port.protocol, port.published_port)
        if port.published_port and key in seen:
            raise InvalidArgumentError(
                f"published port {port.published_port}/{port.protocol} is specified more than once"
            )
        seen.add(key)
    if error := cluster_port_error(snapshot, spec.ports):
        raise FailedPreconditionError(error)
    if error := standalone_port_error(snapshot, spec.ports):
        raise FailedPreconditionError(error)
    clash = clashing_port(snapshot, service_id, spec.ports)
    if clash is not None:
        port, holder = clash
        raise FailedPreconditionError(
            f"port '{port.published_port}' is already in use by service "
            f"'{holder.spec.name}' ({holder.id}) as {_as_what(port, holder.spec.ports)} port"
        )
    if error := task_port_error(snapshot, service_id, spec.ports):
        raise FailedPreconditionError(error)


def _as_what(port: PortSpec, held: tuple[PortSpec, ...]) -> str:
    hosts = port_keys(p for p in held if p.mode is PublishMode.HOST)
    is_host = (port.protocol, port.published_port) in hosts
    return "a host-published" if is_host else "an ingress"


def _subnet(text: str) -> IPv4Network:
    """Parse and validate a user-specified subnet.

    Raises:
        InvalidArgumentError: If it is malformed, too small or in a reserved range.
    """
    try:
        subnet = IPv4Network(text, strict=False)
    except ValueError:
        raise InvalidArgumentError(
            f"invalid subnet '{text}': expected CIDR notation, such as 10.1.0.0/24"
        ) from None
    if "/" not in text or subnet.prefixlen > PREFIX_LENGTH_MAX:
        raise InvalidArgumentError(
            f"subnet {text} is too small: use /{PREFIX_LENGTH_MAX} or larger"
        )
    if text.partition("/")[0] != str(subnet.network_address):
        raise InvalidArgumentError(f"subnet {text} has host bits set: did you mean {subnet}?")
    for unusable in UNUSABLE:
        if subnet.overlaps(unusable):
            raise InvalidArgumentError(
                f"subnet {text} overlaps the reserved range {unusable}: choose a different subnet"
            )
    return subnet


def _check_reserved(config: SubnetSpec, subnet: IPv4Network, snapshot: Snapshot) -> None:
    pool = None if snapshot.cluster is None else IPv4Network(snapshot.cluster.gateway_pool)
    if pool is not None and subnet.overlaps(pool):
        raise InvalidArgumentError(
            f"subnet {subnet} overlaps {pool}, which hivewire reserves for node gateway "
            "addresses: choose a different subnet"
        )
    if is_in_proxy_subnet(config):
        raise InvalidArgumentError(
            f"subnet {config.ip_range or subnet} is inside {PROXY_SUBNET}, which hivewire reserves "
            "for its HTTPS proxy: choose a different subnet"
        )


def _check_range(config: SubnetSpec, subnet: IPv4Network) -> None:
    if not config.ip_range:
        return
    try:
        within = IPv4Network(config.ip_range)
    except ValueError:
        raise InvalidArgumentError(
            f"invalid IP range '{config.ip_range}': expected CIDR notation without host bits"
        ) from None
    if not within.subnet_of(subnet):
        raise InvalidArgumentError(f"IP range {config.ip_range} is not inside subnet {subnet}")


def _check_reserved_addresses(config: SubnetSpec, subnet: IPv4Network) -> None:
    """Check the gateway and the auxiliary addresses, and that they leave room for tasks."""
    if len(config.aux_addresses) > AUX_ADDRESSES_MAX:
        raise InvalidArgumentError(
            f"subnet {subnet} has more than {AUX_ADDRESSES_MAX} auxiliary addresses: exclude them "
            "with an IP range instead"
        )
    gateway = config.with_gateway().gateway
    _check_host("gateway", gateway, subnet)
    for address in config.aux_addresses.values():
        _check_host("auxiliary address", address, subnet)
        if address == gateway:
            raise InvalidArgumentError(
                f"invalid auxiliary address '{address}': it is the gateway of subnet {subnet}"
            )
    if not capacity(config):
        what = f"IP range {config.ip_range}" if config.ip_range else f"subnet {subnet}"
        raise InvalidArgumentError(f"{what} leaves no address for tasks: choose a larger range")


def _check_host(what: str, text: str, subnet: IPv4Network) -> None:
    try:
        address = IPv4Address(text)
    except ValueError:
        raise InvalidArgumentError(f"invalid {what} '{text}': expected an IPv4 address") from None
    if not subnet.network_address < address < subnet.broadcast_address:
        raise InvalidArgumentError(
            f"invalid {what} '{text}': expected a host address in subnet {subnet}"
        )


def _check_overlap(subnet: IPv4Network, snapshot: Snapshot) -> None:
    for network in snapshot.networks.values():
        for other in network.subnets or network.spec.subnets:
            if subnet.overlaps(IPv4Network(other.subnet)):
                raise ConflictError(
                    f"subnet {subnet} overlaps network {network.spec.name} ({other.subnet})"
                )
    for node in snapshot.nodes.values():
        for text in {node.address, node.data_address}:
            address = parse_subnet(text)
            if address is not None and subnet.overlaps(address):
                name = node.description.hostname
                raise ConflictError(f"subnet {subnet} contains the address of node {name} ({text})")
