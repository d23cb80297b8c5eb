"""Rejects a service that needs more addresses, names or ports than the cluster has (pure).

Invariant: only a change that needs more is rejected, so a service above a limit can still be
updated and scaled down.
"""

from collections import Counter
from collections.abc import Iterable

from cluster.control.constraints import meets
from cluster.control.ipam.addresses import capacity
from cluster.control.ipam.allocator import DYNAMIC_PORTS
from cluster.endpoint_records.records import ALIASES_MAX
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import NetworkId, ServiceId
from cluster.model.network import Network, SubnetSpec
from cluster.model.node import Availability, can_start_tasks
from cluster.model.service import (
    EndpointMode,
    PortSpec,
    PublishMode,
    ServiceMode,
    ServiceSpec,
    as_ranges,
)
from cluster.state.snapshot import Snapshot

PORT_ENTRIES_MAX = 5000
"""Maximum number of a service's published ports, apart from ranges. They fit one Raft entry."""
RANGE_BACKENDS_MAX = 131_072
"""Limit on the ports in a service's ingress ranges times its tasks. Each node plans every pair."""
_PREFIX_LENGTH_MIN = 8


def check_capacity(spec: ServiceSpec, service_id: ServiceId, snapshot: Snapshot) -> None:
    """Raise InvalidArgumentError if a new or changed service needs more than is available."""
    service = snapshot.services.get(service_id)
    current = None if service is None else service.spec
    _check_ports(spec, current, snapshot)
    known = {it.target: it.aliases for it in current.task.networks} if current else {}
    for attachment in spec.task.networks:
        has_new_alias = not set(attachment.aliases).issubset(known.get(attachment.target, ()))
        if has_new_alias and len(attachment.aliases) > ALIASES_MAX:
            raise InvalidArgumentError(f"too many network aliases: expected at most {ALIASES_MAX}")
        network = snapshot.networks.get(attachment.target)
        held = 0 if current is None else _addresses(current, attachment.target, snapshot)
        if network is not None and _addresses(spec, network.id, snapshot) > held:
            _check_addresses(spec, service_id, network, snapshot)


def _check_ports(spec: ServiceSpec, current: ServiceSpec | None, snapshot: Snapshot) -> None:
    ports, before = as_ranges(spec.ports), as_ranges(current.ports if current else ())
    if _entries(ports) > max(PORT_ENTRIES_MAX, _entries(before)):
        raise InvalidArgumentError(
            f"too many published ports: {_entries(ports)}, but the limit is {PORT_ENTRIES_MAX}. A "
            "range counts as one port if it has the same numbers inside the container, as in "
            "49152-65535:49152-65535/udp"
        )
    if in_ranges := _in_ingress_ranges(ports):
        tasks = _tasks(spec, snapshot)
        held = _in_ingress_ranges(before) * _tasks(current, snapshot) if current else 0
        if in_ranges * tasks > max(RANGE_BACKENDS_MAX, held):
            raise InvalidArgumentError(
                f"too many replicas for a range of {in_ranges} ports in ingress mode: {tasks} "
                f"replicas times the ports exceed the limit of {RANGE_BACKENDS_MAX}. Publish the "
                "range with mode=host"
            )
    if _unnumbered(ports) > max(len(DYNAMIC_PORTS), _unnumbered(before)):
        raise InvalidArgumentError(
            f"too many ports without a published number: only {len(DYNAMIC_PORTS)} can be "
            "assigned. Give a range its published ports, as in 49152-65535:49152-65535/udp"
        )


def _check_addresses(
    spec: ServiceSpec, service_id: ServiceId, network: Network, snapshot: Snapshot
) -> None:
    subnets = network.subnets or network.spec.subnets
    if not subnets and snapshot.cluster is not None:  # not allocated yet
        subnets = (SubnetSpec(f"10.0.0.0/{snapshot.cluster.subnet_size}"),)
    available = sum(map(capacity, subnets))
    needed = _addresses(spec, network.id, snapshot)
    others = (it.spec for it in snapshot.services.values() if it.id != service_id)
    taken = sum(_addresses(it, network.id, snapshot) for it in others)
    if needed + taken > available:
        length = max(_PREFIX_LENGTH_MIN, 32 - (2 * (needed + taken)).bit_length())
        raise InvalidArgumentError(
            f"too many replicas for network {network.spec.name}: service {spec.name} needs "
            f"{needed} addresses, but the network has {available}, of which other services need "
            f"{taken}. Use fewer replicas, or a new network with a subnet of /{length} "
            "(`--subnet`, or `ipam` in a Compose file)"
        )


def _addresses(spec: ServiceSpec, network: NetworkId, snapshot: Snapshot) -> int:
    """Return the addresses that a service needs. Jobs return theirs, so they can wait for them."""
    if spec.mode.is_job or all(it.target != network for it in spec.task.networks):
        return 0
    return _tasks(spec, snapshot) + (spec.endpoint_mode is EndpointMode.VIP)


def _entries(ports: Iterable[PortSpec]) -> int:
    # The kernel cannot shift a range, so it needs a rule for each port that changes its number.
    return sum(1 if it.published_port == it.target_port else it.count for it in ports)


def _in_ingress_ranges(ports: Iterable[PortSpec]) -> int:
    return sum(it.count for it in ports if it.count > 1 and it.mode is PublishMode.INGRESS)


def _unnumbered(ports: Iterable[PortSpec]) -> int:
    meshed = (it for it in ports if it.mode is PublishMode.INGRESS)
    return max(Counter(it.protocol for it in meshed if not it.published_port).values(), default=0)


def _tasks(spec: ServiceSpec, snapshot: Snapshot) -> int:
    """Return how many of a service's tasks can run at once on today's nodes."""
    placement = spec.task.placement
    count = spec.replicas
    if spec.mode is ServiceMode.REPLICATED_JOB:
        count = min(count, spec.concurrency_max)
    is_global = spec.mode not in (ServiceMode.REPLICATED, ServiceMode.REPLICATED_JOB)
    if not is_global and not placement.replicas_max_per_node:
        return count
    nodes = sum(
        can_start_tasks(node) and meets(node, placement.constraints)
        for node in snapshot.nodes.values()
        if node.spec.availability is not Availability.DRAIN
    )
    return nodes if is_global else min(count, nodes * placement.replicas_max_per_node)
