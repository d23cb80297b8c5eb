"""Chooses and validates the addresses that a node listens on and advertises.

Listen and data-path addresses must belong to this host. The advertised address may be a NAT address
that forwards to it. All of a node's addresses have the family of the advertised one. IPv6 needs
encrypted networks and root, and does not support NAT (see `docs/design/data-plane.md`).

Source: moby daemon/cluster/listen_addr.go, including several error messages.
"""

import ipaddress
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain

from cluster.api.backend.membership import InitRequest
from cluster.model.errors import InvalidArgumentError
from cluster.model.syntax.host_port import host_port, split_host_port
from cluster.node.storage.config import CONTROL_PORT
from cluster.node.storage.state_file import MembershipRecord

type Interfaces = Mapping[str, tuple[str, ...]]
"""Maps each interface, including loopback, to its IP addresses, the best one first."""
_ANY_IPV4, _ANY_IPV6 = "0.0.0.0", "::"  # noqa: S104 - the default listen addresses
_SLAAC_PREFIX_LENGTH = 64


def is_ipv6(address: str) -> bool:
    """Return whether an IP address without a port is an IPv6 address."""
    return ":" in address


def preferring(interfaces: Interfaces, example: str) -> Interfaces:
    """Return `interfaces` with the addresses in the family of the address `example` first."""
    return {
        name: tuple(sorted(held, key=lambda it: is_ipv6(it) is not is_ipv6(example)))
        for name, held in interfaces.items()
    }


def split_address(
    text: str,
    interfaces: Interfaces,
    *,
    label: str,
    allow_nat: bool = False,
    default_port: int = CONTROL_PORT,
) -> tuple[str, int]:
    """Parse `address[:port]` or `interface[:port]` into (IP address, port).

    Args:
        text: The user's input. An interface stands for its first address.
        interfaces: This host's addresses.
        label: Name of the setting, for error messages.
        allow_nat: Also accept IPv4 addresses that do not belong to this host.
        default_port: The port if `text` has none.

    Raises:
        InvalidArgumentError: If the port is invalid, or the host part is not a local address,
            0.0.0.0, :: or an interface with an address.
    """
    try:
        host, port = split_host_port(text, default_port)
    except ValueError as error:
        raise InvalidArgumentError(f"invalid {label} {text!r}: {error}") from error
    host = interfaces.get(host, (host,))[0]
    try:
        address = ipaddress.ip_address(host)
    except ValueError as error:
        raise InvalidArgumentError(
            f"invalid {label} {text!r}: must be an IP address or network interface"
        ) from error
    is_own = str(address) in chain(*interfaces.values())
    if is_ipv6(host) and not (is_own or address.is_unspecified):
        raise _not_a_stable_address(label, host)
    if not (is_own or address.is_unspecified or address.is_loopback or allow_nat):
        raise InvalidArgumentError(f"{label} {address} is not on any interface of this host")
    return str(address), port


def _not_a_stable_address(label: str, address: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{label} {address} is not a stable address of this host: IPv6 node addresses cannot be "
        "link-local, temporary or behind NAT. Choose one from `ip -6 address show scope global`"
    )


def choose_advertised(
    requested: str, listen: tuple[str, int], interfaces: Interfaces
) -> tuple[str, int]:
    """Return the (address, port) to advertise to other nodes.

    An interface name or the automatic choice yields an address in the family of `listen`, if there
    is one.

    Args:
        requested: Value of `--advertise-addr`, or "" to choose automatically.
        listen: The listen address and port.
        interfaces: This host's addresses.

    Raises:
        InvalidArgumentError: If `requested` is invalid, or it is empty and the host does not have
            exactly one non-loopback interface to choose.
    """
    interfaces = preferring(interfaces, listen[0])
    if requested:
        return split_advertised(requested, listen[1], interfaces)
    if not ipaddress.ip_address(listen[0]).is_unspecified:
        return listen
    found = sorted(
        (name, held[0])
        for name, held in interfaces.items()
        if not ipaddress.ip_address(held[0]).is_loopback
    )
    found = [it for it in found if is_ipv6(it[1]) is is_ipv6(listen[0])] or found
    # These messages differ from Docker's, to which the Docker CLI would append the advice again.
    if not found:
        raise InvalidArgumentError(
            "failed to find an address to advertise: specify one with --advertise-addr"
        )
    if len(found) > 1:
        (first_name, first), (second_name, second) = found[:2]
        raise InvalidArgumentError(
            "failed to choose an address to advertise: this host has multiple "
            f"addresses on different interfaces ({first} on {first_name} and {second} on "
            f"{second_name}): specify one with --advertise-addr"
        )
    return found[0][1], listen[1]


def split_advertised(requested: str, default_port: int, interfaces: Interfaces) -> tuple[str, int]:
    """Parse a non-empty value of `--advertise-addr` into (IP address, port).

    Raises:
        InvalidArgumentError: If it is invalid.
    """
    address, port = split_address(
        requested, interfaces, label="advertise address", allow_nat=True, default_port=default_port
    )
    if ipaddress.ip_address(address).is_unspecified:
        raise InvalidArgumentError("advertise address must be a non-zero IP address")
    return address, port


def listen_for(listen: tuple[str, int], advertised: str) -> tuple[str, int]:
    """Return the listen address for an advertised address. A wildcard takes on its family.

    Raises:
        InvalidArgumentError: If `listen` is a specific address of the other family.
    """
    host, port = listen
    if host in (_ANY_IPV4, _ANY_IPV6):
        return _ANY_IPV6 if is_ipv6(advertised) else _ANY_IPV4, port
    _check_same_family("listen address", host, advertised)
    return listen


def gossip_host(advertised: str) -> str:
    """Return the address that gossip binds.

    Peers expect packets to come from the advertised address. An IPv6 interface usually has several
    addresses, and with a wildcard the kernel would send from a temporary one.
    """
    return advertised if is_ipv6(advertised) else _ANY_IPV4


def local_address(record: MembershipRecord) -> str:
    """Return the `host:port` at which a manager's control port is reachable from its own host."""
    host, port = split_host_port(record.listen)
    # An advertised IPv6 address is always local, whereas the loopback device may have no IPv6.
    return host_port({_ANY_IPV4: "127.0.0.1", _ANY_IPV6: record.address}.get(host, host), port)


def stable_address(seen: str, interfaces: Interfaces) -> str:
    """Return the address to advertise for a node whose connection to a manager came from `seen`.

    A temporary IPv6 address (RFC 8981) is replaced by the stable address in the same subnet.

    Raises:
        InvalidArgumentError: If `seen` is an IPv6 address in none of this host's subnets.
    """
    if not is_ipv6(seen) or device_of(seen, interfaces):
        return seen
    subnet = ipaddress.IPv6Network((seen, _SLAAC_PREFIX_LENGTH), strict=False)
    for address in chain(*interfaces.values()):
        if ipaddress.ip_address(address) in subnet:
            return address
    raise _not_a_stable_address("source address", seen)


def _check_same_family(label: str, address: str, advertised: str) -> None:
    if is_ipv6(address) is not is_ipv6(advertised):
        raise InvalidArgumentError(
            f"{label} {address} is not in the address family of {advertised}: a cluster uses "
            f"either IPv4 or IPv6 between its nodes, so choose an "
            f"IPv{6 if is_ipv6(advertised) else 4} address"
        )


def family_hint(managers: Sequence[str], interfaces: Interfaces) -> str:
    """Return a sentence to append to a failure to connect, if the address family can explain it.

    A manager listens only in its cluster's family, so it cannot reject the other one by name.

    Args:
        managers: The IP addresses or DNS names that were tried, without ports.
        interfaces: This host's addresses.
    """
    held = [ipaddress.ip_address(it) for it in chain(*interfaces.values())]
    versions = {it.version for it in held if not it.is_loopback}
    has_tried_ipv6 = any(map(is_ipv6, managers))
    if versions == {6}:
        remedy = "If that is IPv4, give this host an IPv4 address, or connect the hosts to a VPN"
    elif has_tried_ipv6 and versions == {4}:
        remedy = "If that is IPv6, give this host an IPv6 address, or connect the hosts to a VPN"
    elif has_tried_ipv6:
        remedy = "If that is IPv4, join at the manager's IPv4 address"
    else:
        return ""
    return f". A cluster uses only the address family of its first manager. {remedy}"


def choose_data_path(requested: str, advertised: str, interfaces: Interfaces) -> str:
    """Return the local address for encapsulated overlay traffic.

    Args:
        requested: Value of `--data-path-addr`, or "" to use `advertised`.
        advertised: The advertised address, or "" if the manager will determine it.
        interfaces: This host's addresses.

    Raises:
        InvalidArgumentError: If `requested` has a port, is not an address of this host, or is
            not in the family of `advertised`.
    """
    if not requested:
        return advertised
    if requested.count(":") == 1 or "]:" in requested:
        raise InvalidArgumentError(
            f"invalid data path address {requested!r}: expected an address without a port"
        )
    if advertised:
        interfaces = preferring(interfaces, advertised)
    address, _ = split_address(requested, interfaces, label="data path address")
    if ipaddress.ip_address(address).is_unspecified:
        raise InvalidArgumentError("data path address must be a non-zero IP address")
    _check_same_family("data path address", address, advertised or address)
    return address


def device_of(address: str, interfaces: Interfaces) -> str:
    """Return the name of the interface that has `address`, or "" if none has it."""
    return next((name for name, held in interfaces.items() if address in held), "")


def is_dns_name(address: str) -> bool:
    """Return whether the host part of `host:port` is a DNS name rather than an IP address."""
    try:
        ipaddress.ip_address(split_host_port(address)[0])
    except ValueError:
        return True
    return False


def is_behind_nat(address: str, interfaces: Interfaces) -> bool:
    """Return whether `address` is not local, so that it can reach this host only through NAT."""
    is_loopback = ipaddress.ip_address(address).is_loopback
    return not (is_loopback or device_of(address, interfaces))


def follow(record: MembershipRecord, interfaces: Interfaces) -> MembershipRecord:
    """Return the node's stored cluster settings, updated after a change of the host's IP addresses.

    If an address in `record` is no longer on this host, it is replaced by the first address of the
    same family on the interface that used to have it.

    Raises:
        InvalidArgumentError: If an address is gone and its interface has no other.
    """
    address, device = _follow(record.address, record.device, interfaces)
    data_address, data_device = _follow(record.data_address, record.data_device, interfaces)
    host, port = split_host_port(record.listen)
    return replace(
        record,
        listen=host_port(address if host == record.address else host, port),
        address=address,
        device=device,
        data_address=data_address,
        data_device=data_device,
    )


def _follow(address: str, device: str, interfaces: Interfaces) -> tuple[str, str]:
    if holder := device_of(address, interfaces):
        return address, holder
    if ipaddress.ip_address(address).is_loopback or not device:  # no device: behind NAT
        return address, device
    if held := [it for it in interfaces.get(device, ()) if is_ipv6(it) is is_ipv6(address)]:
        return held[0], device
    raise InvalidArgumentError(
        f"this node's cluster address {address} is no longer on any interface, and "
        f"{device or 'its interface'} has no other address: restore the address, or leave the "
        "swarm and join again with another --advertise-addr"
    )


def move(
    record: MembershipRecord, request: InitRequest, interfaces: Interfaces
) -> MembershipRecord:
    """Return a manager's stored cluster settings with the addresses from `request` applied.

    This is used when a manager is recovered as the only manager of its cluster, possibly on another
    host.

    Args:
        record: The manager's previous settings.
        request: The new listen, advertise and data path addresses, each of which is optional.
        interfaces: This host's addresses.

    Raises:
        InvalidArgumentError: If a requested address is invalid for this host, or is not in the
            family that the cluster uses.
    """
    interfaces = preferring(interfaces, record.address)
    listen = split_host_port(record.listen)
    if request.listen_address != InitRequest().listen_address:
        listen = split_address(request.listen_address, interfaces, label="listen address")
        listen = listen_for(listen, record.address)
    address, control_port = record.address, record.control_port
    data_address = record.data_address
    if request.advertise_address:
        address, control_port = choose_advertised(request.advertise_address, listen, interfaces)
        _check_same_family("advertise address", address, record.address)
        data_address = address if data_address == record.address else data_address
    if request.data_path_address:
        data_address = choose_data_path(request.data_path_address, address, interfaces)
    return replace(
        record,
        listen=host_port(address if listen[0] == record.address else listen[0], listen[1]),
        address=address,
        control_port=control_port,
        data_address=data_address,
        device=device_of(address, interfaces),
        data_device=device_of(data_address, interfaces),
        managers=((record.node, host_port(address, control_port)),),
    )
