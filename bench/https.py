"""Performance of the HTTPS proxy, compared with HAProxy in HTTP mode.

An external client connects to node 1, which terminates TLS and forwards to nginx in three sandboxes
on node 2. Each proxy uses one core. Rates are per second of the proxy's own CPU time, because wrk
and nginx share the host and would dominate wall-clock rates. The client does not resume TLS
sessions.
"""

from __future__ import annotations

import asyncio
import os
import socket
import statistics
import tempfile
from pathlib import Path

from bench.reporting.output import print_line, ratio
from bench.support.lab import SERVER_PORT, Lab, inside, lab, node_address
from bench.support.peers import require_program, running
from bench.support.web import SERVERS, haproxy_config, servers, wrk
from dataplane.addressing import GATEWAY_POOL, gateway_subnet
from dataplane.ingress.client import SOCKET, ProxyClient
from dataplane.ingress.routes import ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute
from dataplane.kernel.netns import run_in_namespace
from dataplane.sidecar.spawn import process_id
from tests.unit.dataplane.ingress.authority import authority

ROUNDS = 5
SECONDS = 2
CONNECTIONS = 64
_PROXY_PORT = 8443
_HAPROXY_PORT = 8444
_BULK_CONNECTIONS = 16
_TICKS = os.sysconf("SC_CLK_TCK")


def main() -> None:
    """Print the request, handshake and download rates of both proxies."""
    require_program("haproxy")
    asyncio.run(_main())


async def _main() -> None:
    kinds = ("https_requests", "https_handshakes", "https_bulk")
    found: dict[tuple[str, int], list[float]] = {}
    with tempfile.TemporaryDirectory(prefix="hivewire-bench-") as name:
        directory = Path(name)
        pair = authority().issue("app.test")
        (directory / "pair.pem").write_bytes(pair.chain + pair.key)
        config = directory / "haproxy.cfg"
        config.write_text(
            haproxy_config(
                "http", f"{_HAPROXY_PORT} ssl crt {directory}/pair.pem", "option forwardfor",
                "http-request set-header X-Forwarded-Proto https",
            )
        )  # fmt: skip
        async with lab(directory) as testbed, servers(testbed):
            proxy = run_in_namespace(testbed.node(1), lambda: _start(directory))
            try:
                command = inside(testbed.node(1), "haproxy", "-db", "-f", str(config))
                async with running(*command, log=directory / "haproxy.log") as haproxy:
                    await asyncio.sleep(0.5)  # HAProxy does not signal readiness
                    proxies = {
                        _PROXY_PORT: process_id(directory / SOCKET),
                        _HAPROXY_PORT: haproxy.pid,
                    }
                    for _ in range(ROUNDS):
                        for kind in kinds:
                            for port, pid in proxies.items():
                                figure = await _rate(testbed, kind, port, pid)
                                found.setdefault((kind, port), []).append(figure)
            finally:
                proxy.stop()
    for kind in kinds:
        ours, peers = (
            statistics.median(found[kind, port]) for port in (_PROXY_PORT, _HAPROXY_PORT)
        )
        print_line(f"{kind}: hivewire {ours:,.0f}, HAProxy {peers:,.0f} per CPU second")
        ratio(kind, ours, peers)


def _start(directory: Path) -> ProxyClient:
    """Start the HTTPS proxy in the current network namespace."""
    pair = authority().issue("app.test")
    base = gateway_subnet(2, GATEWAY_POOL).network_address
    backends = tuple(ProxyBackend(base + 1 + int(name[1:]), SERVER_PORT) for name in SERVERS)
    route = ProxyRoute("", backends, ProtocolMode.HTTP, pair.digest)
    proxy = ProxyClient.start(directory)
    with socket.create_server((str(node_address(1)), _PROXY_PORT), backlog=4096) as listener:
        proxy.apply((ProxyPort(_PROXY_PORT, (route,)),), (pair,), {_PROXY_PORT: listener})
    return proxy


async def _rate(testbed: Lab, kind: str, port: int, pid: int) -> float:
    """Return the requests, or megabytes for `https_bulk`, per second of the proxy's CPU time."""
    is_bulk = kind == "https_bulk"
    before = _cpu_time_s(pid)
    requests, transferred = await wrk(
        testbed.client,
        f"https://{node_address(1)}:{port}/{'big' if is_bulk else ''}",
        connections=_BULK_CONNECTIONS if is_bulk else CONNECTIONS,
        seconds=SECONDS,
        close=kind == "https_handshakes",
    )
    used = _cpu_time_s(pid) - before
    return (transferred / 1e6 if is_bulk else requests) * SECONDS / used


def _cpu_time_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS
