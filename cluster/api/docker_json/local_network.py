"""Renders the parts of `network inspect` that a node knows without a manager."""

from collections.abc import Iterable, Iterator

from cluster.api.docker_json.container import (
    Container,
    ContainerState,
    endpoints_of,
    gateway_endpoint,
)
from cluster.endpoint_records.build import ingress_ports
from cluster.endpoint_records.records import EndpointRecord, Phase, decode_body
from cluster.formats.engine_api.fields import Json
from cluster.model.assignment import Assignment, ClusterInfo, NodeInfo
from cluster.model.ids import NetworkId, NodeId
from cluster.model.network import Network
from cluster.model.node import NodeState
from cluster.model.service import each_port
from cluster.model.syntax.text import printable
from cluster.model.task import container_id, is_ended, task_name

type Announcement = tuple[str, NodeId, EndpointRecord]
"""A gossip scope, and a record that a node has published in it."""


def known_networks(assignment: Assignment, info: ClusterInfo) -> dict[NetworkId, Network]:
    """Return the overlay networks that a worker shows: ingress, and those that its tasks use."""
    tasks = (task for task in assignment.tasks.values() if not is_ended(task.status.state))
    used = {attachment.network for task in tasks for attachment in task.attachments}
    ingress = {} if info.ingress is None else {info.ingress.id: info.ingress}
    return ingress | {key: it for key, it in assignment.networks.items() if key in used}


def containers_view(
    containers: Iterable[Container], network_id: str, *, is_ingress: bool = False
) -> Json:
    """Return a network's `Containers`: the running containers of this node, by container ID.

    Args:
        containers: The node's containers.
        network_id: The ID of an overlay network or a predefined network.
        is_ingress: Whether it is the ingress network. That lists the containers behind published
            ports, each with the address at which it receives their traffic.
    """
    return {
        container_id(container.task.id): _container(container, endpoint)
        for container in containers
        if container.state is ContainerState.RUNNING
        for endpoint in (
            _ingress_endpoints(container) if is_ingress else endpoints_of(container).values()
        )
        if is_ingress or endpoint["NetworkID"] == network_id
    }


def _ingress_endpoints(container: Container) -> list[Json]:
    service = container.assignment.services.get(container.task.service)
    return [gateway_endpoint(container)] if service is not None and ingress_ports(service) else []


def _container(container: Container, endpoint: Json) -> Json:
    def with_prefix(address_key: str, length_key: str) -> str:
        return f"{endpoint[address_key]}/{endpoint[length_key]}" if endpoint[address_key] else ""

    return {
        "Name": printable(task_name(container.task)),
        "EndpointID": endpoint["EndpointID"],
        "MacAddress": endpoint["MacAddress"],
        "IPv4Address": with_prefix("IPAddress", "IPPrefixLen"),
        "IPv6Address": with_prefix("GlobalIPv6Address", "GlobalIPv6PrefixLen"),
    }


def own_announcements(assignment: Assignment) -> Iterator[Announcement]:
    """Yield the records of this node's unfinished tasks."""
    for task in assignment.tasks.values():
        if task.node is not None and not is_ended(task.status.state):
            for allocation in assignment.allocations.get(task.id, ()):
                yield allocation.scope, task.node, decode_body(allocation.body, Phase.SERVING)


def peer_nodes(
    network: Network, info: ClusterInfo, announced: Iterable[Announcement]
) -> list[NodeInfo]:
    """Return the nodes with an endpoint on the network; for ingress, all that are not down."""
    if network.spec.ingress:
        return [node for node in info.nodes if node.state is not NodeState.DOWN]
    owners = {owner for scope, owner, _ in announced if scope == network.id}
    return [node for node in info.nodes if node.id in owners]


def services_view(
    network: Network, assignment: Assignment, info: ClusterInfo, announced: Iterable[Announcement]
) -> Json:
    """Return the `Services` of a verbose inspect on a worker, with the tasks known from gossip.

    Published ports are listed only for the services that have a task on this node.
    """
    addresses = {node.id: node.address for node in info.nodes}
    records = [(owner, record) for scope, owner, record in announced if scope == network.id]
    services: Json = {}
    for key, entry in assignment.directory.get(network.id, {}).items():
        ports = assignment.services[key].endpoint.ports if key in assignment.services else ()
        services[entry.name] = {
            "VIP": entry.vip,
            "Ports": [
                f"Target: {port.target_port}, Publish: {port.published_port}"
                for port in each_port(ports)
            ],
            "LocalLBIndex": 0,
            "Tasks": [
                {
                    "Name": record.task_name,
                    "EndpointID": record.task,
                    "EndpointIP": str(record.address),
                    "Info": {"Host IP": addresses.get(owner, "")},
                }
                for owner, record in records
                if record.service == key
            ],
        }
    return dict(sorted(services.items()))
