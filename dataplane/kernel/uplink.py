"""Reads the machine's own devices: addresses, routes, and their MTU."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections import defaultdict
from collections.abc import AsyncGenerator
from ipaddress import IPv4Network, collapse_addresses

from dataplane.addressing import Address
from dataplane.kernel.names import GATEWAY_DEVICE, INGRESS_DEVICE, is_port_name
from dataplane.kernel.netlink import dumps
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import NETLINK_ROUTE, Channel

_RTMGRP_IPV4_IFADDR = 0x10
"""Notifications of IPv4 addresses that come and go (rtnetlink(7))."""
_NOTIFICATION_BYTES_MAX = 1 << 16
_LOOPBACK = "lo"
_PREFIX_LENGTH_MIN = 8
_OWN_DEVICES = (GATEWAY_DEVICE, INGRESS_DEVICE)


def own_addresses() -> dict[str, tuple[str, ...]]:
    """Return the IPv4 addresses of every device that has one, primary ones first; not of our own.

    Raises:
        OSError: the kernel does not tell.
    """
    links, addresses = _read()
    names = {link.index: link.name for link in links}
    found: defaultdict[str, list[str]] = defaultdict(list)
    for held in addresses:
        found[names.get(held.index, "")].append(str(held.address))
    return {name: tuple(texts) for name, texts in found.items() if name not in _OWN_DEVICES}


def own_networks() -> tuple[IPv4Network, ...]:
    """Return the networks that this machine has addresses in or routes to, but for our own.

    Raises:
        OSError: the kernel does not tell.
    """
    with Channel() as channel:
        links = dumps.read_links(channel.dump(rt.list_links()))
        routes = dumps.read_routes(channel.dump(rt.list_routes()))
    others = {
        link.index
        for link in links
        if link.name not in (_LOOPBACK, *_OWN_DEVICES) and not is_port_name(link.name)
    }
    # Wider ones (VPNs have 0.0.0.0/1 and 128.0.0.0/1) lead to the rest of the world.
    found = (r.destination for r in routes if r.index in others)
    kept = (n for n in found if n.prefixlen >= _PREFIX_LENGTH_MIN and not n.is_multicast)
    return tuple(collapse_addresses(kept))


async def address_changes() -> AsyncGenerator[None]:
    """Yield at once, and whenever a device's IPv4 addresses have changed.

    Raises:
        OSError: the kernel does not tell.
    """
    kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    with socket.socket(socket.AF_NETLINK, kind, NETLINK_ROUTE) as notifications:
        notifications.bind((0, _RTMGRP_IPV4_IFADDR))
        loop = asyncio.get_running_loop()
        while True:
            yield
            try:
                await loop.sock_recv(notifications, _NOTIFICATION_BYTES_MAX)
            except OSError as error:
                if error.errno != errno.ENOBUFS:  # there were more than it could keep: look
                    raise


def device_mtu(address: Address) -> int | None:
    """Return the MTU of the device that has `address`; None: there is no device.

    Behind address translation no device has: then it is the least of all that have others.

    Raises:
        OSError: the kernel does not tell.
    """
    links, addresses = _read()
    mtus = {link.index: link.mtu for link in links if link.name not in (_LOOPBACK, *_OWN_DEVICES)}
    held = {holder.address: mtus[holder.index] for holder in addresses if holder.index in mtus}
    return held.get(address, min(held.values(), default=None))


def _read() -> tuple[list[dumps.Link], list[dumps.LinkAddress]]:
    with Channel() as channel:
        links = dumps.read_links(channel.dump(rt.list_links()))
        return links, dumps.read_addresses(channel.dump(rt.list_addresses()))
