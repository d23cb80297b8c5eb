"""Converts a task's DNS and hosts options, and the predefined node-local networks (pure).

As in Docker, every node has the networks `bridge`, `host` and `none`, and services may attach to
them. They are not stored in the cluster state; the model refers to them by name, and the API gives
them the same fixed IDs on every node.
"""

from collections.abc import Mapping, Sequence
from hashlib import sha256
from ipaddress import ip_address

from cluster.formats.engine_api.fields import Fields, Json
from cluster.formats.engine_api.values import timestamp
from cluster.model.container import HOST_GATEWAY, DnsOptions, NodeNetwork
from cluster.model.errors import InvalidArgumentError
from cluster.model.service import NetworkAttachmentSpec, PortSpec
from cluster.model.task import SHORT_ID_LENGTH

RESOLVERS_MAX = 3
"""Maximum number of upstream DNS servers for a task, as in resolv.conf(5)."""
_DRIVERS = {NodeNetwork.BRIDGE: "bridge", NodeNetwork.HOST: "host", NodeNetwork.NONE: "null"}
NODE_NETWORK_IDS: Mapping[str, str] = {
    network.value: f"0000{sha256(network.encode()).hexdigest()[4:]}" for network in NodeNetwork
}
"""The ID of each predefined network, by name.

Ansible mistakes a network name for any ID that starts with it, which the zeros make unlikely.
"""


def find_node_network(text: str) -> NodeNetwork | None:
    """Return the predefined network with the given name, ID or short ID, or None."""
    is_id = len(text) >= SHORT_ID_LENGTH
    for name, network_id in NODE_NETWORK_IDS.items():
        if text == name or (is_id and network_id.startswith(text)):
            return NodeNetwork(name)
    return None


def read_dns_options(container: Fields) -> DnsOptions:
    """Parse the `DNSConfig` of a ContainerSpec.

    Raises:
        InvalidArgumentError: If a server is not an IP address, there are too many servers, or a
            search domain or option contains whitespace.
    """
    config = container.fields("DNSConfig")
    servers, search = config.texts("Nameservers"), config.texts("Search")
    for server in servers:
        _check_address(config.path("Nameservers"), server)
    if len(servers) > RESOLVERS_MAX:
        raise InvalidArgumentError(
            f"invalid {config.path('Nameservers')}: expected at most {RESOLVERS_MAX} servers, "
            f"not {len(servers)}"
        )
    options = config.texts("Options")
    for word in (*search, *options):
        if word.split() != [word]:
            raise InvalidArgumentError(
                f"invalid DNS search domain or option {word!r}: expected a single word"
            )
    return DnsOptions(servers, search, options)


def dns_options_view(options: DnsOptions) -> Json:
    """Return DNS options as Docker's `DNSConfig` object, omitting empty lists."""
    view = {
        "Nameservers": list(options.servers),
        "Search": list(options.search),
        "Options": list(options.options),
    }
    return {key: value for key, value in view.items() if value}


def read_hosts(container: Fields) -> tuple[tuple[str, str], ...]:
    """Parse the extra /etc/hosts lines of a ContainerSpec, such as `192.0.2.1 one two`.

    Returns:
        One (address, name) pair per name. The address may be the literal `host-gateway`.

    Raises:
        InvalidArgumentError: If a line does not start with an IP address, as hosts(5) requires.
    """
    lines: list[tuple[str, str]] = []
    for line in container.texts("Hosts"):
        address, *names = line.split() or [""]
        if address != HOST_GATEWAY:
            _check_address(f"address in {container.path('Hosts')}", address)
        lines.extend((address, name) for name in names)
    return tuple(lines)


def split_networks(
    attachments: Sequence[NetworkAttachmentSpec], ports: Sequence[PortSpec]
) -> tuple[tuple[NetworkAttachmentSpec, ...], NodeNetwork | None]:
    """Separate a task's overlay network attachments from its node-local network.

    Args:
        attachments: All networks that the task spec names.
        ports: The service's published ports.

    Returns:
        The overlay attachments, and `bridge`, `host` or `none` if one of them is named.

    Raises:
        InvalidArgumentError: If `host` or `none` is combined with another network or with published
            ports.
    """
    own = [network for a in attachments if (network := find_node_network(a.target))]
    others = tuple(a for a in attachments if not find_node_network(a.target))
    if not own:
        return others, None
    if own != [NodeNetwork.BRIDGE] and len(attachments) > 1:
        raise InvalidArgumentError(f"network {own[0]} cannot be combined with other networks")
    if own != [NodeNetwork.BRIDGE] and ports:
        why = (
            "its tasks listen directly on the host's ports"
            if own == [NodeNetwork.HOST]
            else "its tasks have no network access"
        )
        raise InvalidArgumentError(f"a service on network {own[0]} cannot publish ports: {why}")
    return others, own[0]


def node_network_view(network: NodeNetwork) -> Json:
    """Return `bridge`, `host` or `none` as the response to `GET /networks/{id}`."""
    return {
        "Name": network.value,
        "Id": NODE_NETWORK_IDS[network],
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
        raise InvalidArgumentError(f"invalid {where} {text!r}: expected an IP address") from None
