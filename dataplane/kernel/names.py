"""Names and numbers by which the kernel driver knows what is its own (pure).

Everything that the driver makes carries one of these, and it removes nothing else: devices,
tables, routing tables, rules and firewall marks of others are never touched.
"""

from __future__ import annotations

import hashlib
import re
from ipaddress import IPv4Address
from pathlib import Path

TABLE = "hivewire"
"""Name of our nftables tables, in the node's namespace and in every sandbox."""
NETNS_DIRECTORY = "netns"
"""The directory of pinned namespaces, in the run directory."""
GENERATION = "generation_"
"""Prefix of the empty chain whose name says what its table holds."""
GATEWAY_DEVICE = "hw-gw"
"""Holds the node's gateway address; what is routed to it is for no sandbox that exists."""
INGRESS_DEVICE = "vx-ing"
NETWORK_BRIDGE = "br0"
NETWORK_TUNNEL = "vx0"
WIREGUARD_DEVICE = "hw-wg"
"""This node's end of the encrypted tunnels, alone in the sealed namespace."""
TEMPORARY_TUNNEL_PREFIX = "hw-vx"
"""Name of a network's tunnel until it is in its place: this and the VNI."""
PORT_PREFIX = "hv"
"""Far side of a sandbox's cable, in a network or on the node: `hv` and 12 hex digits."""

MARK = 0x48570000
"""Firewall mark of a connection that came in by another node, less that node's index ("HW")."""
MARK_MASK = 0xFFFFF000
ROUTE_TABLE = 0x4857
"""Routing table of marked packets, and the priority of the rule that leads to it."""
PEER_ROUTE_TABLE_BASE = 0x48570000
"""Without an egress hook each entry node has a routing table of its own, this plus its index."""
PROXY_MARK = 0x48571000
"""Of connections that the edge makes from its clients' addresses."""
PROXY_ROUTE_TABLE = 0x4858
"""Routing table of the answers, and the priority of the rule that leads to it."""
INSIDE_GROUP = 0x4857
"""Link group of sandboxes' uplinks and of the ingress tunnel, by which firewall rules know them."""
REMOVAL_GROUP = 0x4858
"""Link group of links that are being removed together."""
UPLINK_MAC = "02:fe:01:00:00:01"
"""Of the node's end of every uplink: both ends know each other without asking."""
RESOLVER = ("127.0.0.11", 53)
"""Where a sandbox's /etc/resolv.conf points; Docker's."""
RESOLVER_LISTENER = ("127.0.0.11", 61_053)
"""Where the resolver listens: above the ephemeral ports, and nobody's by name."""
REJECT_ADDRESS = IPv4Address("127.72.87.1")
"""Where a sandbox's connections to a virtual address without backends are sent, to be rejected on
arrival: rejecting on the way out would fail a datagram's `send` with EPERM, not ECONNREFUSED."""
RETURN_MAC = "02:fe:00:00:ff:fe"
"""Of the next hop on the ingress VXLAN that stands for "the entry node"."""

_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")


def network_path(directory: Path, network: str) -> Path:
    """Return where the namespace of a network is pinned."""
    return directory / f"n-{_checked(network)}"


def wireguard_path(directory: Path) -> Path:
    """Return where the sealed namespace is pinned."""
    return directory / "sealed"


def sandbox_path(directory: Path, sandbox: str) -> Path:
    """Return where the namespace of a sandbox is pinned."""
    return directory / f"t-{_checked(sandbox)}"


def port_name(sandbox: str, number: int) -> str:
    """Return the far side's name of interface `number` of a sandbox: unique on the node."""
    digest = hashlib.sha256(f"{sandbox}/{number}".encode()).hexdigest()
    return PORT_PREFIX + digest[:12]


def interface_name(number: int) -> str:
    """Return the name that interface `number` has in its sandbox."""
    return f"eth{number}"


def vip_chain(vip: str) -> str:
    """Return the name of the chain that balances a virtual IP."""
    return "vip_" + vip.replace(".", "_")


def port_chain(protocol: str, port: int | str) -> str:
    """Return the name of the chain that balances a published port."""
    return f"port_{protocol}_{port}"


def is_port_name(name: str) -> bool:
    """Return whether a device of this name is the far side of some sandbox's interface."""
    return re.fullmatch(PORT_PREFIX + "[0-9a-f]{12}", name) is not None


def _checked(identifier: str) -> str:
    if _ID.fullmatch(identifier) is None:
        raise ValueError(f"{identifier!r} is no id that a file can be named by")
    return identifier
