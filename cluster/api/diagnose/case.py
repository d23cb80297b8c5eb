"""Resolves the source and the destination of a diagnosis from the cluster state (pure)."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import Literal

from cluster.api.http.lookup import find_task
from cluster.model.errors import ConflictError, InvalidArgumentError, NotFoundError
from cluster.model.ids import NetworkId, NodeId
from cluster.model.network import Network
from cluster.model.node import Node, NodeState, node_name
from cluster.model.service import EndpointMode, Service
from cluster.model.task import Task, TaskState, is_standalone, slot_name, task_name
from cluster.model.text import loggable
from cluster.state.snapshot import Snapshot
from dataplane.dual_stack import SubnetPair

REPLICAS_MAX = 100
"""Maximum number of a destination's replicas that are probed."""
_PORT_MAX = 65_535
_NAME_LENGTH_MAX = 253
_TARGET = re.compile(
    r"(?:(?P<name>(?:[\w-]{1,63}\.)*[\w-]{1,63})\.?|\[(?P<address>[0-9a-f:.]+)\])"
    r"(?::(?P<port>[0-9]{1,5})(?:/(?:tcp|udp))?)?",
    re.ASCII | re.IGNORECASE,
)


@dataclass(frozen=True, slots=True)
class Target:
    """A destination as the user wrote it."""

    host: str
    """A DNS name in lowercase, or an IP address."""
    port: int = 0
    """The destination port, or 0 if none was given."""
    protocol: Literal["tcp", "udp"] = "tcp"

    @property
    def is_address(self) -> bool:
        """Whether `host` is an IP address."""
        return _is_address(self.host)


@dataclass(frozen=True, slots=True)
class Destination:
    """The service or the single task to which a target refers."""

    name: str
    tasks: tuple[Task, ...]
    """The tasks that should be running, ordered by slot."""
    networks: tuple[NetworkId, ...]
    service: Service | None = None
    """The service of `tasks`, or None for a standalone container."""
    is_balanced: bool = False
    """Whether the target refers to the service's VIP instead of task addresses."""


@dataclass(frozen=True, slots=True)
class Case:
    """One question of the form "can this task reach that target?", with its context."""

    source: Task
    target: Target
    destination: Destination | None
    """None if the target is outside the cluster."""
    snapshot: Snapshot

    @property
    def network(self) -> Network | None:
        """The first of the source's networks to which the destination is attached, if any."""
        theirs = self.destination.networks if self.destination else ()
        shared = (it.network for it in self.source.attachments if it.network in theirs)
        return next(
            (self.snapshot.networks[n] for n in shared if n in self.snapshot.networks), None
        )

    @property
    def vip(self) -> str:
        """The VIP to which the target refers on `network`, or an empty string."""
        destination, network = self.destination, self.network
        if not (destination and destination.is_balanced and destination.service and network):
            return ""
        return _vips(destination.service).get(network.id, "")

    @property
    def replicas(self) -> Mapping[str, Task]:
        """The destination's running tasks by their address on `network`, up to `REPLICAS_MAX`."""
        destination, network = self.destination, self.network
        if destination is None or network is None:
            return {}
        running = [
            (attachment.address, task)
            for task in destination.tasks
            if task.status.state is TaskState.RUNNING
            for attachment in task.attachments
            if attachment.network == network.id
        ]
        return dict(running[:REPLICAS_MAX])

    def node(self, node_id: NodeId | None) -> Node | None:
        """Return a node of the cluster, or None if it does not exist."""
        return self.snapshot.nodes.get(node_id) if node_id else None

    def node_name(self, task: Task) -> str:
        """Return the name of the node to which a task is assigned."""
        node = self.node(task.node)
        return node_name(node) if node else "unknown"


def parse_target_untrusted(text: str) -> Target:
    """Parse `HOST[:PORT[/PROTOCOL]]`. An IPv6 address with a port is written in brackets.

    Raises:
        InvalidArgumentError: If the text is malformed.
    """
    if "%" not in text and _is_address(text):
        return Target(str(ip_address(text)))
    if match := _TARGET.fullmatch(text):
        name, address, port = match["name"] or "", match["address"], int(match["port"] or 0)
        is_host_valid = _is_address(address) if address else len(name) <= _NAME_LENGTH_MAX
        if is_host_valid and (match["port"] is None or 0 < port <= _PORT_MAX):
            host = str(ip_address(address)) if address else name.lower()
            return Target(host, port, "udp" if text.lower().endswith("/udp") else "tcp")
    raise InvalidArgumentError(
        f"invalid destination {loggable(text)!r}: expected a name or an IP address with an "
        "optional port, such as db:5432 or dns:53/udp"
    )


def resolve_case(snapshot: Snapshot, source_name: str, target: Target) -> Case:
    """Look up both ends of a diagnosis.

    Args:
        snapshot: The cluster state.
        source_name: A service (its first running replica), a slot such as `web.2`, a task ID, or
            the name of a standalone container.
        target: The destination. Its host may be a DNS name that tasks use, a slot or an address.

    Raises:
        NotFoundError: If the source does not exist.
        InvalidArgumentError: If the source's name is ambiguous.
        ConflictError: If the source is not running.
    """
    source = _find_source(snapshot, source_name)
    own = {attachment.network for attachment in source.attachments}
    found = list(_destinations(snapshot, _as_ipv4(snapshot, target), own))
    # Several stacks may use the same alias, each on its own network.
    destination = min(found, key=lambda it: own.isdisjoint(it.networks), default=None)
    if destination is not None and len(destination.tasks) == 1:
        (task,) = destination.tasks
        if not is_standalone(task) and target.host == slot_name(task).lower():
            target = Target(task_name(task).lower(), target.port, target.protocol)
    return Case(source, target, destination, snapshot)


def display_name(task: Task) -> str:
    """Return the short name of a task: its slot, or the name of a standalone container."""
    return task.service_name if is_standalone(task) else slot_name(task)


def _find_source(snapshot: Snapshot, name: str) -> Task:
    named = [t for t in snapshot.tasks.values() if name in (t.service_name, display_name(t))]
    # Workers choose the names of standalone containers, and must not shadow a service.
    tasks = [task for task in named if not is_standalone(task)] or named
    if not tasks and not any(it.spec.name == name for it in snapshot.services.values()):
        try:
            tasks = [find_task(snapshot, name)]
        except NotFoundError:
            raise NotFoundError(f"no service, task or container named {loggable(name)}") from None
    running = [
        task
        for task in tasks
        if task.status.state is TaskState.RUNNING
        and task.node is not None
        and task.node in snapshot.nodes
        and snapshot.nodes[task.node].state is not NodeState.DOWN
    ]
    if not running:
        raise ConflictError(
            f"{name} is not running on any available node: see `hivewire service ps {name}`"
        )
    return min(running, key=lambda task: (task.desired_state, task.slot, task.id))


def _destinations(snapshot: Snapshot, host: str, own: set[NetworkId]) -> Iterator[Destination]:
    """Yield the services and tasks to which `host` may refer, services first."""
    current = sorted(
        (
            task
            for task in snapshot.tasks.values()
            if task.desired_state <= TaskState.RUNNING and task.status.state <= TaskState.RUNNING
        ),
        key=lambda task: (task.slot, task.id),
    )
    suffixes = (f".{network.spec.name.lower()}" for network in snapshot.networks.values())
    names = {host, *(host.removesuffix(suffix) for suffix in suffixes)}
    for service in snapshot.services.values():
        attached = service.spec.task.networks
        aliases = {alias.lower() for it in attached for alias in it.aliases}
        known = {service.spec.name.lower(), *aliases}
        is_named = not names.isdisjoint(known) or host in _vips(service).values()
        if is_named or any(f"tasks.{name}" in names for name in known):
            tasks = tuple(task for task in current if task.service == service.id)
            is_balanced = is_named and service.spec.endpoint_mode is EndpointMode.VIP
            networks = tuple(it.target for it in attached)
            yield Destination(service.spec.name, tasks, networks, service, is_balanced)
    for task in current:
        aliases = {a.lower() for it in task.attachments if it.network in own for a in it.aliases}
        known = {display_name(task).lower(), task_name(task).lower()}
        addressed = tuple(it.network for it in task.attachments if it.address == host)
        if addressed or not names.isdisjoint(known | aliases if is_standalone(task) else known):
            networks = addressed or tuple(it.network for it in task.attachments)
            owner = snapshot.services.get(task.service)
            yield Destination(display_name(task), (task,), networks, owner)


def _as_ipv4(snapshot: Snapshot, target: Target) -> str:
    """Return the target's host, or its IPv4 counterpart if it is in a dual-stack network."""
    for network in snapshot.networks.values() if target.is_address else ():
        if network.subnet6:
            pair = SubnetPair(IPv4Network(network.subnet), IPv6Network(network.subnet6))
            if (address := pair.to_ipv4(ip_address(target.host))) is not None:
                return str(address)
    return target.host


def _vips(service: Service) -> dict[NetworkId, str]:
    addresses = service.endpoint.virtual_addresses if service.endpoint else ()
    return {it.network: it.address for it in addresses}


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True
