"""The API's interface for sending requests to other nodes."""

import socket
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct

from cluster.api.backend.node_context import NodeContext
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.runtime.base import LogLine

if TYPE_CHECKING:
    from cluster.dispatch.http_client import StreamedResponse


class TaskLogLine(Struct, frozen=True, gc=False):
    """A log line, with the task that wrote it and the node that ran the task."""

    task: TaskId
    node: NodeId
    line: LogLine
    service: ServiceId = ServiceId("")
    """The task's service. Empty in a container's log."""


class RemoteNodes(NodeContext, Protocol):
    """Requests from this node to managers, and from a manager to any node."""

    def ask_managers(self, path: str) -> AbstractAsyncContextManager[StreamedResponse]:
        """Send a GET request from this worker to a manager's API.

        Args:
            path: The request path, including its query string.

        Returns:
            A context manager that yields the manager's response.

        Raises:
            ForbiddenError: If no task on this node mounts the Engine API socket.
            UnavailableError: If no manager responds.
        """
        ...

    async def connect_node(self, node: NodeId) -> socket.socket:
        """Return a socket connected to the API of the given node, for use with `node_client`.

        Raises:
            ClusterError: If this node is not a manager, or no manager can reach the given node.
        """
        ...

    async def connect_own_api(self) -> socket.socket:
        """Return a socket connected to this manager's own API, without a tunnel.

        Raises:
            UnavailableError: If this node is not a manager, or the connection fails.
        """
        ...

    def open_transfer(self) -> AbstractContextManager[None]:
        """Return a context during which a CA rotation waits for this node. See `transfers`."""
        ...
