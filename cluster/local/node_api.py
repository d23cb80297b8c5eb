"""A local cluster's daemons, asked through their API: what is read of Docker's objects, and how."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator
from typing import TypeVar

import aiohttp
import msgspec

from cluster.local.daemons import LocalCluster
from cluster.local.layout import LocalNode
from cluster.model.errors import ClusterError, FailedPreconditionError


class NodeState(msgspec.Struct):
    """Part of `Node`."""

    state: str = msgspec.field(name="State")


class NodeDescription(msgspec.Struct):
    """Part of `Node`."""

    hostname: str = msgspec.field(name="Hostname")


class Node(msgspec.Struct):
    """Part of what `/nodes` lists."""

    id: str = msgspec.field(name="ID")
    description: NodeDescription = msgspec.field(name="Description")
    status: NodeState = msgspec.field(name="Status")


class Port(msgspec.Struct):
    """A published port."""

    protocol: str = msgspec.field(name="Protocol")
    published: int = msgspec.field(name="PublishedPort", default=0)
    mode: str = msgspec.field(name="PublishMode", default="ingress")


class Ports(msgspec.Struct):
    """A service's `Endpoint`, or a task's `PortStatus`."""

    ports: list[Port] | None = msgspec.field(name="Ports", default=None)


class Labels(msgspec.Struct):
    """Part of a spec."""

    labels: dict[str, str] | None = msgspec.field(name="Labels", default=None)


class Service(msgspec.Struct):
    """Part of what `/services` lists."""

    endpoint: Ports = msgspec.field(name="Endpoint", default_factory=Ports)
    spec: Labels = msgspec.field(name="Spec", default_factory=Labels)


class TaskStatus(msgspec.Struct):
    """Part of `Task`."""

    state: str = msgspec.field(name="State")
    error: str = msgspec.field(name="Err", default="")
    ports: Ports = msgspec.field(name="PortStatus", default_factory=Ports)
    """Those of host mode."""


class Task(msgspec.Struct):
    """Part of what `/tasks` lists."""

    status: TaskStatus = msgspec.field(name="Status")
    node: str = msgspec.field(name="NodeID", default="")


T = TypeVar("T")


@contextlib.asynccontextmanager
async def requested(
    cluster: LocalCluster, node: LocalNode, method: str, path: str, body: object = None
) -> AsyncGenerator[aiohttp.ClientResponse]:
    """Yield the response of a node's API; raises as `request`.

    The caller sets any deadline. aiohttp's default would end an event stream after five minutes.
    """
    connector = aiohttp.UnixConnector(str(cluster.layout.socket(node)))
    try:
        async with (
            aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout()) as session,
            session.request(method, f"http://localhost{path}", json=body) as response,
        ):
            if not response.ok:
                told = await response.text(errors="replace")
                raise FailedPreconditionError(f"{node.name}: {told.strip()}")
            yield response
    except (aiohttp.ClientError, OSError) as error:
        raise ClusterError(f"{node.name}: {error}") from error


async def request(
    cluster: LocalCluster, node: LocalNode, method: str, path: str, body: object = None
) -> bytes:
    """Return the answer of a node's API.

    Raises:
        ClusterError: it answered with an error, or not at all.
    """
    async with requested(cluster, node, method, path, body) as response:
        return await response.read()


async def get(cluster: LocalCluster, node: LocalNode, path: str, kind: type[T]) -> T:
    """Return the decoded answer to a GET; raises as `request`."""
    try:
        return msgspec.json.decode(await request(cluster, node, "GET", path), type=kind)
    except msgspec.MsgspecError as error:
        raise ClusterError(f"{node.name}: unexpected answer to {path}: {error}") from error
