"""Tests of the API server's Unix socket and connection limit."""

import asyncio
import stat
import subprocess
import sys
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path

import aiohttp
import pytest

from cluster.api.engine.execs import EXECS_MAX
from cluster.api.http.connection_quota import CONNECTIONS_MAX
from cluster.api.http.errors import NodeRoleError, status_of
from cluster.api.http.request import REQUEST_LINE_BYTES_MAX
from cluster.api.server import serve
from cluster.control.scheduler.filters import TASKS_PER_NODE_MAX
from cluster.control.standalone.containers import CONTAINERS_MAX
from cluster.dispatch.http_client import PeerIdentityError
from cluster.model.errors import ClusterError
from tests.fakes.backend import MemoryBackend


async def ping(path: Path) -> int:
    async with (
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(path))) as session,
        session.get("http://localhost/_ping") as response,
    ):
        return response.status


async def test_socket_has_mode_660_and_is_removed_on_exit(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    async with serve(MemoryBackend(), path):
        assert stat.S_IMODE(path.stat().st_mode) == 0o660
        assert await ping(path) == 200
    assert not path.exists()


def test_error_status_is_inherited_from_base_class() -> None:
    assert status_of(PeerIdentityError("failed to authenticate 10.0.0.1")) == 503
    assert status_of(NodeRoleError("")) == 503
    assert status_of(ClusterError("")) == 500


async def test_stale_socket_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    async with serve(MemoryBackend(), path):
        (tmp_path / "left.sock").hardlink_to(path)
    async with serve(MemoryBackend(), tmp_path / "left.sock"):
        assert await ping(tmp_path / "left.sock") == 200


async def test_socket_is_kept_when_another_daemon_listens(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    async with serve(MemoryBackend(), path):
        with pytest.raises(FileExistsError):
            async with serve(MemoryBackend(), path):
                pass
        assert await ping(path) == 200


_ANOTHER_CLIENT = """
import socket, sys
with socket.socket(socket.AF_UNIX) as api:
    api.connect(sys.argv[1])
    api.sendall(b"GET /events HTTP/1.1\\r\\nHost: d\\r\\n\\r\\n")
    print(api.recv(4096)[:12].decode(), flush=True)
    while api.recv(4096):
        pass
"""


async def follow_events(path: Path, stack: ExitStack) -> tuple[int, asyncio.StreamReader]:
    reader, writer = await asyncio.open_unix_connection(str(path))
    stack.callback(writer.close)
    writer.write(b"GET /events HTTP/1.1\r\nHost: d\r\n\r\n")
    return int((await reader.readuntil(b"\r\n\r\n")).split()[1]), reader


@pytest.mark.promise("daemon-shares")
async def test_leaking_client_is_refused_and_cuts_nobody(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    async with serve(MemoryBackend(), path, connections_max=8):
        with ExitStack() as stack:
            with ExitStack() as first:
                streams = [await follow_events(path, stack if n else first) for n in range(20)]
                assert [status for status, _ in streams] == [200] * 7 + [503] * 13
                assert b"too many API connections from process" in await streams[-1][1].read()
                command = [sys.executable, "-I", "-S", "-c", _ANOTHER_CLIENT, str(path)]
                other = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
                assert await other.stdout.readexactly(12) == b"HTTP/1.1 200"
                other.kill()
                await other.wait()
                assert not any(reader.at_eof() for _, reader in streams[:7])
            for refusals in count(13):  # until the server has seen the first connection close
                reader, writer = await asyncio.open_unix_connection(str(path))
                with closing(writer):
                    writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
                    response = await reader.read()
                if response.startswith(b"HTTP/1.0 200"):
                    assert f"connections_refused_total {refusals}.0\n" in response.decode()
                    break


async def test_collector_follows_one_stream_per_task(tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    async with serve(MemoryBackend(), path):
        with ExitStack() as stack:
            streams = [await follow_events(path, stack) for _ in range(TASKS_PER_NODE_MAX)]
            assert {(status, reader.at_eof()) for status, reader in streams} == {(200, False)}
    assert 3 * (TASKS_PER_NODE_MAX + CONTAINERS_MAX + EXECS_MAX) <= CONNECTIONS_MAX


async def test_long_query_and_header_are_accepted(tmp_path: Path) -> None:
    """The dockerode client repeats a service's whole spec in the query string and in a header."""
    path = tmp_path / "api.sock"
    query = "&".join(f"Env={number}{'x' * 77}" for number in range(10_000))
    head = f"GET /networks?{query} HTTP/1.1\r\nHost: d\r\nX-Registry-Auth: {'x' * 200_000}\r\n\r\n"
    too_long = f"GET /{'x' * REQUEST_LINE_BYTES_MAX}"
    async with serve(MemoryBackend(), path):
        for sent, status in ((head, 200), (too_long, 400)):
            reader, writer = await asyncio.open_unix_connection(str(path))
            with closing(writer):
                writer.write(sent.encode())
                assert int((await reader.readline()).split()[1]) == status
