"""Renders a node's tasks as containers in Docker's JSON (pure)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import IPv4Network, ip_address, ip_network

from cluster.allocation.build import gateway_address
from cluster.api.backend.local_node import LocalTasks
from cluster.api.docker_json.fields import Json
from cluster.api.docker_json.formats import timestamp
from cluster.api.docker_json.health import health_view
from cluster.api.docker_json.node_network import NODE_NETWORK_IDS
from cluster.images.image import Image, ImageConfig
from cluster.model.assignment import Assignment
from cluster.model.container import Mount, MountKind, NodeNetwork, is_container_image
from cluster.model.health import Health, HealthReport
from cluster.model.network import Network
from cluster.model.service import PortSpec, PublishMode
from cluster.model.task import (
    Task,
    TaskState,
    can_use_ipv6,
    container_id,
    hostname,
    is_ended,
    is_standalone,
    task_name,
)
from cluster.model.units import human_duration
from cluster.state.task_networks import is_on_bridge
from dataplane.access import networks
from dataplane.addressing import endpoint_mac


class ContainerState(StrEnum):
    """The subset of Docker's container states that a task can be in."""

    CREATED = "created"
    RUNNING = "running"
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
        spec = self.task.spec
        if spec.entry_point or not self.image:
            return (*spec.entry_point, *spec.command)
        return (*self.config.entry_point, *(spec.command or self.config.command))


def container_of(local: LocalTasks, task: Task) -> Container:
    """Combine a local task with its health, image and network details."""
    image = local.runtime.image(task.id)
    return Container(task, local.assignment, local.health(task.id), image, local.subnet)


def container_state(task: Task) -> ContainerState | None:
    """Return the state of a task's container, or None if no container has been created for it."""
    state = task.status.state
    if state is TaskState.RUNNING or (state is TaskState.STARTING and task.status.pid):
        return ContainerState.RUNNING
    if state in (TaskState.READY, TaskState.STARTING):
        return ContainerState.CREATED
    has_exited = is_ended(state) and state < TaskState.REJECTED
    return ContainerState.EXITED if has_exited else None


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
        "Ports": _ports(container),
        "Labels": labels_of(container),
        "State": container.state or "",
        "Status": _status_text(container, now),
        "HostConfig": {"NetworkMode": _network_mode(container)},
        "NetworkSettings": {"Networks": endpoints_of(container)},
        "Mounts": [_mount(mount) for mount in task.spec.mounts],
    }


def container_view(container: Container) -> Json:
    """Return a container as the response to `GET /containers/{id}/json`."""
    task = container.task
    path, *arguments = container.command or ("",)
    return {
        "Id": container_id(task.id),
        "Created": timestamp(task.meta.created_at),
        "Path": path,
        "Args": arguments,
        "State": _state(container),
        "Image": _image_id(container),
        "Name": f"/{task_name(task)}",
        "RestartCount": 0,
        "Driver": "overlay2",
        "Platform": "linux",
        "HostConfig": _host_config(container),
        "Mounts": [_mount(mount) for mount in task.spec.mounts],
        "Config": _config(container),
        "NetworkSettings": {
            "Ports": _port_map(container),
            **_bridge_address(container),
            "Networks": endpoints_of(container),
        },
    }


def _state(container: Container) -> Json:
    state, status = container.state, container.task.status
    is_running = state is ContainerState.RUNNING
    view: Json = {
        "Status": state or "",
        "Running": is_running,
        "Paused": False,
        "Restarting": False,
        "OOMKilled": "out of memory" in status.error,
        "Dead": False,
        "Pid": status.pid if is_running else 0,
        "ExitCode": status.exit_code,
        "Error": status.error,
        "StartedAt": timestamp(status.timestamp if is_running else 0),
        "FinishedAt": timestamp(status.timestamp if state is ContainerState.EXITED else 0),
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
        case ContainerState.EXITED:
            return f"Exited ({status.exit_code}) {since} ago"
        case _:
            return "Created"


def _config(container: Container) -> Json:
    task, image = container.task, container.config
    spec, options = task.spec, task.spec.options
    environment = {**dict(image.environment), **dict(spec.environment)}
    return {
        "Hostname": hostname(task),
        "Domainname": "",
        "User": spec.user or image.user,
        "AttachStdin": False,
        "AttachStdout": False,
        "AttachStderr": False,
        "ExposedPorts": {f"{port}/{protocol}": {} for protocol, port in image.exposed_ports},
        "Tty": options.has_tty,
        "OpenStdin": options.is_stdin_open,
        "StdinOnce": False,
        "Env": [f"{name}={value}" for name, value in environment.items()],
        "Cmd": list(spec.command or (() if spec.entry_point else image.command)) or None,
        "Entrypoint": list(spec.entry_point or image.entry_point) or None,
        "Image": spec.image,
        "Volumes": None,
        "WorkingDir": spec.working_directory or image.working_directory,
        "Labels": labels_of(container),
        **({"StopSignal": spec.stop_signal} if spec.stop_signal else {}),
        "StopTimeout": int(spec.stop_grace_s),
    }


def _host_config(container: Container) -> Json:
    task, spec, options = container.task, container.task.spec, container.task.spec.options
    return {
        "NetworkMode": _network_mode(container),
        "PortBindings": {},
        "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0},
        "AutoRemove": task.is_removed_at_end,
        "Binds": None,
        "CapAdd": list(options.capabilities_added) or None,
        "CapDrop": list(options.capabilities_dropped) or None,
        "Privileged": False,
        "ReadonlyRootfs": options.is_read_only,
        "Memory": spec.limits.memory_bytes,
        "NanoCpus": spec.limits.nano_cpus,
        "PidsLimit": spec.limits.pids or None,
        "LogConfig": {"Type": spec.log_driver.name or "json-file", "Config": {}},
    }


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
    found: dict[str, Json] = {}
    for attachment in task.attachments:
        network = assignment.networks.get(attachment.network)
        if network is None or not network.subnet:
            continue
        subnet = network.subnet_of(attachment.address)
        found[network.spec.name] = {
            **_endpoint(container, network.id, attachment.address, subnet.gateway, subnet.subnet),
            **(_ipv6_endpoint(network, attachment.address) if can_use_ipv6(task) else {}),
            "IPAMConfig": {"IPv4Address": attachment.address},
            "Aliases": [*attachment.aliases],
            "DNSNames": [task_name(task), hostname(task)],
        }
    own = str(task.spec.options.network or NodeNetwork.BRIDGE)
    if not found or (is_standalone(task) and is_on_bridge(task)):
        return {own: gateway_endpoint(container), **found}
    return found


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
    routed = () if service is None else service.endpoint.ports
    found = {(number, protocol) for protocol, number in container.config.exposed_ports}
    found |= {(p.target_port, p.protocol) for p in routed if p.mode is PublishMode.INGRESS}
    return sorted(found - {(p.target_port, p.protocol) for p in task.host_ports or ()})


def _ports(container: Container) -> list[Json]:
    if container.state is not ContainerState.RUNNING:
        return []
    bound: list[Json] = [
        {
            "IP": address,
            "PrivatePort": port.target_port,
            "PublicPort": port.published_port,
            "Type": port.protocol,
        }
        for port in container.task.host_ports or ()
        for address in _host_addresses(port)
    ]
    return bound + [{"PrivatePort": n, "Type": protocol} for n, protocol in _open_ports(container)]


def _port_map(container: Container) -> Mapping[str, object]:
    found: dict[str, list[Json] | None] = {
        f"{number}/{protocol}": None for number, protocol in _open_ports(container)
    }
    for port in container.task.host_ports or ():
        key = f"{port.target_port}/{port.protocol}"
        for address in _host_addresses(port):
            binding: Json = {"HostIp": address, "HostPort": str(port.published_port)}
            found[key] = [*(found.get(key) or []), binding]
    return found


def _host_addresses(port: PortSpec) -> list[str]:
    """Return a port's host addresses. Clients cannot parse a prefix, so its first one is used."""
    return [str(it.network_address) for it in networks(port.access.addresses or ("0.0.0.0/0",))]


def _mount(mount: Mount) -> Json:
    view: Json = {
        "Type": mount.kind.value,
        "Source": mount.source,
        "Destination": mount.target,
        "Mode": "",
        "RW": not mount.is_read_only,
        "Propagation": mount.propagation,
    }
    return {"Name": mount.source, **view} if mount.kind is MountKind.VOLUME else view
