"""Encodes and decodes the endpoint records that nodes publish in gossip (pure).

In each scope, a node publishes one record per endpoint, keyed by the task ID. A record consists of
a body built by the managers, their signature (the token), and a phase that the node sets.

Records are MessagePack arrays. Later releases may append fields, which this one ignores. Functions
whose names end in `_untrusted` accept bytes from the network, and raise no exception other than
`MalformedRecordError`.
"""

import re
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from cluster.model.ids import ServiceId, TaskId
from cluster.model.labels import TrafficSettings
from cluster.model.service import EndpointMode
from cluster.model.syntax.host_port import PORT_MAX
from cluster.model.task import Readiness
from dataplane.access import IPV4, IPV6, OPEN, Access, of_family
from dataplane.addressing import Address
from dataplane.plan import Protocol

RECORD_BYTES_MAX = 1024
"""Maximum size of an encoded record, which equals gossip's limit for values."""
BODY_BYTES_MAX = 944
"""Maximum size of the signed part of an endpoint record.

The rest of `RECORD_BYTES_MAX` holds the signature, the task's lifecycle phase and the framing.
"""
PORTS_MAX = 48
"""Maximum number of ports per record, unless it has a range. A task may have several records."""
ALIASES_MAX = 64
INGRESS_SCOPE = "ingress"
"""The gossip topic (scope) in which tasks' published ports are announced. Every node subscribes.

Each other topic belongs to one overlay network, and is named by its ID.
"""
_KIND = 1
_EXPANDED_RANGES_MAX = 8
_NAME = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]{0,189}[A-Za-z0-9_])?")


class MalformedRecordError(Exception):
    """A gossip record from another node is invalid. The receiver counts and ignores it."""


class Phase(IntEnum):
    """The lifecycle phase of an endpoint, which determines whether it receives new connections."""

    STARTING = 0
    """The task has an address. Its VIP leads to it only while no task of its service serves."""
    SERVING = 1
    DRAINING = 2
    """The task is about to stop. It is still reachable, but must not get new connections."""
    NOT_LISTENING = 3
    """Like `SERVING`, but the task gets new connections only if all other replicas are avoided."""
    UNHEALTHY = 4
    """Like `NOT_LISTENING`, on all ports, for a task that has served and now fails its check."""

    @property
    def is_serving(self) -> bool:
        """Whether the task has started and is not stopping, whether or not it answers."""
        return self in (Phase.SERVING, Phase.NOT_LISTENING, Phase.UNHEALTHY)


class RecordKey(NamedTuple):
    """The gossip scope and key under which an endpoint record is published."""

    scope: str
    key: str


PUBLISHED_BY_HOSTNAME = 0
"""The value of `RecordPort.published` for a port that is reached through the HTTPS proxy."""


@dataclass(frozen=True, slots=True, order=True)
class RecordPort:
    """A published port and the task port to which it is forwarded."""

    protocol: Protocol
    published: int
    target: int


@dataclass(frozen=True, slots=True)
class EndpointRecord:
    """The addresses, names and ports of one task, as its node announces them to other nodes.

    A task has a record for each of its overlay networks, with its IP address there. Its published
    ports are in separate records, in the gossip topic `ingress`.
    """

    task: TaskId
    task_name: str
    service: ServiceId
    service_name: str
    phase: Phase = Phase.STARTING
    """Whether the task is starting, serving or draining.

    The task's node sets this field, so the managers' signature does not cover it.
    """
    allocation: int = 0
    """The Raft log index at which the task's IP address was allocated.

    If two records claim the same address, the one with the higher index wins.
    """
    service_allocation: int = 0
    """The Raft log index at which the service's VIP and ports were allocated.

    If two services claim the same name, VIP or port, the one with the higher index wins.
    """
    mode: EndpointMode = EndpointMode.VIP
    address: Address | None = None
    """The task's overlay IP address, or None in the `ingress` scope.

    The MAC address is derived from it (see `dataplane.addressing`).
    """
    vip: Address | None = None
    aliases: tuple[str, ...] = ()
    hostname: str = ""
    gateway_address: Address | None = None
    ports: tuple[RecordPort, ...] = ()
    is_guest: bool = False
    """Whether the task is a guest, whose name no other guest has."""
    traffic: TrafficSettings = TrafficSettings()
    access: Access = OPEN
    """The restrictions of all `ports`. Ports with other restrictions are in other records."""
    follows_firewall: bool = False
    """Whether the input rules of each node apply to `ports`."""
    serves_ipv6: bool = False
    """Whether clients may be sent to the task over IPv6 (see `cluster.agent.endpoints.dual_stack`).

    Like `phase`, it is set by the task's node and is not signed.
    """
    open_ports: bytes = b""
    """A bitmap that refines `phase`, and is not signed (`cluster.agent.endpoints.open_ports`)."""
    readiness: Readiness = Readiness.UNCHECKED
    """The result of the service's `hivewire.ready` command, in any phase. It is not signed."""
    is_range: bool = False
    """Whether `ports` are consecutive, and encoded as the first one and their number."""

    @property
    def is_standalone(self) -> bool:
        """Whether the task is a standalone container, whose names were chosen by its node."""
        return str(self.service) == str(self.task)


@dataclass(frozen=True, slots=True)
class SignedRecord:
    """A received endpoint record whose body has not been verified or decoded yet."""

    phase: Phase
    body: bytes
    token: bytes
    serves_ipv6: bool = False
    open_ports: bytes = b""
    readiness: Readiness = Readiness.UNCHECKED


_Text = Annotated[str, Meta(max_length=191)]
_Port = Annotated[int, Meta(ge=1, le=65535)]
_Published = Annotated[int, Meta(ge=PUBLISHED_BY_HOSTNAME, le=65535)]
_Index = Annotated[int, Meta(ge=0)]
_Address = Annotated[bytes, Meta(min_length=4, max_length=16)] | None
_Networks = tuple[bytes, bytes]
"""IPv4 and IPv6 networks. Each is an address, followed by one byte with the prefix length."""
_NETWORK_BYTES = {IPV4: 5, IPV6: 17}


class _Wire(msgspec.Struct, array_like=True):
    kind: int
    phase: Phase
    body: bytes
    token: Annotated[bytes, Meta(max_length=64)]
    serves_ipv6: bool = False
    open_ports: Annotated[bytes, Meta(max_length=PORTS_MAX // 8)] = b""
    readiness: Readiness = Readiness.UNCHECKED


class _Body(msgspec.Struct, array_like=True):
    task: _Text
    task_name: _Text
    service: _Text
    service_name: _Text
    allocation: _Index
    service_allocation: _Index
    mode: EndpointMode
    address: _Address
    vip: _Address
    aliases: Annotated[list[_Text], Meta(max_length=ALIASES_MAX)]
    hostname: _Text
    gateway_address: _Address
    ports: Annotated[list[tuple[Protocol, _Published, _Port]], Meta(max_length=PORTS_MAX)]
    is_guest: bool = False
    traffic: TrafficSettings = TrafficSettings()
    access: tuple[_Networks, _Networks] | None = None
    follows_firewall: bool = False
    range_length: Annotated[int, Meta(ge=0, le=PORT_MAX)] = 0


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Wire)
_body_decoder = msgspec.msgpack.Decoder(_Body)


def encode(
    phase: Phase,
    body: bytes,
    token: bytes,
    *,
    serves_ipv6: bool = False,
    open_ports: bytes = b"",
    readiness: Readiness = Readiness.UNCHECKED,
) -> bytes:
    """Encode an endpoint record for publication in gossip.

    Args:
        phase: The task's current lifecycle phase.
        body: The record's body, from `encode_body`.
        token: The managers' signature of the body.
        serves_ipv6: See `EndpointRecord.serves_ipv6`.
        open_ports: See `EndpointRecord.open_ports`.
        readiness: See `EndpointRecord.readiness`.
    """
    return _pack(_Wire(_KIND, phase, body, token, serves_ipv6, open_ports, readiness))


def decode_untrusted(data: bytes) -> SignedRecord:
    """Split an endpoint record from another node into task phase, signed body and signature.

    The signature is not verified here.

    Raises:
        MalformedRecordError: If `data` is not an endpoint record.
    """
    wire = unpack_untrusted(data, _decoder)
    if wire.kind != _KIND:
        raise MalformedRecordError(
            f"invalid endpoint record from another node: type is {wire.kind}, expected {_KIND}"
        )
    return SignedRecord(
        wire.phase, wire.body, wire.token, wire.serves_ipv6, wire.open_ports, wire.readiness
    )


def unpack_untrusted[T](data: bytes, decoder: msgspec.msgpack.Decoder[T]) -> T:
    """Decode a received gossip record with `decoder`, after checking its size.

    Raises:
        MalformedRecordError: If `data` is too long or does not match the decoder's type.
    """
    if len(data) > RECORD_BYTES_MAX:
        raise MalformedRecordError(
            f"gossip record of {len(data)} bytes exceeds the limit of {RECORD_BYTES_MAX} bytes"
        )
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise MalformedRecordError(str(error)) from error


def encode_body(record: EndpointRecord) -> bytes:
    """Encode all fields of a record except its phase. The caller must enforce `BODY_BYTES_MAX`."""
    listed = record.ports[:1] if record.is_range else record.ports
    return _pack(
        _Body(
            task=record.task,
            task_name=record.task_name,
            service=record.service,
            service_name=record.service_name,
            allocation=record.allocation,
            service_allocation=record.service_allocation,
            mode=record.mode,
            address=_packed(record.address),
            vip=_packed(record.vip),
            aliases=list(record.aliases),
            hostname=record.hostname,
            gateway_address=_packed(record.gateway_address),
            ports=[(p.protocol, p.published, p.target) for p in listed],
            traffic=record.traffic,
            is_guest=record.is_guest,
            access=_pack_access(record.access),
            follows_firewall=record.follows_firewall,
            range_length=len(record.ports) if record.is_range else 0,
        )
    )


def is_name(text: str) -> bool:
    """Return whether `text` is allowed as a name, alias or hostname in an endpoint record."""
    return _NAME.fullmatch(text) is not None


def decode_body_untrusted(body: bytes, phase: Phase) -> EndpointRecord:
    """Decode and validate a record's body, and combine it with the given phase.

    Raises:
        MalformedRecordError: If the body cannot be decoded or contains an invalid name.
    """
    try:
        record = decode_body(body, phase)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise MalformedRecordError(str(error)) from error
    required = (record.task, record.task_name, record.service, record.service_name)
    if not all(map(_NAME.fullmatch, (*required, *record.aliases))):
        raise MalformedRecordError(
            "invalid task endpoint received from another node: its task or service name, ID "
            "or network alias is empty or contains invalid characters"
        )
    if record.hostname and not _NAME.fullmatch(record.hostname):
        raise MalformedRecordError(
            "invalid task endpoint received from another node: its hostname contains invalid "
            "characters"
        )
    return record


def decode_body(body: bytes, phase: Phase) -> EndpointRecord:
    """Decode an endpoint record that a manager sent, and set its lifecycle phase to `phase`.

    Managers are trusted, so the names in the record are not validated.
    """
    wire = _body_decoder.decode(body)
    ports = tuple(RecordPort(*port) for port in wire.ports)
    if wire.range_length:
        (first,) = ports
        ports = port_range(first, wire.range_length)
    return EndpointRecord(
        task=TaskId(wire.task),
        task_name=wire.task_name,
        service=ServiceId(wire.service),
        service_name=wire.service_name,
        phase=phase,
        allocation=wire.allocation,
        service_allocation=wire.service_allocation,
        mode=wire.mode,
        address=_address(wire.address),
        vip=_address(wire.vip),
        aliases=tuple(wire.aliases),
        hostname=wire.hostname,
        gateway_address=_address(wire.gateway_address),
        ports=ports,
        traffic=wire.traffic,
        is_guest=wire.is_guest,
        access=OPEN if wire.access is None else Access(*map(_unpack_networks, wire.access)),
        follows_firewall=wire.follows_firewall,
        is_range=bool(wire.range_length),
    )


@lru_cache(maxsize=_EXPANDED_RANGES_MAX)
def port_range(first: RecordPort, count: int) -> tuple[RecordPort, ...]:
    """Return `count` consecutive ports, which the records of all replicas share.

    Raises:
        ValueError: If the last port does not exist.
    """
    if max(first.published, first.target) + count - 1 > PORT_MAX:
        raise ValueError(f"invalid range of {count} ports: it ends above {PORT_MAX}")
    return tuple(
        RecordPort(first.protocol, first.published + n, first.target + n) for n in range(count)
    )


def _pack_access(access: Access) -> tuple[_Networks, _Networks] | None:
    def pack(cidrs: tuple[str, ...]) -> _Networks:
        ipv4, ipv6 = (
            b"".join(it[0].packed + bytes([it.prefixlen]) for it in of_family(cidrs, version))
            for version in _NETWORK_BYTES
        )
        return ipv4, ipv6

    return (pack(access.addresses), pack(access.sources)) if access.is_restricted else None


def _unpack_networks(packed: _Networks) -> tuple[str, ...]:
    """Return the CIDRs, or raise ValueError."""
    items = (
        data[at : at + size]
        for data, size in zip(packed, _NETWORK_BYTES.values(), strict=True)
        for at in range(0, len(data), size)
    )
    return tuple(str(ip_network(f"{ip_address(it[:-1])}/{it[-1]}")) for it in items)


def _pack(wire: msgspec.Struct) -> bytes:
    """Encode a struct as an array, without the trailing fields that have their default values.

    This keeps the common records small.
    """
    values = list(msgspec.structs.astuple(wire))
    for default in reversed(wire.__struct_defaults__):
        if values[-1] != default:
            break
        values.pop()
    return _encoder.encode(values)


def _packed(address: Address | None) -> bytes | None:
    return None if address is None else address.packed


def _address(packed: bytes | None) -> Address | None:
    return None if packed is None else ip_address(packed)
