"""Forwards a local cluster's published ports from one 127.0.x.y address per node.

This process runs in the host's network namespace as `python -m cluster.local.forward DIRECTORY`. It
depends on the supervisor, the process that runs the daemons inside the cluster's namespaces, and
exits when the supervisor does.

It polls the supervisor for the published ports and listens on them. For each client, it requests a
socket that the supervisor has connected to the node, and relays the data. The supervisor connects
from the bridge that links the nodes, so services see the bridge's address as the client address.
A host-mode port is forwarded only for nodes that run a task with that port.

The process also relays the nodes' requests to image registries (see `cluster.images.relay`).
"""

import asyncio
import contextlib
import logging
import os
import resource
import socket
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import batched
from pathlib import Path

from cluster.formats.local_cluster import Layout, load
from cluster.images import relay
from cluster.local.control import (
    ControlRequest,
    ControlResponse,
    ports_at,
    send_request,
    send_request_with_socket,
)
from cluster.model.errors import ClusterError, UnavailableError
from dataplane.listener_budget import ListenerBudget, files_max
from dataplane.port_ranges import format_range, runs

logger = logging.getLogger(__name__)

POLL_S = 0.25
CONNECTIONS_MAX = 1024
"""Limit on concurrent forwarded TCP connections. Additional connections are closed."""
UDP_FLOWS_MAX = 16_384
"""Limit on the UDP clients of all ports. The least recently used client is evicted."""
UDP_QUEUE_MAX = 256
"""Limit on the datagrams of one client that wait for its socket."""
FILES_SPARE = 64
"""Number of file descriptors reserved for purposes other than listeners and clients."""
BATCH_SOCKETS = 256
"""Number of listeners that are opened or closed before clients get a turn."""
LISTEN_ERRORS_MAX = 50
"""Maximum number of "failed to listen" errors that are kept for `hivewire local status`."""
CHUNK_BYTES = 64 * 1024

type Listener = tuple[str, str, int]
"""Key of a listening socket: (node name, protocol, port)."""
type _Address = tuple[str, int]


@dataclass(frozen=True, slots=True)
class _Flow:
    """The datagrams of one UDP client, and the task that relays them."""

    arrived: asyncio.Queue[bytes]
    task: asyncio.Task[None]


class Forwarder:
    """Listens on the host for each node's published ports and relays traffic into the cluster.

    A listener is only a socket in the event loop, because each node may have thousands.
    """

    def __init__(self, control: Path, group: asyncio.TaskGroup) -> None:
        self._control = control
        self._group = group
        self._open: dict[Listener, socket.socket] = {}
        self._missing: dict[Listener, str] = {}
        """The host address of each listener that is desired, but not open."""
        self._refusals: list[str] = []
        """An error message for each range that exceeds the `ListenerBudget`."""
        self._failed: dict[Listener, str] = {}
        """Error message for each listener that failed to bind."""
        self._connections = 0
        self._flows: dict[tuple[Listener, _Address], _Flow] = {}
        """The most recently used is last."""

    async def run(self) -> None:
        """Open and close listeners to match the published ports, until the supervisor exits."""
        published = None
        while True:
            errors = [*self._refusals, *self._failed.values()][:LISTEN_ERRORS_MAX]
            request = ControlRequest(command="ports", listen_errors=errors)
            try:
                response = await asyncio.to_thread(send_request, self._control, request)
            except UnavailableError:
                break
            if published != (response.ports, response.host_ports):
                published = (response.ports, response.host_ports)
                await self._follow(dict(self._admit(response)))
            await self._open_missing()
            await asyncio.sleep(POLL_S)

    def _admit(self, response: ControlResponse) -> Iterator[tuple[Listener, str]]:
        """Yield the listeners that fit with their host addresses, and refuse the other ranges."""
        found = [
            ((node.name, *run[0]), len(run), node.host_address)
            for node in response.nodes
            for run in runs(ports_at(response, node.name), lambda port: port)
        ]
        # Single ports come first, then the ranges that are open, then the shortest.
        found.sort(key=lambda it: (it[1] > 1, it[0] not in self._open, it[1]))
        budget = ListenerBudget()
        self._refusals = []
        for (name, protocol, first), count, address in found:
            if shortage := budget.take(protocol, first, count):
                ports = f"{format_range(first, count)}/{protocol}"
                self._refusals.append(f"port {ports} of {address}: {shortage}")
            else:
                yield from (((name, protocol, it), address) for it in range(first, first + count))

    async def _follow(self, desired: dict[Listener, str]) -> None:
        """Close the listeners that are not desired, with their flows, and note the missing ones."""
        self._missing = {key: address for key, address in desired.items() if key not in self._open}
        for batch in batched(self._open.keys() - desired.keys(), BATCH_SOCKETS, strict=False):
            for listener in map(self._open.pop, batch):
                asyncio.get_running_loop().remove_reader(listener)
                listener.close()
            await asyncio.sleep(0)
        for ended in [it for it in self._flows if it[0] not in desired]:
            self._flows.pop(ended).task.cancel()

    async def _open_missing(self) -> None:
        failed: dict[Listener, str] = {}
        for batch in batched(list(self._missing.items()), BATCH_SOCKETS, strict=False):
            for key, address in batch:
                try:
                    self._listen(key, address)
                except OSError as error:
                    where = f"port {key[2]}/{key[1]} of {address}"
                    failed[key] = f"{where}: {os.strerror(error.errno or 0)}"
                    if key not in self._failed:
                        logger.warning("failed to listen, retrying: error=%s", failed[key])
                else:
                    del self._missing[key]
            await asyncio.sleep(0)
        self._failed = failed

    def _listen(self, key: Listener, address: str) -> None:
        _, protocol, port = key
        is_udp = protocol == "udp"
        listener = socket.socket(type=socket.SOCK_DGRAM if is_udp else socket.SOCK_STREAM)
        try:
            listener.setblocking(False)
            # On UDP, the option would let other programs share the port.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, not is_udp)
            listener.bind((address, port))
            if not is_udp:
                listener.listen(CONNECTIONS_MAX)
        except OSError:
            listener.close()
            raise
        self._open[key] = listener
        on_client = self._receive if is_udp else self._accept
        asyncio.get_running_loop().add_reader(listener.fileno(), on_client, key)

    def _files_for_clients(self) -> int:
        """Return the descriptors that TCP connections may have, and likewise UDP flows."""
        return max(2, (files_max() - FILES_SPARE - len(self._open) - len(self._missing)) // 2)

    async def _connect(self, key: Listener) -> socket.socket:
        name, protocol, port = key
        request = ControlRequest(command="connect", node=name, protocol=protocol, port=port)
        _, inside = await asyncio.to_thread(send_request_with_socket, self._control, request)
        if inside is None:
            raise UnavailableError(
                "failed to connect to the published port: the local cluster's supervisor "
                "process returned no socket"
            )
        inside.setblocking(False)
        return inside

    def _accept(self, key: Listener) -> None:
        try:
            client, _ = self._open[key].accept()
        except OSError:  # it was aborted
            return
        if self._connections >= min(CONNECTIONS_MAX, self._files_for_clients() // 2):
            client.close()
            return
        self._connections += 1
        self._group.create_task(self._forward(key, client))

    async def _forward(self, key: Listener, client: socket.socket) -> None:
        try:
            with contextlib.ExitStack() as opened:
                reader, writer = await asyncio.open_connection(sock=client)
                opened.callback(writer.close)
                inside = await self._connect(key)
                there_reader, there_writer = await asyncio.open_connection(sock=inside)
                opened.callback(there_writer.close)
                async with asyncio.TaskGroup() as group:
                    group.create_task(_copy(reader, there_writer))
                    group.create_task(_copy(there_reader, writer))
        except* ClusterError, OSError:
            pass  # the client sees the end of its connection
        finally:
            self._connections -= 1

    def _receive(self, key: Listener) -> None:
        try:
            data, client = self._open[key].recvfrom(CHUNK_BYTES)
        except OSError:
            return
        flow = self._flows.pop((key, client), None)
        if flow is None or flow.task.done():
            while len(self._flows) >= min(UDP_FLOWS_MAX, self._files_for_clients()):
                self._flows.pop(next(iter(self._flows))).task.cancel()
            arrived = asyncio.Queue[bytes](UDP_QUEUE_MAX)
            flow = _Flow(arrived, self._group.create_task(self._relay(key, client, arrived)))
        self._flows[key, client] = flow
        with contextlib.suppress(asyncio.QueueFull):
            flow.arrived.put_nowait(data)

    async def _relay(self, key: Listener, client: _Address, arrived: asyncio.Queue[bytes]) -> None:
        """Relay one UDP client's datagrams and their replies, until canceled."""

        def reply() -> None:
            with contextlib.suppress(OSError):
                data = inside.recv(CHUNK_BYTES)
                if key in self._open:
                    self._open[key].sendto(data, client)

        loop = asyncio.get_running_loop()
        with contextlib.suppress(ClusterError, OSError), await self._connect(key) as inside:
            loop.add_reader(inside, reply)
            try:
                while True:
                    data = await arrived.get()
                    with contextlib.suppress(OSError):
                        inside.send(data)
            finally:
                loop.remove_reader(inside)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while chunk := await reader.read(CHUNK_BYTES):
        writer.write(chunk)
        await writer.drain()
    if writer.can_write_eof():
        writer.write_eof()


def main() -> None:
    """Run the forwarder for the cluster directory given as the first argument."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max(), files_max()))
    asyncio.run(_run(load(Path(sys.argv[1]))))


async def _run(layout: Layout) -> None:
    async with relay.serve(layout.registry_relay), asyncio.TaskGroup() as group:
        await Forwarder(layout.control_socket, group).run()
        raise SystemExit  # cancels the clients that are still connected


if __name__ == "__main__":
    main()
