"""JSON requests and replies between the daemon and the DNS sidecar (pure).

The sidecar replies to every request with a `DnsStatus`.

Compatibility: to replace a sidecar of another version, the daemon sends only STATUS, SOCKETS and
STOP, and uses only the reply's list of sandboxes. These must not change between releases.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import astuple, dataclass, field
from enum import StrEnum
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Network, ip_address, ip_network
from typing import Any

from dataplane.dns.dhcp.codec import Lease
from dataplane.dns.zone import Names, NetworkNames, View
from dataplane.dual_stack import SubnetPair
from dataplane.sidecar import replies
from dataplane.sidecar.replies import Counters, Text


class Command(StrEnum):
    """The operation that the daemon requests from the DNS sidecar."""

    STATUS = "status"
    SOCKETS = "sockets"
    """Request copies of the UDP and TCP sockets on which the sidecar answers one task's queries.

    They are attached to the reply. If the sidecar does not serve that task, nothing is attached.
    """
    STOP = "stop"
    """Stop accepting queries, finish those in flight, and exit."""
    NAMES = "names"
    """Replace all DNS records, and stop answering the tasks that the request no longer lists."""
    SERVE = "serve"
    """Start answering one task's DNS queries on the UDP and TCP sockets attached to the request."""
    SERVE_DHCP = "serve_dhcp"
    """Start offering a lease to one sandbox's VM, on the UDP socket attached to the request."""


@dataclass(frozen=True, slots=True)
class DnsRequest:
    """A request from the daemon to the DNS sidecar."""

    command: Command
    sandbox: str = ""
    upstreams: tuple[tuple[str, int], ...] = ()
    """Address and port of the host's resolvers. Every request carries them, because the confined
    process cannot read resolv.conf."""
    names: bytes = b""
    """The result of `encode_names` for NAMES, or of `encode_lease` for SERVE_DHCP."""


@dataclass(frozen=True, slots=True)
class DnsStatus:
    """The DNS sidecar's reply to every request."""

    sandboxes: frozenset[Text] = frozenset()
    """IDs of the sandboxes that the sidecar serves."""
    dns: Counters = field(default_factory=dict[str, int])
    """The sidecar's counters, keyed by the field names of `DnsStats`."""
    dhcp: frozenset[Text] = frozenset()
    """IDs of the sandboxes in which the sidecar serves DHCP."""


decode_request = replies.decoder(DnsRequest, "request to the DNS sidecar")
decode_status = replies.decoder(DnsStatus, "status reply from the DNS sidecar")


def encode_lease(lease: Lease) -> bytes:
    """Encode a VM's DHCP lease as JSON."""
    return json.dumps(astuple(lease), default=str).encode()


def decode_lease(content: bytes) -> Lease:
    """Decode the result of `encode_lease`.

    Raises:
        ValueError: If the content is malformed.
    """
    try:
        address, gateway, mtu, domain, has_default_route, routes = json.loads(content)
        subnets = tuple(map(IPv4Network, routes))
        return Lease(
            IPv4Interface(address), IPv4Address(gateway), mtu, domain, has_default_route, subnets
        )
    except replies.DECODE_ERRORS as error:
        raise ValueError(f"invalid DHCP lease: {error!r}") from error


def encode_names(names: Names, known: Mapping[str, NetworkNames]) -> bytes:
    """Encode DNS records as JSON. Networks that are unchanged from `known` are sent by ID only."""
    networks = {
        id_: None if known.get(id_) is network else _plain(network)
        for id_, network in names.networks.items()
    }
    views = {
        id_: [view.networks, view.has_upstream, view.upstreams, sorted(map(int, view.addresses))]
        for id_, view in names.views.items()
    }
    ipv6 = [id_ for id_, view in names.views.items() if view.has_ipv6]
    return json.dumps({"networks": networks, "views": views, "ipv6": ipv6}).encode()


def decode_names(content: bytes, known: Mapping[str, NetworkNames]) -> Names:
    """Decode the result of `encode_names`, taking the unchanged networks from `known`.

    Raises:
        ValueError: If the content is malformed or refers to a network that is not in `known`.
    """
    try:
        return _names(json.loads(content), known)
    except replies.DECODE_ERRORS as error:
        raise ValueError(f"invalid DNS records: {error!r}") from error


def _names(read: Any, known: Mapping[str, NetworkNames]) -> Names:  # noqa: ANN401  (parsed JSON)
    networks = {
        id_: known[id_] if network is None else _network(network)
        for id_, network in read["networks"].items()
    }
    ipv6 = frozenset(read["ipv6"])
    views = {
        id_: View(
            tuple(seen),
            has_upstream,
            tuple((host, port) for host, port in upstreams),
            frozenset(map(ip_address, own)),
            id_ in ipv6,
        )
        for id_, (seen, has_upstream, upstreams, own) in read["views"].items()
    }
    return Names(networks, views)


def _plain(names: NetworkNames) -> dict[str, object]:
    return {
        "network": names.network,
        "addresses": {name: [int(a) for a in found] for name, found in names.addresses.items()},
        "pointers": [(int(address), name) for address, name in names.pointers.items()],
        "vips": [int(address) for address in names.vips],
        "standalone": sorted(names.standalone),
        "starting": {name: [int(a) for a in found] for name, found in names.starting.items()},
        "subnet": None if names.subnet is None else str(names.subnet),
        "other_subnets": list(map(str, names.other_subnets)),
        "subnet6": None if names.dual_stack is None else str(names.dual_stack.ipv6),
        "ipv4_only": [int(address) for address in names.ipv4_only],
    }


def _network(plain: Any) -> NetworkNames:  # noqa: ANN401  (JSON from `_plain`)
    return NetworkNames(
        network=plain["network"],
        addresses={name: tuple(map(ip_address, a)) for name, a in plain["addresses"].items()},
        pointers={ip_address(address): name for address, name in plain["pointers"]},
        vips=frozenset(map(ip_address, plain["vips"])),
        standalone=frozenset(plain["standalone"]),
        starting={name: tuple(map(ip_address, a)) for name, a in plain["starting"].items()},
        subnet=None if plain["subnet"] is None else ip_network(plain["subnet"]),
        other_subnets=tuple(map(ip_network, plain["other_subnets"])),
        dual_stack=SubnetPair(IPv4Network(plain["subnet"]), IPv6Network(plain["subnet6"]))
        if plain["subnet6"]
        else None,
        ipv4_only=frozenset(map(ip_address, plain["ipv4_only"])),
    )
