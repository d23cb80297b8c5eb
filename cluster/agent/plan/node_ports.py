"""Finds the ports that a node keeps its tasks away from (pure). See `docs/design/data-plane.md`."""

from collections.abc import Container, Iterable
from ipaddress import ip_address

from cluster.agent.plan.port_access import Port
from cluster.model.assignment import ClusterInfo, NodeInfo
from cluster.model.node import GOSSIP_PORT
from cluster.model.syntax.host_port import split_host_port
from dataplane.addressing import Address
from dataplane.driver import Listener
from dataplane.plan import Protocol

_PROXY_PORTS = (("tcp", 80), ("tcp", 443))
_DEFAULT_PORTS = ((Protocol.TCP, 2377), (Protocol.TCP, GOSSIP_PORT), (Protocol.UDP, GOSSIP_PORT))
"""Workers, and managers behind port forwarding, may use these although no manager says so."""


def cluster_ports(
    info: ClusterInfo, own: NodeInfo, published: Container[Port]
) -> frozenset[tuple[Protocol, int]]:
    """Return the ports of the control, gossip and tunnel traffic between nodes.

    Other workers' gossip ports are left to `gossip_endpoints`. A worker reports its own port and
    addresses, so it could otherwise cut all tasks off from any server.
    """
    managers = [it for it in info.nodes if it.manager_address]
    gossip = {it.gossip_port for it in (own, *managers)}
    control = {split_host_port(it.manager_address)[1] for it in managers}
    tunnels = {info.data_path_port, info.encrypted_path_port} - {0}
    tcp = [(Protocol.TCP, it) for it in gossip | control]
    udp = [(Protocol.UDP, it) for it in gossip | tunnels]
    return frozenset(it for it in _DEFAULT_PORTS if it not in published).union(tcp, udp)


def gossip_endpoints(info: ClusterInfo) -> frozenset[tuple[Address, int]]:
    """Return the custom gossip ports, each with the address that its node has proven to have."""
    verified = (it for it in info.nodes if it.has_verified_gossip_port)
    return frozenset((ip_address(it.address.partition("%")[0]), it.gossip_port) for it in verified)


def host_ports(
    listeners: Iterable[Listener], published: Iterable[Port], *, is_rootless: bool
) -> frozenset[tuple[Protocol, int]]:
    """Return the ports at which the host's own sockets expect clients."""
    # A rootless node's proxy binds the published ports. The listeners there include the sockets
    # that pasta opens for the tasks' own UDP flows.
    listening = ((it.protocol, it.port) for it in listeners if not it.bound.is_loopback)
    ports = (*_PROXY_PORTS, *(published if is_rootless else listening))
    return frozenset((Protocol(protocol), port) for protocol, port in ports)
