"""Reloads, supervision and confinement of a real HAProxy."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import psutil
import pytest

from dataplane.haproxy import config, controller
from dataplane.haproxy.client import SOCKET, CollectorClient
from dataplane.haproxy.config import render
from dataplane.haproxy.controller import HaproxyController
from dataplane.haproxy.sites import Hsts, Site, Upstream
from dataplane.http_traffic import GAVE_UP_S_MIN
from dataplane.proxy.controller import ProxyController
from dataplane.proxy.routes import (
    ProtocolMode,
    ProxyBackend,
    ProxyPort,
    ProxyRoute,
)
from dataplane.sidecar.controller import CRASH_LOOP_EXITS
from dataplane.sidecar.spawn import kill, process_id
from tests.support.prerequisites import (
    HAPROXY,
    NAMESPACES,
    OTHER_USERS,
    USER_NAMESPACES,
    program,
    requires,
)
from tests.support.previous_release import CHECKOUT
from tests.unit.dataplane.haproxy.node import (
    Node,
    h2_request,
    h2_response,
    read_response,
    request,
    running_node,
    site_of,
)
from tests.unit.dataplane.haproxy.reload_load import reconfigure_under_load
from tests.unit.dataplane.proxy.site import LOOPBACK, Streams, answering, replica
from tests.unit.free_port import free_port
from tests.unit.polling import has_exited, wait_until

pytestmark = [pytest.mark.promise("http-routing"), requires(HAPROXY)]

KEY, ACCEPT = "dGhlIHNhbXBsZSBub25jZQ==", b"s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
"""The example of RFC 6455, 1.3."""
UPGRADE = [("Connection", "Upgrade"), ("Upgrade", "websocket"), ("Sec-WebSocket-Key", KEY)]
CAP_NET_RAW, CAP_SYS_CHROOT = 1 << 13, 1 << 18
ROOTLESS = """
import asyncio, os, pathlib, sys
from dataplane.haproxy.sites import Upstream
from tests.unit.dataplane.haproxy.node import running_node, site_of
async def main():
    async with running_node(pathlib.Path(sys.argv[1])) as node:
        await node.apply(site_of(Upstream("web")))
        root = f"/proc/{node.generations()[0].process_id()}/root"
        print((await node.http2()).status, os.listdir(root))
asyncio.run(main())
"""


@pytest.fixture
async def node(tmp_path: Path) -> AsyncGenerator[Node]:
    async with running_node(tmp_path) as running:
        yield running


async def echoing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n")
    writer.write(b"Sec-WebSocket-Accept: %b\r\n\r\n" % ACCEPT)
    while data := await reader.read(100):
        writer.write(data)


async def open_websocket(node: Node) -> Streams:
    reader, writer = await node.front.connect()
    writer.write(request(fields=UPGRADE))
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101")
    return reader, writer


async def is_open(websocket: Streams) -> bool:
    websocket[1].write(b"x")
    with contextlib.suppress(OSError):
        return await websocket[0].read(1) == b"x"
    return False


@pytest.mark.promise("routing-changes")
@requires(program("curl"))
async def test_no_request_fails_in_100_reconfigurations_under_load(node: Node) -> None:
    await reconfigure_under_load(node, reload_every=10)


@requires(program("curl"))
@pytest.mark.parametrize("is_closed", [True, False], ids=["daemon stops", "daemon starts"])
async def test_proxy_keeps_its_channel_if_the_daemon_has_none(node: Node, is_closed: bool) -> None:
    (node.directory / "front").mkdir()
    proxy, port = ProxyController(node.directory / "front"), free_port()
    ports = [ProxyPort(port, (ProxyRoute("app.test", (), ProtocolMode.ROUTED, "key"),))]
    keys = {"key": node.credential}
    async with replica(answering("web")) as web, contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(proxy.apply, (), {}, None)
        await node.haproxy.apply([site_of(Upstream("web", (web,)))])
        handover = node.haproxy.handover
        await proxy.apply(ports, keys, None, handover=handover)

        node.haproxy.close()
        await proxy.apply(ports, keys, None, handover=handover if is_closed else None)
        curl = await asyncio.create_subprocess_exec(
            *("curl", "-sk", "--noproxy", "*", "--resolve", f"app.test:{port}:{LOOPBACK}"),
            f"https://app.test:{port}/",
            stdout=subprocess.PIPE,
        )
        assert (await curl.communicate())[0].startswith(b"web")


async def test_waiting_requests_succeed_when_the_last_hostname_leaves_haproxy(node: Node) -> None:
    async with replica(answering("web")) as web:
        await node.apply(site_of(Upstream("web", (web,))))
        accepted = await node.front.connect()
        accepted[1].write(request())
        await read_response(accepted[0])
        haproxy = psutil.Process(node.generations()[0].process_id())
        built_in = ProxyRoute("app.test", (web,), ProtocolMode.HTTP, node.credential.digest)

        async with node.haproxy.applying(()):
            haproxy.suspend()  # as if it had to wait for a CPU
            queued = await node.front.connect()
            for _, writer in (accepted, queued):
                writer.write(request())
            await wait_until(lambda: sum(it.requests for it in node.front.proxy.stats()) == 3)
            node.front.apply(built_in, credentials=(node.credential,))
            asyncio.get_running_loop().call_later(0.5, haproxy.resume)

        assert [(await read_response(it[0])).status for it in (accepted, queued)] == [200, 200]


@pytest.mark.promise("routing-changes")
async def test_idle_connections_never_use_a_replaced_configuration(node: Node) -> None:
    async with replica(answering("old")) as old, replica(answering("new")) as new:
        await node.apply(site_of(Upstream("old", (old,))))
        one, other = await node.front.connect(), await node.front.connect()
        two = await node.connect_http2()
        for reader, writer in (one, other):
            writer.write(request())
            assert (await read_response(reader)).body.startswith("old")
        two[1].write(h2_request(1, "/"))
        assert (await h2_response(two[0])).body.startswith("old")

        await node.apply(site_of(Upstream("new", (new,))))
        one[1].write(request())
        two[1].write(h2_request(3, "/"))
        for response in (await read_response(one[0]), await h2_response(two[0])):
            assert response.body.startswith("new")
            assert "x-forwarded-for: 127.0.0.1\r" in response.body

        await node.haproxy.apply(())
        other[1].write(request())
        assert (await read_response(other[0])).status == 421
        await node.front.close()
        await wait_until(lambda: not node.generations())


async def test_websockets_survive_reloads_until_too_many_processes_remain(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(controller, "OLD_PROCESSES_MAX", 2)
    async with replica(echoing) as backend:
        site = site_of(Upstream("web", (backend,)))
        websockets: list[list[Streams]] = []
        for version, count in enumerate((9, 1, 1)):
            await node.apply(replace(site, hsts=Hsts(version)))
            websockets.append([await open_websocket(node) for _ in range(count)])
        assert [await is_open(it[0]) for it in websockets] == [True, True, True]
        await node.apply(site)
        assert [await is_open(it[0]) for it in websockets] == [True, False, True]
        assert (node.haproxy.stats().old_processes, node.haproxy.stats().evictions) == (2, 1)


async def test_haproxy_outlives_the_daemon_and_is_restarted_when_it_dies(node: Node) -> None:
    async with replica(answering("web")) as backend:
        sites: list[Site] = [site_of(Upstream("web", (backend,)))]
        await node.apply(*sites)
        (first,) = node.generations()
        node.haproxy.close()
        assert (await node.http2()).status == 200
        node.haproxy = HaproxyController(node.directory)
        await node.haproxy.apply(sites)
        assert node.generations() == [first]

        async with asyncio.TaskGroup() as group:
            supervising = group.create_task(node.haproxy.run())
            collector = process_id(node.directory / SOCKET)
            kill(node.directory / SOCKET)
            assert (await node.http2()).status == 200
            os.kill(first.process_id() or collector, signal.SIGKILL)
            await wait_until(lambda: first not in node.generations())
            assert (await node.http2()).status == 200  # it waits in the channel
            await wait_until(lambda: node.haproxy.stats().reloads)
            assert node.haproxy.stats().failures == 1
            assert process_id(node.directory / SOCKET) != collector
            supervising.cancel()
        await node.front.close()
        with CollectorClient(node.directory / SOCKET) as connection:
            (node.directory / SOCKET).unlink()  # as when the run directory is removed
            with contextlib.suppress(OSError):
                connection.status()  # the collector would notice within seconds
        await wait_until(lambda: not node.generations())


@pytest.mark.slow
async def test_clients_of_both_protocols_give_up_on_a_hung_replica(node: Node) -> None:
    arrived: list[bytes] = []

    async def hanging(reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        arrived.append(await reader.readuntil(b"\r\n\r\n"))
        await reader.read()

    async with replica(hanging) as backend:
        await node.apply(site_of(Upstream("web", (backend,))))
        clients = [await node.front.connect(), await node.connect_http2()]
        clients[0][1].write(request())
        clients[1][1].write(h2_request(1, "/"))
        await wait_until(lambda: len(arrived) == len(clients))
        await asyncio.sleep(GAVE_UP_S_MIN + 1)
        for _, writer in clients:
            writer.close()
        with CollectorClient(node.directory / SOCKET) as collector:
            await wait_until(lambda: sum(collector.traffic()[-1].statuses.values()) == 2)
            assert collector.traffic()[-1].statuses == {460: 2}


@pytest.mark.promise("outage-reported")
@pytest.mark.slow
async def test_collector_that_keeps_exiting_is_a_failure(node: Node) -> None:
    site = site_of(Upstream("web"))
    await node.apply(site)
    for _ in range(CRASH_LOOP_EXITS):
        assert not node.haproxy.is_failing
        process = psutil.Process(process_id(node.directory / SOCKET))
        process.kill()
        await wait_until(partial(has_exited, process))
        await node.haproxy.apply([site])
    assert node.haproxy.is_failing


async def test_upgrade_replaces_both_processes_and_keeps_connections(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with replica(echoing) as backend:
        site = site_of(Upstream("web", (backend,)))
        await node.apply(site)
        websocket, collector = await open_websocket(node), process_id(node.directory / SOCKET)
        node.haproxy.close()
        for module in ("client", "controller"):
            monkeypatch.setattr(f"dataplane.haproxy.{module}.code_version", "next {}".format)
        node.haproxy = HaproxyController(node.directory)
        await node.haproxy.apply([site])  # the proxy keeps the channel that it has
        assert process_id(node.directory / SOCKET) != collector
        assert [it.is_accepting() for it in node.generations()] == [False, True]
        assert await is_open(websocket)
        assert await is_open(await open_websocket(node))


async def test_failed_reload_keeps_the_running_process_and_updates_the_proxy(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.apply(site_of(Upstream("web")))
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/haproxy").write_text("#!/bin/sh\necho HAProxy version 9.9.9\n")
    (tmp_path / "bin/haproxy").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    with pytest.raises(OSError, match="failed to start"):
        await node.apply(site_of(Upstream("web")), site_of(Upstream("web"), "other.test"))
    assert (await node.http2()).status == 503
    assert (await node.http2(name="other.test")).status == 421


@requires(NAMESPACES, OTHER_USERS)
async def test_haproxy_runs_confined(node: Node) -> None:
    await node.apply(site_of(Upstream("web")))
    process = Path(f"/proc/{node.generations()[0].process_id()}")
    lines = map(str.split, (process / "status").read_text().splitlines())
    status = {key.rstrip(":"): values for key, *values in lines}
    assert (status["NoNewPrivs"], status["Seccomp"], status["Groups"]) == (["1"], ["2"], [])
    assert {*status["Uid"], *status["Gid"]} == {"65524"}
    assert int(status["CapBnd"][0], 16) == CAP_NET_RAW | CAP_SYS_CHROOT
    assert not list((process / "root").iterdir())
    # If the filter denied epoll, HAProxy would silently fall back to the much slower poll(2).
    assert any("eventpoll" in it.resolve().name for it in (process / "fd").iterdir())


@requires(USER_NAMESPACES, program("ip"))
def test_haproxy_is_confined_with_a_single_user_id(tmp_path: Path) -> None:
    shell = ["unshare", "-Urn", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]
    command = [*shell, sys.executable, "-c", ROOTLESS, str(tmp_path)]
    assert subprocess.check_output(command, cwd=CHECKOUT, text=True) == "503 []\n"


async def test_only_changed_sites_are_rendered(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    sites = [replace(site_of(Upstream(f"s{n}")), hostname=f"{n}.test") for n in range(5)]
    await node.haproxy.apply(sites)
    rendered: list[Site] = []

    def record(sites: Sequence[Site]) -> config.Config:
        rendered.extend(sites)
        return render(sites)

    monkeypatch.setattr(config, "render", record)
    await node.haproxy.apply(sites)
    assert not rendered
    backend = ProxyBackend(IPv4Address("127.0.0.1"), 9)
    sites[0] = replace(site_of(Upstream("s0", (backend,))), hostname="0.test")
    await node.haproxy.apply(sites)
    assert [site.hostname for site in rendered] == ["0.test"]
