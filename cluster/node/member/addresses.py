"""Chooses the addresses that a node listens on and advertises.

All of them must be this machine's own: the node speaks to itself by the address that it tells the
others, and sends the overlay's packets from it. (Swarm also takes an advertised address that is
translated to this machine's; until our data path knows two addresses, that would be half a node.)

Source: moby daemon/cluster/listen_addr.go, texts included.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain

from cluster.api.backend.membership import InitRequest
from cluster.model.errors import ConflictError, InvalidArgumentError
from cluster.node.storage.config import CONTROL_PORT
from cluster.node.storage.state_file import MembershipRecord
from dataplane.addressing import GATEWAY_POOL_PREFIX_LENGTH, GATEWAY_POOLS, conflicting_network

_PORT_MAX = 65535

Interfaces = Mapping[str, tuple[str, ...]]
"""The IPv4 addresses of every interface that has one, primary ones first; loopback included."""


def split_address(
    text: str, interfaces: Interfaces, *, label: str, allow_nat: bool = False
) -> tuple[str, int]:
    """Return (IP address, port) of `host[:port]` or `interface[:port]`; the port's default: 2377.

    An interface means its first address. may_be_translated: any address will do, if it leads here.

    Raises:
        Invalid: neither an address of this machine, nor 0.0.0.0, nor an interface with an address,
            or an impossible port.
    """
    host, colon, digits = text.rpartition(":")
    if not colon:
        host, digits = text, str(CONTROL_PORT)
    if not digits.isdigit() or not 0 < int(digits) <= _PORT_MAX:
        raise InvalidArgumentError(f"invalid {label} {text!r}: {digits!r} is not a port")
    host = interfaces.get(host, (host,))[0]
    try:
        address = ipaddress.IPv4Address(host)
    except ValueError as error:
        raise InvalidArgumentError(
            f"invalid {label} {text!r}: must be an IPv4 address or network interface"
        ) from error
    is_own = str(address) in chain(*interfaces.values())
    if not (is_own or address.is_unspecified or address.is_loopback or allow_nat):
        raise InvalidArgumentError(f"{label} {address} is not on any interface of this machine")
    return str(address), int(digits)


def choose_advertised(
    requested: str, listen: tuple[str, int], interfaces: Interfaces
) -> tuple[str, int]:
    """Return the (address, port) that the other nodes are told.

    Raises:
        Invalid: what was asked for is no address, or nothing was asked for and there is more than
            one address, or none, to choose.
    """
    if requested:
        address, port = split_address(
            requested, interfaces, label="advertise address", allow_nat=True
        )
        if ipaddress.IPv4Address(address).is_unspecified:
            raise InvalidArgumentError("advertise address must be a non-zero IP address")
        return address, port if ":" in requested else listen[1]
    if not ipaddress.IPv4Address(listen[0]).is_unspecified:
        return listen
    found = sorted(
        (name, held[0])
        for name, held in interfaces.items()
        if not ipaddress.IPv4Address(held[0]).is_loopback
    )
    if not found:
        raise InvalidArgumentError(
            "could not find the system's IP address - specify one with --advertise-addr"
        )
    if len(found) > 1:
        (first_name, first), (second_name, second) = found[:2]
        raise InvalidArgumentError(
            "could not choose an IP address to advertise since this system has multiple "
            f"addresses on different interfaces ({first} on {first_name} and {second} on "
            f"{second_name}) - specify one with --advertise-addr"
        )
    return found[0][1], listen[1]


def choose_data_path(requested: str, advertised: str, interfaces: Interfaces) -> str:
    """Return the address that encapsulated traffic leaves from and comes to.

    Raises:
        Invalid: it is not an address of this machine.
    """
    if not requested:
        return advertised
    if ":" in requested:
        raise InvalidArgumentError(
            f"invalid data path address {requested!r}: it has no port of its own"
        )
    address, _ = split_address(requested, interfaces, label="data path address")
    if ipaddress.IPv4Address(address).is_unspecified:
        raise InvalidArgumentError("data path address must be a non-zero IP address")
    return address


def choose_gateway_pool(
    requested: str, address_pools: Sequence[str], in_use: Sequence[ipaddress.IPv4Network]
) -> str:
    """Return the gateway pool of a new cluster: what was asked for, or the first that is free.

    address_pools: where overlay subnets come from; they must keep room beside it.

    Raises:
        Invalid: this machine uses what was asked for, or a part of every pool that we know.
    """
    small = [ipaddress.IPv4Network(text) for text in address_pools]
    taken = [*in_use, *(p for p in small if p.prefixlen >= GATEWAY_POOL_PREFIX_LENGTH)]
    if requested:
        if other := conflicting_network(ipaddress.IPv4Network(requested), taken):
            raise InvalidArgumentError(
                f"gateway address pool {requested} overlaps {other}, which is in use already"
            )
        return requested
    free = [pool for pool in GATEWAY_POOLS if conflicting_network(pool, taken) is None]
    if not free:
        raise InvalidArgumentError(
            "this machine uses a part of every range that the nodes' gateway subnets could come "
            "from: name a free one with `hivewire swarm init --gateway-addr-pool`, a "
            f"/{GATEWAY_POOL_PREFIX_LENGTH}"
        )
    return str(free[0])


def device_of(address: str, interfaces: Interfaces) -> str:
    """Return the interface that has the address; empty: none has."""
    return next((name for name, held in interfaces.items() if address in held), "")


def is_dns_name(address: str) -> bool:
    """Return whether the host of `host:port` is a name, which may lead elsewhere some day."""
    try:
        ipaddress.ip_address(address.rpartition(":")[0].strip("[]"))
    except ValueError:
        return True
    return False


def is_behind_nat(address: str, interfaces: Interfaces) -> bool:
    """Return whether an address can lead to this machine by address translation only."""
    is_loopback = ipaddress.IPv4Address(address).is_loopback
    return not (is_loopback or device_of(address, interfaces))


def follow(record: MembershipRecord, interfaces: Interfaces) -> MembershipRecord:
    """Return the record with the addresses that its devices have now.

    Raises:
        Invalid: the node cannot be reached any more: a device has no address.
    """
    address, device = _follow(record.address, record.device, interfaces)
    data_address, data_device = _follow(record.data_address, record.data_device, interfaces)
    host, _, port = record.listen.rpartition(":")
    return replace(
        record,
        listen=f"{address if host == record.address else host}:{port}",
        address=address,
        device=device,
        data_address=data_address,
        data_device=data_device,
    )


def _follow(address: str, device: str, interfaces: Interfaces) -> tuple[str, str]:
    if holder := device_of(address, interfaces):
        return address, holder
    if ipaddress.IPv4Address(address).is_loopback or not device:  # or it was translated before
        return address, device
    if held := interfaces.get(device):
        return held[0], device
    raise InvalidArgumentError(
        f"no interface of this machine has the address {address} any more, by which the cluster "
        f"reaches this node, and {device or 'its interface'} has no other: give the address back, "
        "or leave the swarm and join with another --advertise-addr"
    )


def move(
    record: MembershipRecord, request: InitRequest, interfaces: Interfaces
) -> MembershipRecord:
    """Return the record of a manager that goes on alone, with the addresses that the request names.

    Raises:
        Invalid: addresses that make no sense here.
    """
    host, _, digits = record.listen.rpartition(":")
    listen = host, int(digits)
    if request.listen_address != InitRequest().listen_address:
        listen = split_address(request.listen_address, interfaces, label="listen address")
    address, control_port = record.address, record.control_port
    data_address = record.data_address
    if request.advertise_address:
        address, control_port = choose_advertised(request.advertise_address, listen, interfaces)
        data_address = address if data_address == record.address else data_address
    if request.data_path_address:
        data_address = choose_data_path(request.data_path_address, address, interfaces)
    return replace(
        record,
        listen=f"{address if listen[0] == record.address else listen[0]}:{listen[1]}",
        address=address,
        control_port=control_port,
        data_address=data_address,
        device=device_of(address, interfaces),
        data_device=device_of(data_address, interfaces),
        managers=((record.node, f"{address}:{control_port}"),),
    )


def check_port_free(host: str, port: int, *, protocol: str, option: str = "") -> None:
    """Find out whether a port (`tcp` or `udp`) can be had: a node that cannot have it cannot live.

    option: what names another port.

    Raises:
        Conflict: somebody else has it.
    """
    kind = socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM
    with socket.socket(socket.AF_INET, kind) as probe:
        if protocol == "tcp":
            # As the listeners do: connections that linger from before are in nobody's way.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            raise ConflictError(
                f"port {port}/{protocol} of {host} is taken ({error.strerror}): end what listens "
                f"there, or name another one{option and f' by {option}'}"
            ) from error
