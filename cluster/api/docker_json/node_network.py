"""Network options of one task, and the networks that every node has by itself (pure).

Docker has `bridge`, `host` and `none` on each node, and services may name them. They are no objects
of the cluster; clients see them with their names as ids.
"""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address

from cluster.api.docker_json.fields import Fields, Json
from cluster.api.docker_json.formats import timestamp
from cluster.model.container import HOST_GATEWAY, DnsOptions, NodeNetwork
from cluster.model.errors import InvalidArgumentError
from cluster.model.service import NetworkAttachmentSpec, PortSpec

RESOLVERS_MAX = 3
"""What resolv.conf(5) takes, and what is asked upstream."""
_DRIVERS = {NodeNetwork.BRIDGE: "bridge", NodeNetwork.HOST: "host", NodeNetwork.NONE: "null"}


def read_dns_options(container: Fields) -> DnsOptions:
    """Return the DNS options of a ContainerSpec. Raises Invalid."""
    config = container.fields("DNSConfig")
    servers, search = config.texts("Nameservers"), config.texts("Search")
    for server in servers:
        _check_address(config.path("Nameservers"), server)
    if len(servers) > RESOLVERS_MAX:
        raise InvalidArgumentError(
            f"{config.path('Nameservers')}: {RESOLVERS_MAX} at most, not {len(servers)}"
        )
    options = config.texts("Options")
    for word in (*search, *options):
        if word.split() != [word]:
            raise InvalidArgumentError(
                f"{config.path('Search')}, Options: {word!r} is not one word"
            )
    return DnsOptions(servers, search, options)


def dns_options_view(options: DnsOptions) -> Json:
    """Return DNS options as they are asked for; empty where nothing is."""
    view = {
        "Nameservers": list(options.servers),
        "Search": list(options.search),
        "Options": list(options.options),
    }
    return {key: value for key, value in view.items() if value}


def read_hosts(container: Fields) -> tuple[tuple[str, str], ...]:
    """Return (address or `host-gateway`, name) of each further line of /etc/hosts. Raises Invalid.

    Lines are as in hosts(5): `192.0.2.1 one two`.
    """
    lines: list[tuple[str, str]] = []
    for line in container.texts("Hosts"):
        address, *names = line.split() or [""]
        if address != HOST_GATEWAY:
            _check_address(f"{container.path('Hosts')}: {line!r}", address)
        lines.extend((address, name) for name in names)
    return tuple(lines)


def split_networks(
    attachments: Sequence[NetworkAttachmentSpec], ports: Sequence[PortSpec]
) -> tuple[tuple[NetworkAttachmentSpec, ...], NodeNetwork | None]:
    """Return the attachments to the cluster's networks, and the node's network, if one is named.

    ports: those that the service publishes.

    Raises:
        Invalid: they cannot be had together.
    """
    names = {str(network) for network in NodeNetwork}
    own = [NodeNetwork(a.target) for a in attachments if a.target in names]
    others = tuple(a for a in attachments if a.target not in names)
    if not own:
        return others, None
    if own != [NodeNetwork.BRIDGE] and len(attachments) > 1:
        raise InvalidArgumentError(
            f"network {own[0]} cannot be combined with others: name it alone"
        )
    if own != [NodeNetwork.BRIDGE] and ports:
        why = (
            "its tasks listen on their node's own ports"
            if own == [NodeNetwork.HOST]
            else "nobody can reach its tasks"
        )
        raise InvalidArgumentError(f"a service on network {own[0]} cannot publish ports: {why}")
    return others, own[0]


def node_network_view(network: NodeNetwork) -> Json:
    """Return one of a node's own networks as `GET /networks/{id}` shows it."""
    return {
        "Name": network.value,
        "Id": network.value,
        "Created": timestamp(0.0),
        "Scope": "local",
        "Driver": _DRIVERS[network],
        "EnableIPv4": True,
        "EnableIPv6": False,
        "IPAM": {"Driver": "default", "Options": None, "Config": []},
        "Internal": False,
        "Attachable": False,
        "Ingress": False,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": False,
        "Containers": {},
        "Options": {},
        "Labels": {},
    }


def _check_address(where: str, text: str) -> None:
    try:
        ip_address(text)
    except ValueError:
        raise InvalidArgumentError(f"{where}: no IP address") from None
