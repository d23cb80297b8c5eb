"""The names and numbers that identify the kernel objects that hivewire owns (pure).

Every object that the driver creates carries one of these identifiers, and the driver removes no
others. Devices, nftables tables, routing tables, rules and firewall marks of other programs are
never modified.
"""

from __future__ import annotations

import hashlib
import re
from ipaddress import IPv4Address
from pathlib import Path

TABLE = "hivewire"
"""Name of hivewire's nftables tables, in the node's namespace and in every sandbox."""
NETNS_DIRECTORY = "netns"
"""Subdirectory of the run directory in which network namespaces are pinned."""
GENERATION = "generation_"
"""Name prefix of the empty marker chain that records the digest of a table's contents."""
GATEWAY_DEVICE = "hw-gw"
"""Name of the device that holds the node's gateway address. Packets for unassigned addresses in the
gateway subnet are routed to it.
"""
INGRESS_DEVICE = "vx-ing"
NETWORK_BRIDGE = "br0"
NETWORK_TUNNEL = "vx0"
WIREGUARD_DEVICE = "hw-wg"
"""Name of the node's WireGuard device, the only link in the WireGuard namespace."""
TEMPORARY_TUNNEL_PREFIX = "hw-vx"
"""Prefix that, followed by the VNI, names a new VXLAN device until it is renamed in its namespace.
"""
PORT_PREFIX = "hv"
"""Name prefix of the outer end of a sandbox's veth pair. It is followed by 12 hex digits."""

MARK = 0x48570000
"""Base of the firewall marks ("HW" in ASCII) for connections that entered through another node. The
entry node's index is added to it.
"""
MARK_MASK = 0xFFFFF000
ROUTE_TABLE = 0x4857
"""ID of the routing table for packets marked with `MARK`, and the priority of its routing rule."""
PEER_ROUTE_TABLE_BASE = 0x48570000
"""Base ID of the per-node routing tables that are used if the kernel has no egress hook. The entry
node's index is added to it.
"""
PROXY_MARK = 0x48571000
"""Firewall mark of connections that the HTTPS proxy opens with a client's source address."""
PROXY_ROUTE_TABLE = 0x4858
"""ID of the routing table for replies to the HTTPS proxy, and the priority of its routing rule."""
INSIDE_GROUP = 0x4857
"""Link group of the sandbox uplinks and the ingress VXLAN device. Firewall rules match on it."""
REMOVAL_GROUP = 0x4858
"""Temporary link group that is used to delete many links in one request."""
UPLINK_MAC = "02:fe:01:00:00:01"
"""MAC address of the node's end of every uplink. It is fixed, so neither end needs ARP."""
RESOLVER = ("127.0.0.11", 53)
"""Address and port of the name server in a sandbox's /etc/resolv.conf, as in Docker."""
RESOLVER_LISTENER = ("127.0.0.11", 61_053)
"""Address on which the embedded DNS resolver listens. The port is unassigned and above the
ephemeral range.
"""
REJECT_ADDRESS = IPv4Address("127.72.87.1")
"""Loopback address to which connections to a VIP without backends are redirected.

They are then rejected on input. Rejecting them on output would make a UDP `send` fail with EPERM
instead of ECONNREFUSED.
"""
RETURN_MAC = "02:fe:00:00:ff:fe"
"""MAC address of the placeholder next hop for replies that return to their entry node."""

_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")


def network_path(directory: Path, network: str) -> Path:
    """Return the path at which an overlay network's namespace is pinned."""
    return directory / f"n-{_checked(network)}"


def wireguard_path(directory: Path) -> Path:
    """Return the path at which the WireGuard namespace is pinned."""
    return directory / "sealed"


def sandbox_path(directory: Path, sandbox: str) -> Path:
    """Return the path at which a sandbox's network namespace is pinned."""
    return directory / f"t-{_checked(sandbox)}"


def port_name(sandbox: str, number: int) -> str:
    """Return the node-unique name of the outer veth end for a sandbox's interface `number`."""
    digest = hashlib.sha256(f"{sandbox}/{number}".encode()).hexdigest()
    return PORT_PREFIX + digest[:12]


def interface_name(number: int) -> str:
    """Return the name of interface `number` inside its sandbox, such as `eth0`."""
    return f"eth{number}"


def vip_chain(vip: str) -> str:
    """Return the name of the nftables chain that load-balances a VIP."""
    return "vip_" + vip.replace(".", "_")


def port_chain(protocol: str, port: int | str) -> str:
    """Return the name of the nftables chain that load-balances a published port."""
    return f"port_{protocol}_{port}"


def is_port_name(name: str) -> bool:
    """Return whether a device name is that of the outer end of a sandbox's veth pair."""
    return re.fullmatch(PORT_PREFIX + "[0-9a-f]{12}", name) is not None


def _checked(identifier: str) -> str:
    if _ID.fullmatch(identifier) is None:
        raise ValueError(
            f"invalid network or sandbox ID {identifier!r}: expected up to 128 letters, digits, "
            "'_', '.' or '-', starting with a letter or digit"
        )
    return identifier
