"""Plans the published ports that the proxy relays as raw TCP or UDP, in ranges (pure)."""

from collections.abc import Collection, Hashable
from ipaddress import IPv4Address
from itertools import groupby
from operator import attrgetter, itemgetter

from dataplane.access import IPV6, of_family
from dataplane.memo import Memo
from dataplane.plan import Protocol, PublishedPort
from dataplane.port_ranges import format_range, runs
from dataplane.proxy.routes import (
    UDP,
    V6,
    ProtocolMode,
    ProxyBackend,
    ProxyPort,
    ProxyRoute,
    wildcard,
)

_SETTINGS = attrgetter("balancing", "access", "reserved")
"""The fields of a `PublishedPort` that all ports of one `ProxyPort` share."""


def plain_ports(
    memo: Memo, ports: Collection[PublishedPort], versions: Collection[int]
) -> tuple[ProxyPort, ...]:
    """Convert published ports to proxy ports that forward raw TCP or UDP.

    Args:
        memo: Supplies the ports that have not changed.
        ports: The node's published ports.
        versions: The IP versions of the clients that the proxy serves.
    """
    if not versions:
        return ()
    relayed = [it for it in ports if it.protocol is not Protocol.SCTP]
    places = memo.map("", _place, relayed)
    served: dict[tuple[Protocol, int], tuple[PublishedPort, int]] = {}
    for run in runs(zip(places, relayed, strict=True), itemgetter(0)):
        for _, (first, *rest) in groupby([port for _, port in run], _SETTINGS):
            served[first.protocol, first.port] = (first, 1 + len(rest))
    planned = (memo.each(version, _plain_port, served, version) for version in versions)
    return tuple([port for each in planned for port in each.values()])


def _place(port: PublishedPort) -> tuple[Hashable, int]:
    """Return a value that is equal for ports that lead to one range, and the port's number."""
    backends = tuple([(int(it.address), it.port - port.port) for it in port.backends])
    return (port.protocol, backends), port.port


def _plain_port(run: tuple[PublishedPort, int], version: int) -> ProxyPort:
    port, count = run
    number = port.port  # the proxy's port numbers also encode the protocol and the IP version
    if port.protocol is Protocol.UDP:
        number += UDP
    if version == IPV6:
        number += V6
    name = f":{format_range(port.port, count)}/{port.protocol}"
    access = port.access
    route = ProxyRoute(
        name, _backends(port), ProtocolMode.PLAIN, balancing=port.balancing, access=access
    )
    # Binding one address leaves the port closed, and free for other programs, on all others.
    match of_family(access.addresses, version):
        case [only] if only.num_addresses == 1 and not only.is_link_local:
            address = str(only.network_address)
        case _:
            address = wildcard(number)
    # The proxy could take the port of a host program while that restarts.
    is_listening = access.admits_family(version) and not of_family(port.reserved, version)
    return ProxyPort(number, (route,), address=address, is_listening=is_listening, count=count)


def _backends(port: PublishedPort) -> tuple[ProxyBackend, ...]:
    backends = [
        ProxyBackend(backend.address, backend.port)
        for backend in port.backends
        if isinstance(backend.address, IPv4Address)
    ]
    return tuple(sorted(backends))
