"""Rejects a service that needs more addresses, names or ports than the cluster has (pure).

Invariant: only a change that needs more is rejected, so a service above a limit can still be
updated and scaled down.
"""

from collections import Counter

from cluster.control.constraints import meets
from cluster.control.ipam.addresses import capacity
from cluster.control.ipam.allocator import DYNAMIC_PORTS
from cluster.endpoint_records.records import ALIASES_MAX
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import NetworkId, ServiceId
from cluster.model.network import Network, SubnetSpec
from cluster.model.service import EndpointMode, PublishMode, ServiceMode, ServiceSpec
from cluster.state.snapshot import Snapshot

RANGE_BACKENDS_MAX = 131_072
"""Limit on the ports in a service's ingress ranges times its tasks. Each node plans every pair."""
_PREFIX_LENGTH_MIN = 8


def check_capacity(spec: ServiceSpec, service_id: ServiceId, snapshot: Snapshot) -> None:
    """Raise InvalidArgumentError if a new or changed service needs more than is available."""
    current = snapshot.services.get(service_id)
    before = 0 if current is None else _range_backends(current.spec, snapshot)
    if _range_backends(spec, snapshot) > max(RANGE_BACKENDS_MAX, before):
        tasks = _tasks(spec, snapshot)
        raise InvalidArgumentError(
            f"too many replicas for a range of {_range_backends(spec, snapshot) // tasks} ports in "
            f"ingress mode: {tasks} replicas times the ports exceed the limit of "
            f"{RANGE_BACKENDS_MAX}. Publish the range with mode=host"
        )
    meshed = (it for it in spec.ports if it.mode is PublishMode.INGRESS)
    chosen = Counter(it.protocol for it in meshed if not it.published_port)
    if max(chosen.values(), default=0) > len(DYNAMIC_PORTS):
        raise InvalidArgumentError(
            f"too many ports without a published number: only {len(DYNAMIC_PORTS)} can be "
            "assigned. Give a range its published ports, as in 49152-65535:49152-65535/udp"
        )
    for attachment in spec.task.networks:
        is_new = current is None or attachment not in current.spec.task.networks
        if is_new and len(attachment.aliases) > ALIASES_MAX:
            raise InvalidArgumentError(f"too many network aliases: expected at most {ALIASES_MAX}")
        network = snapshot.networks.get(attachment.target)
        held = 0 if current is None else _addresses(current.spec, attachment.target, snapshot)
        if network is not None and _addresses(spec, network.id, snapshot) > held:
            _check_addresses(spec, service_id, network, snapshot)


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


def _range_backends(spec: ServiceSpec, snapshot: Snapshot) -> int:
    ranges = (it for it in spec.ports if it.count > 1 and it.mode is PublishMode.INGRESS)
    ports = sum(it.count for it in ranges)
    return ports and ports * _tasks(spec, snapshot)


def _tasks(spec: ServiceSpec, snapshot: Snapshot) -> int:
    if spec.mode is ServiceMode.REPLICATED:
        return spec.replicas
    if spec.mode is ServiceMode.REPLICATED_JOB:
        return min(spec.replicas, spec.concurrency_max)
    return sum(meets(node, spec.task.placement.constraints) for node in snapshot.nodes.values())
