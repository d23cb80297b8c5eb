"""Renders a node's tasks as containers in Docker's JSON."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from ipaddress import IPv4Network, ip_address, ip_network
from pathlib import Path

from cluster.api.backend.local_node import LocalTasks
from cluster.api.docker_json.run.config import config_view, host_config_view, mounts_view
from cluster.api.docker_json.run.settings import read_port, verbatim_config
from cluster.endpoint_records.build import gateway_address
from cluster.formats.engine_api.fields import Fields, Json, as_list, as_object
from cluster.formats.engine_api.health import health_view
from cluster.formats.engine_api.node_network import NODE_NETWORK_IDS
from cluster.formats.engine_api.values import timestamp
from cluster.formats.images.image import Image, ImageConfig
from cluster.model.assignment import Assignment
from cluster.model.container import NodeNetwork, command_line, is_container_image
from cluster.model.network import Network, SubnetSpec
from cluster.model.service import NetworkAttachmentSpec, PortSpec, PublishMode, each_port
from cluster.model.standalone import ProcessHistory
from cluster.model.syntax.units import human_duration
from cluster.model.task import (
    SHORT_ID_LENGTH,
    Health,
    HealthReport,
    Task,
    TaskState,
    can_use_ipv6,
    container_id,
    has_process,
    hostname,
    is_ended,
    is_out_of_memory,
    is_restarting,
    is_standalone,
    task_name,
)
from cluster.state.task_networks import is_on_bridge
from dataplane.access import networks
from dataplane.addressing import endpoint_mac


class ContainerState(StrEnum):
    """The subset of Docker's container states that a task can be in."""

    CREATED = "created"
    RUNNING = "running"
    RESTARTING = "restarting"
    EXITED = "exited"


@dataclass(frozen=True, slots=True)
class Container:
    """A task together with the node-local state needed to present it as a Docker container."""

    task: Task
    """The task, including its latest status."""
    assignment: Assignment
    """The tasks, networks and services that the managers have sent to this node.

    It is used to look up the task's networks and service.
    """
    health: HealthReport = HealthReport()
    image: Image | None = None
    """The task's image, or None if it has no container image or the image is not on this node."""
    subnet: IPv4Network | None = None
    """The subnet that connects this node's tasks to the host, or None if it is not allocated yet.

    The API presents it as Docker's `bridge` network.
    """
    history: ProcessHistory = ProcessHistory()
    volumes: Mapping[str, tuple[str, Path]] = field(default_factory=dict)
    """The name and the host directory of each of the task's volumes, by mount target."""

    @property
    def state(self) -> ContainerState | None:
        """The container's state, or None if the task has no container."""
        return container_state(self.task)

    @property
    def config(self) -> ImageConfig:
        """The image's default run configuration; empty if there is no image."""
        return self.image.config if self.image else ImageConfig()

    @property
    def command(self) -> tuple[str, ...]:
        """The full command line, with the image's entry point and command as defaults."""
        spec, image = self.task.spec, self.config
        return command_line(spec.entry_point, spec.command, image.entry_point, image.command)


def container_of(local: LocalTasks, task: Task) -> Container:
    """Combine a local task with its health, image and network details."""
    image = local.runtime.image(task.id)
    has_volumes = task.spec.mounts or (image is not None and image.config.volumes)
    return Container(
        task,
        local.assignment,
        local.health(task.id),
        image,
        local.subnet,
        local.containers.history(task.id),
        local.volumes(task.id) if has_volumes else {},
    )


def container_state(task: Task) -> ContainerState | None:
    """Return the state of a task's container, or None if no container has been created for it."""
    state = task.status.state
    if is_restarting(task.status):
        return ContainerState.RESTARTING
    if has_process(task.status):
        return ContainerState.RUNNING
    if state in (TaskState.READY, TaskState.STARTING):
        return ContainerState.CREATED
    has_exited = is_ended(state) and state < TaskState.REJECTED
    is_orphan = state is TaskState.ORPHANED and is_standalone(task)  # it can be started again
    return ContainerState.EXITED if has_exited or is_orphan else None


def is_active(task: Task) -> bool:
    """Return whether a task's container is running or waits for a restart (Docker's `Running`)."""
    return container_state(task) in (ContainerState.RUNNING, ContainerState.RESTARTING)


def labels_of(container: Container) -> dict[str, str]:
    """Return the labels of the image and the task, plus Swarm's `com.docker.swarm.*` labels.

    Standalone containers do not get the Swarm labels.
    """
    task = container.task
    own = {**dict(container.config.labels), **task.spec.labels}
    if is_standalone(task):
        return own
    return {
        **own,
        "com.docker.swarm.node.id": task.node or "",
        "com.docker.swarm.service.id": task.service,
        "com.docker.swarm.service.name": task.service_name,
        "com.docker.swarm.task": "",
        "com.docker.swarm.task.id": task.id,
        "com.docker.swarm.task.name": task_name(task),
    }


def container_summary(container: Container, now: float) -> Json:
    """Return a container as an item of `GET /containers/json`.

    Args:
        container: The container to render.
        now: Current Unix time in seconds, used for the uptime in `Status`.
    """
    task = container.task
    return {
        "Id": container_id(task.id),
        "Names": [f"/{task_name(task)}"],
        "Image": task.spec.image,
        "ImageID": _image_id(container),
        "Command": " ".join(container.command),
        "Created": int(task.meta.created_at),
        "Ports": ports_of(container),
        "Labels": labels_of(container),
        "State": container.state or "",
        "Status": _status_text(container, now),
        "HostConfig": {"NetworkMode": _network_mode(container)},
        "NetworkSettings": {"Networks": endpoints_of(container)},
        "Mounts": mounts_view(task, container.volumes),
    }


def container_view(container: Container, pid: int) -> Json:
    """Return the response to `GET /containers/{id}/json`. `pid` is 0 or that of the command."""
    task = container.task
    path, *arguments = container.command or ("",)
    return {
        "Id": container_id(task.id),
        "Created": timestamp(task.meta.created_at),
        "Path": path,
        "Args": arguments,
        "State": _state(container, pid),
        "Image": _image_id(container),
        "Name": f"/{task_name(task)}",
        "RestartCount": container.history.retries,
        "Driver": "overlay2",
        "Platform": "linux",
        "HostConfig": host_config_view(task, _network_mode(container)),
        "Mounts": mounts_view(task, container.volumes),
        "Config": config_view(task, container.config, labels_of(container)),
        "NetworkSettings": {
            "Ports": _port_map(container),
            **_bridge_address(container),
            "Networks": endpoints_of(container),
        },
    }


def _state(container: Container, pid: int) -> Json:
    state, status, history = container.state, container.task.status, container.history
    # Without a history, the time of the status is the best estimate.
    started_at = history.started_at or (status.timestamp if is_active(container.task) else 0)
    finished_at = history.finished_at or (status.timestamp if state is ContainerState.EXITED else 0)
    view: Json = {
        "Status": state or "",
        "Running": is_active(container.task),
        "Paused": False,
        "Restarting": state is ContainerState.RESTARTING,
        "OOMKilled": is_out_of_memory(status),
        "Dead": False,
        "Pid": pid,
        "ExitCode": status.exit_code,
        "Error": status.error,
        "StartedAt": timestamp(started_at),
        "FinishedAt": timestamp(finished_at),
    }
    if container.health.health is not Health.NONE:
        view["Health"] = health_view(container.health)
    return view


def _status_text(container: Container, now: float) -> str:
    status = container.task.status
    since = human_duration(max(0.0, now - status.timestamp))
    match container.state:
        case ContainerState.RUNNING:
            health = container.health.health
            shown = "health: starting" if health is Health.STARTING else health.value
            return f"Up {since}" + (f" ({shown})" if health is not Health.NONE else "")
        case ContainerState.RESTARTING:
            return f"Restarting ({status.exit_code}) {since} ago"
        case ContainerState.EXITED:
            return f"Exited ({status.exit_code}) {since} ago"
        case _:
            return "Created"


def _image_id(container: Container) -> str:
    """Return the image ID, never a reference, which clients would truncate like an ID."""
    image = container.task.spec.image
    if container.image:
        return container.image.id
    return image.partition("@")[2] if is_container_image(image) else image


def _network_mode(container: Container) -> str:
    return next(iter(endpoints_of(container)))


def endpoints_of(container: Container) -> dict[str, Json]:
    """Return the container's endpoints by network name."""
    task, assignment = container.task, container.assignment
    addresses = {attachment.network: attachment.address for attachment in task.attachments}
    requests = [
        NetworkAttachmentSpec(attachment.network, attachment.aliases, attachment.address)
        for attachment in task.attachments
    ]
    if is_standalone(task):
        requests = list(task.spec.networks)
        addresses = {} if is_ended(task.status.state) else addresses
    found: dict[str, Json] = {}
    for requested in requests:
        network = assignment.networks.get(requested.target)
        if network is None or not network.subnet:
            continue
        address = addresses.get(network.id, "")
        subnet = network.subnet_of(address) if address else SubnetSpec("")
        static = {"IPv4Address": requested.address, "IPv6Address": requested.address6}
        found[network.spec.name] = {
            **_endpoint(container, network.id, address, subnet.gateway, subnet.subnet),
            **(_ipv6_endpoint(network, address) if can_use_ipv6(task) else {}),
            "IPAMConfig": {key: value for key, value in static.items() if value} or None,
            "Aliases": [*requested.aliases],
            "DNSNames": list(dict.fromkeys([task_name(task), *requested.aliases, hostname(task)])),
        }
    own = str(task.spec.options.network or NodeNetwork.BRIDGE)
    if not found or (is_standalone(task) and is_on_bridge(task)):
        return {own: gateway_endpoint(container), **found}
    return found


def add_legacy_aliases(view: Json, task: Task) -> None:
    """Add the short ID and the hostname to the aliases in a `container_view`, for API 1.44."""
    names = (container_id(task.id)[:SHORT_ID_LENGTH], hostname(task))
    networks = Fields(view).fields("NetworkSettings").fields("Networks")
    for endpoint in map(as_object, networks.raw().values()):
        if endpoint and (aliases := as_list(endpoint["Aliases"])) is not None:
            endpoint["Aliases"] = list(dict.fromkeys([*aliases, *names]))


def gateway_endpoint(container: Container) -> Json:
    """Return the endpoint on the container's node-local network, which is `bridge` by default."""
    own = str(container.task.spec.options.network or NodeNetwork.BRIDGE)
    return _endpoint(container, NODE_NETWORK_IDS[own], *_own_address(container))


def _endpoint(
    container: Container, network_id: str, address: str, gateway: str, subnet: str
) -> Json:
    return {
        "IPAMConfig": None,
        "Links": None,
        "Aliases": None,
        "DNSNames": None,
        "NetworkID": network_id,
        "EndpointID": container_id(container.task.id),
        "Gateway": gateway,
        "IPAddress": address,
        "IPPrefixLen": ip_network(subnet, strict=False).prefixlen if subnet else 0,
        "IPv6Gateway": "",
        "GlobalIPv6Address": "",
        "GlobalIPv6PrefixLen": 0,
        "MacAddress": endpoint_mac(ip_address(address)) if address else "",
        "DriverOpts": None,
    }


def _ipv6_endpoint(network: Network, address: str) -> Json:
    own, gateway = network.address6(address), network.address6(network.gateway)
    if own is None or gateway is None:
        return {}
    return {
        "IPv6Gateway": str(gateway.ip),
        "GlobalIPv6Address": str(own.ip),
        "GlobalIPv6PrefixLen": own.network.prefixlen,
    }


def _own_address(container: Container) -> tuple[str, str, str]:
    """Return the container's node-local address, gateway and subnet, or three empty strings."""
    subnet = container.subnet
    if subnet is None or container.state is not ContainerState.RUNNING:
        return "", "", ""
    address = gateway_address(container.task, container.assignment.networks, subnet)
    return ("", "", "") if address is None else (str(address), str(subnet[1]), str(subnet))


def _bridge_address(container: Container) -> Json:
    """Return the legacy top-level copy of the `bridge` endpoint in `NetworkSettings`."""
    bridge = endpoints_of(container).get(NodeNetwork.BRIDGE, {})
    keys = ("Gateway", "IPAddress", "IPPrefixLen", "MacAddress")
    return {key: bridge[key] for key in keys if key in bridge}


def _open_ports(container: Container) -> list[tuple[int, str]]:
    """Return the exposed ports that have no binding on this node.

    These include ports published in ingress mode, which belong to the service and not to this
    container.
    """
    task = container.task
    service = container.assignment.services.get(task.service)
    routed = () if service is None else each_port(service.endpoint.ports)
    found = {(number, protocol) for protocol, number in container.config.exposed_ports}
    exposed = verbatim_config(task.container).fields("ExposedPorts").raw()
    found |= {(number, protocol) for protocol, number in map(read_port, exposed)}
    found |= {(p.target_port, p.protocol) for p in routed if p.mode is PublishMode.INGRESS}
    return sorted(found - {(p.target_port, p.protocol) for p in each_port(task.host_ports or ())})


def ports_of(container: Container) -> list[Json]:
    """Return the published and the exposed ports of a running container, as `docker ps` does."""
    if container.state is not ContainerState.RUNNING:
        return []
    bound: list[Json] = [
        {
            "IP": address,
            "PrivatePort": port.target_port,
            "PublicPort": port.published_port,
            "Type": port.protocol,
        }
        for port in each_port(container.task.host_ports or ())
        for address in _host_addresses(port)
    ]
    return bound + [{"PrivatePort": n, "Type": protocol} for n, protocol in _open_ports(container)]


def _port_map(container: Container) -> Mapping[str, object]:
    if is_standalone(container.task) and container.state is not ContainerState.RUNNING:
        return {}
    found: dict[str, list[Json] | None] = {
        f"{number}/{protocol}": None for number, protocol in _open_ports(container)
    }
    for port in each_port(container.task.host_ports or ()):
        key = f"{port.target_port}/{port.protocol}"
        for address in _host_addresses(port):
            binding: Json = {"HostIp": address, "HostPort": str(port.published_port)}
            found[key] = [*(found.get(key) or []), binding]
    return found


def _host_addresses(port: PortSpec) -> list[str]:
    """Return a port's host addresses. Clients cannot parse a prefix, so its first one is used."""
    return [str(it.network_address) for it in networks(port.access.addresses or ("0.0.0.0/0",))]
