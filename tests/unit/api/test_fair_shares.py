"""A greedy read-only user, worker or LAN host leaves a part of the API's resources to others."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from unittest.mock import Mock

import aiohttp
import pytest
from aiohttp.test_utils import make_mocked_request

from cluster.aio.request_shares import REQUESTS_MAX
from cluster.api import tcp_port
from cluster.api.admin.addresses import NODE_CALLS_MAX
from cluster.api.dashboard import collector
from cluster.api.http.access import ROLE_HEADER, USER_HEADER
from cluster.api.local_images.blobs import BlobRelay
from cluster.api.node_proxy import PROXIED_HEADER
from cluster.api.server import serve
from cluster.api.swarm.access_logs import QUERIES_MAX
from cluster.api.swarm.log_collector import READS_MAX, STREAMS_MAX
from cluster.dispatch.connections import DIAL_BACKS_MAX, IMAGE_CONNECTIONS_MAX, NODE_DIAL_BACKS_MAX
from cluster.model.errors import FailedPreconditionError, NotFoundError
from cluster.model.ids import NodeId
from tests.fakes.backend import MemoryBackend
from tests.unit.api.caller import Caller
from tests.unit.free_port import free_port


def reader(name: str) -> dict[str, str]:
    return {ROLE_HEADER: "read-only", USER_HEADER: name}


class Stalled:
    """A backend method that counts its calls, and returns an empty list once it is released."""

    def __init__(self) -> None:
        self.called = asyncio.Semaphore(0)
        self.released = asyncio.Event()

    async def __call__(self) -> list[object]:
        self.called.release()
        await self.released.wait()
        return []


@pytest.mark.promise("daemon-shares")
@pytest.mark.parametrize(
    ("path", "headers", "share"),
    [
        ("/events", {}, REQUESTS_MAX),
        ("/events", {PROXIED_HEADER: "1"}, 12),
        ("/hivewire/ui/live", {}, 8),
        ("/hivewire/ui/live/x", {}, 4),
    ],
)
async def test_greedy_reader_leaves_streams_for_others(
    api: Caller, path: str, headers: dict[str, str], share: int
) -> None:
    callers = [*[reader("greedy")] * (share + 1), reader("modest"), {}]
    streams = [await api.client.get(path, headers=headers | it) for it in callers]
    for stream in streams:
        stream.close()
    assert [it.status for it in streams] == [*[200] * share, 503, 200, 200]


@pytest.mark.promise("daemon-shares")
@pytest.mark.parametrize("path", ["/hivewire/doctor", "/system/df"])
async def test_greedy_reader_leaves_threads_for_others(
    api: Caller, backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    async def status(path: str, user: str) -> int:
        async with api.client.get(path, headers=reader(user)) as response:
            return response.status

    monkeypatch.setattr(backend, "run_diagnostics", stalled := Stalled())
    async with asyncio.TaskGroup() as group:
        for _ in range(2):
            group.create_task(status("/hivewire/doctor", "greedy"))
            await stalled.called.acquire()
        monkeypatch.undo()
        found = [await status(path, "greedy"), await status(path, "modest")]
        stalled.released.set()
    assert found == [503, 200]


@pytest.mark.promise("daemon-shares")
def test_readers_leave_tunnels_for_administrators() -> None:
    fanned_out = collector.CONNECTIONS_MAX + STREAMS_MAX + READS_MAX + QUERIES_MAX + NODE_CALLS_MAX
    assert fanned_out + tcp_port.READERS_CONNECTIONS_MAX + NODE_DIAL_BACKS_MAX <= DIAL_BACKS_MAX


@pytest.mark.promise("daemon-shares")
async def test_abandoned_scrapes_count_against_their_address(
    tmp_path: Path, backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_port()
    monkeypatch.setattr(backend, "metrics", stalled := Stalled())
    async with AsyncExitStack() as stack:
        serving = serve(backend, tmp_path / "d.sock", metrics_listen=("127.0.0.1", port))
        await stack.enter_async_context(serving)
        stack.callback(stalled.released.set)
        for _ in range(REQUESTS_MAX):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
            await stalled.called.acquire()
            writer.close()
        monkeypatch.undo()
        for host, status in (("127.0.0.1", 503), ("127.0.0.2", 200)):
            connector = aiohttp.TCPConnector(local_addr=(host, 0))
            http = await stack.enter_async_context(aiohttp.ClientSession(connector=connector))
            async with http.get(f"http://127.0.0.1:{port}/metrics") as response:
                assert response.status == status


@pytest.mark.promise("daemon-shares")
async def test_greedy_worker_leaves_image_downloads_for_others(
    backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    @asynccontextmanager
    async def read_blob(*_: str, **__: bool) -> AsyncGenerator[None]:
        if not await stalled():
            raise NotFoundError("no such blob")
        yield

    async def download(node: str) -> None:
        blob = dict.fromkeys(("source", "image", "blob"), "x")
        request = make_mocked_request("GET", "/", match_info=blob, transport=connected)
        with suppress(NotFoundError):
            await relay.serve(request, NodeId(node))

    relay, stalled, connected = BlobRelay(backend), Stalled(), Mock(is_closing=bool)
    monkeypatch.setattr(relay, "read_blob", read_blob)
    async with asyncio.TaskGroup() as group:
        for node in [*["greedy"] * IMAGE_CONNECTIONS_MAX, "modest"]:
            group.create_task(download(node))
            await stalled.called.acquire()
        with pytest.raises(FailedPreconditionError, match="too many image downloads"):
            await download("greedy")
        stalled.released.set()
