"""Builds the endpoint records that a node may publish for a task, one per gossip scope (pure).

Invariants: no record exceeds gossip's size limit. A record depends neither on the time nor on other
records.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from itertools import batched
from operator import attrgetter

from cluster.endpoint_records.records import (
    ALIASES_MAX,
    BODY_BYTES_MAX,
    INGRESS_SCOPE,
    PORTS_MAX,
    PUBLISHED_BY_HOSTNAME,
    EndpointRecord,
    RecordKey,
    RecordPort,
    encode_body,
    is_name,
    port_range,
)
from cluster.model.assignment import ServiceInfo
from cluster.model.container import NodeNetwork
from cluster.model.ids import NetworkId
from cluster.model.network import Network
from cluster.model.service import EndpointMode, PortSpec, PublishMode
from cluster.model.task import Attachment, Task, hostname, task_name
from dataplane.access import OPEN, Access
from dataplane.addressing import Address
from dataplane.plan import Protocol

_PROTOCOLS = frozenset(Protocol)
_PORT_BYTES_MAX, _ARRAY_HEADER_BYTES = 12, 3
"""MessagePack sizes of one port in a record, and of the header of their list."""


def gateway_address(
    task: Task, networks: Mapping[NetworkId, Network], subnet: IPv4Network
) -> Address | None:
    """Return the address that a task uses for egress and published ports.

    Args:
        networks: The known networks, by ID.
        subnet: The gateway subnet of the task's node.

    Returns:
        The task's address in `subnet`. None if it has not been assigned one, is attached only to
        internal networks, or uses the `host` or `none` network.
    """
    own = task.spec.options.network
    if not task.gateway_host or own in (NodeNetwork.HOST, NodeNetwork.NONE):
        return None
    attached = [networks[a.network] for a in task.attachments if a.network in networks]
    if own is None and attached and all(network.spec.internal for network in attached):
        return None
    return subnet.network_address + task.gateway_host


def published_ports(ports: Iterable[PortSpec], mode: PublishMode) -> tuple[RecordPort, ...]:
    """Return the ports that are published in `mode`, sorted and without duplicates."""
    found = {
        single
        for port in ports
        if port.mode is mode and port.published_port and port.protocol in _PROTOCOLS
        for single in _record_ports(port)
    }
    return tuple(sorted(found, key=attrgetter("protocol", "published", "target")))


def _record_ports(port: PortSpec) -> tuple[RecordPort, ...]:
    first = RecordPort(Protocol(port.protocol), port.published_port, port.target_port)
    return (first,) if port.count == 1 else port_range(first, port.count)


def ingress_ports(service: ServiceInfo) -> tuple[RecordPort, ...]:
    """Return the ports of a service to which any node may forward connections.

    These are its ports published in ingress mode, and the port to which the HTTPS proxy forwards.
    """
    ports = published_ports(service.endpoint.ports, PublishMode.INGRESS)
    if service.https_port:
        return (RecordPort(Protocol.TCP, PUBLISHED_BY_HOSTNAME, service.https_port), *ports)
    return ports


def build_records(
    task: Task, service: ServiceInfo, networks: Mapping[NetworkId, Network], subnet: IPv4Network
) -> Iterator[tuple[RecordKey, EndpointRecord]]:
    """Yield the records that announce a task's addresses, names and ports to other nodes.

    Each record is paired with the gossip scope (a network ID, or `ingress`) and key to publish it
    under.

    Args:
        task: The task, with its hostname template expanded.
        service: The task's service.
        networks: The known networks, by ID.
        subnet: The subnet from which tasks on the same node get their addresses for egress and
            published ports.
    """
    bare = EndpointRecord(
        task=task.id,
        task_name=task_name(task),
        service=task.service,
        service_name=task.service_name,
        allocation=task.allocation,
        service_allocation=service.endpoint.allocation,
        mode=service.endpoint_mode,
        traffic=service.settings.traffic,
        is_guest=task.guest is not None,
    )
    for attachment in task.attachments:
        if attachment.address:
            record = _in_network(bare, task, service, attachment)
            yield RecordKey(attachment.network, task.id), record
    gateway = gateway_address(task, networks, subnet)
    if gateway is None:
        return
    bare = replace(bare, gateway_address=gateway, follows_firewall=service.follows_firewall)
    for number, record in enumerate(_with_ports(bare, service)):
        yield RecordKey(INGRESS_SCOPE, f"{task.id}.{number}" if number else task.id), record


def _with_ports(bare: EndpointRecord, service: ServiceInfo) -> Iterator[EndpointRecord]:
    """Yield the records of the ingress scope. Each port is in one record with its restrictions."""
    ranges = [it for it in service.endpoint.ports if it.count > 1]
    singles = tuple(it for it in service.endpoint.ports if it.count == 1)
    restrictions = {(it.protocol, it.published_port): it.access for it in singles}
    groups: defaultdict[Access, list[RecordPort]] = defaultdict(list)
    for port in ingress_ports(replace(service, endpoint=replace(service.endpoint, ports=singles))):
        groups[restrictions.get((port.protocol, port.published), OPEN)].append(port)
    for access, ports in sorted(groups.items()):
        record, count = replace(bare, access=access), PORTS_MAX
        if access.is_restricted:
            free_bytes = BODY_BYTES_MAX - len(encode_body(record)) - _ARRAY_HEADER_BYTES
            count = max(1, min(count, free_bytes // _PORT_BYTES_MAX))
        for some in batched(ports, count, strict=False):
            yield replace(record, ports=some)
    for it in ranges:
        if it.mode is PublishMode.INGRESS:
            yield replace(bare, access=it.access, ports=_record_ports(it), is_range=True)


def _in_network(
    bare: EndpointRecord, task: Task, service: ServiceInfo, attachment: Attachment
) -> EndpointRecord:
    name, virtual = hostname(task), service.endpoint.virtual_addresses
    vips = [IPv4Address(v.address) for v in virtual if v.network == attachment.network]
    record = replace(
        bare,
        address=IPv4Address(attachment.address),
        vip=vips[0] if vips and bare.mode is EndpointMode.VIP else None,
        hostname=name if is_name(name) else "",
        aliases=attachment.aliases[:ALIASES_MAX],
    )
    while record.aliases and len(encode_body(record)) > BODY_BYTES_MAX:
        record = replace(record, aliases=record.aliases[:-1])
    return record
