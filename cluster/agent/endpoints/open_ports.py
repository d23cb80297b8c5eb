"""Writes and reads `EndpointRecord.open_ports`, which refines a record's phase (pure).

In a record with published ports, bit N of this little-endian bitmap is set if the task listens on
the target of port N. In the record of a network, any value says that the task listens on some port.
If the field is empty, the phase applies to all ports. That is always so for a range.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from math import ceil

from cluster.agent.endpoints.gossip_view import Endpoint
from cluster.endpoint_records.records import EndpointRecord, Phase
from cluster.model.ids import ServiceId, TaskId

Port = tuple[str, int]
"""A protocol name and a port number inside the task's network namespace."""
OpenPorts = Mapping[TaskId, Collection[tuple[str, int]]]
"""`ProcessHistory.listening` of the serving tasks for which it is not empty."""


def announced(record: EndpointRecord, ports: Collection[tuple[str, int]]) -> tuple[Phase, bytes]:
    """Return the phase and the bitmap for the record of a serving task that listens on `ports`."""
    if not record.ports:
        return Phase.SERVING, b"\x01"  # a VIP forwards all ports, so any of them suffices
    if record.is_range:
        return record.phase, b""
    bits = sum(1 << n for n, it in enumerate(record.ports) if (it.protocol, it.target) in ports)
    return record.phase, bits.to_bytes(ceil(len(record.ports) / 8), "little")


def split_by_port(endpoints: list[Endpoint]) -> list[Endpoint]:
    """Return one endpoint per published port, with that port's phase, if any has a bitmap."""
    if not any(it.record.open_ports and it.record.ports for it in endpoints):
        return endpoints
    return [replace(it, record=record) for it in endpoints for record in _split(it.record)]


def _split(record: EndpointRecord) -> Iterator[EndpointRecord]:
    if record.is_range:
        yield record
        return
    bits = int.from_bytes(record.open_ports, "little")
    for number, port in enumerate(record.ports):
        phase = record.phase
        if phase.is_serving and record.open_ports:
            phase = Phase.SERVING if bits & (1 << number) else Phase.NOT_LISTENING
        yield replace(record, phase=phase, ports=(port,), open_ports=b"")


def listening_services(scopes: Iterable[Iterable[Endpoint]]) -> set[ServiceId]:
    """Return the services that have an endpoint with a bitmap, whose task therefore listens."""
    return {it.record.service for scope in scopes for it in scope if it.record.open_ports}
