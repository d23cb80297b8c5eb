"""HTTP routing through the HTTPS proxy and HAProxy, compared with HAProxy alone with TLS.

An external client connects to node 1, which routes by path to nginx in three sandboxes on node 2.
Both sides check the host, replace the forwarded headers, set an affinity cookie, preserve the
client's address and log every request. Requests have eight additional headers, and responses 1 kB.
Rates are per CPU second of all processes involved: the proxy, HAProxy and the collector for us.
"""

from __future__ import annotations

import asyncio
import socket
import statistics
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from bench.reporting.output import print_line, ratio
from bench.support.lab import SERVER_PORT, Lab, inside, lab, node_address
from bench.support.peers import require_program, running
from bench.support.processes import cpu_time_s
from bench.support.web import SERVERS, haproxy_config, servers
from dataplane.addressing import GATEWAY_POOL, gateway_subnet
from dataplane.haproxy import client as collector
from dataplane.haproxy.config import POOLING
from dataplane.haproxy.controller import DIRECTORY, HaproxyController
from dataplane.haproxy.generations import list_generations
from dataplane.haproxy.sites import Affinity, PathRule, Site, Upstream
from dataplane.kernel.netns import run_in_namespace
from dataplane.kernel.node import prepare_for_proxy
from dataplane.proxy.client import SOCKET, ProxyClient
from dataplane.proxy.routes import (
    Credential,
    ProtocolMode,
    ProxyBackend,
    ProxyPort,
    ProxyRoute,
    TproxyConfig,
)
from dataplane.sidecar.spawn import process_id
from tests.unit.dataplane.proxy.authority import authority

ROUNDS = 5
REQUESTS = 6400
LOADS = {"routed_http2": ("-c8", "-m8"), "routed_http1": ("--h1", "-c64")}
"""The options of h2load for each metric. Both keep 64 requests in flight."""
_PROXY_PORT, _HAPROXY_PORT = 8443, 8444
_HEADERS = [f"-Hx-field-{number}: {'v' * 40}" for number in range(8)]
_PEER_SETTINGS = (
    "log stdout format raw local0",
    "option httplog",
    "source 0.0.0.0 usesrc clientip",
    f"default-server {POOLING}",
    "cookie route insert indirect nocache httponly secure dynamic",
    "dynamic-cookie-key key",
    "http-request set-var(txn.name) ssl_fc_sni",
    "http-request return status 421 unless { req.hdr(host),field(1,:),lower,strcmp(txn.name) 0 }",
    "http-request return status 404 unless { path_beg / }",
    "http-request del-header ^(forwarded|x.forwarded.*|x.real.ip)$ -m reg",
    "http-request add-header x-forwarded-for %[src]",
    "http-request add-header x-forwarded-proto https",
    "http-request add-header x-forwarded-port %[dst_port]",
    "http-request add-header x-forwarded-host %[req.fhdr(host)]",
    "http-request add-header forwarded for=%[src];proto=https;host=%[req.fhdr(host)]",
)


def main() -> None:
    """Print the request rates of both setups, for HTTP/2 and HTTP/1.1."""
    require_program("haproxy")
    require_program("h2load")
    with tempfile.TemporaryDirectory(prefix="hivewire-bench-") as name:
        found = asyncio.run(_measure(Path(name)))
    for metric in LOADS:
        ours, peer = (statistics.median(found[metric, it]) for it in (_PROXY_PORT, _HAPROXY_PORT))
        print_line(f"{metric}: hivewire {ours:,.0f}, HAProxy {peer:,.0f} requests per CPU second")
        ratio(metric, ours, peer)


async def _measure(directory: Path) -> dict[tuple[str, int], list[float]]:
    found: dict[tuple[str, int], list[float]] = {}
    pair, config = authority().issue("app.test"), directory / "haproxy.cfg"
    (directory / "pair.pem").write_bytes(pair.chain + pair.key)
    bind = f"{_HAPROXY_PORT} ssl crt {directory}/pair.pem alpn h2,http/1.1"
    config.write_text(haproxy_config("http", bind, *_PEER_SETTINGS))
    async with lab(directory) as testbed, servers(testbed):
        (directory / "small").write_bytes(b"x" * 1000)
        in_node = partial(run_in_namespace, testbed.node(1))
        haproxy = HaproxyController(directory, in_node)
        await haproxy.apply([_site()])
        proxy = run_in_namespace(testbed.node(1), lambda: _start(directory, pair, haproxy.handover))
        try:
            command = inside(testbed.node(1), "haproxy", "-db", "-f", str(config))
            async with running(*command, log=directory / "access.log") as peer:
                await asyncio.sleep(0.5)  # HAProxy does not signal readiness
                ours = [process_id(directory / it) for it in (SOCKET, collector.SOCKET)]
                ours += [it.process_id() or 0 for it in list_generations(directory / DIRECTORY)]
                for _ in range(ROUNDS):
                    for metric, load in LOADS.items():
                        for port, pids in ((_PROXY_PORT, ours), (_HAPROXY_PORT, [peer.pid])):
                            rate = await _rate(testbed, load, port, pids)
                            found.setdefault((metric, port), []).append(rate)
        finally:
            proxy.stop()
            await haproxy.apply(())
    return found


def _site() -> Site:
    base = gateway_subnet(2, GATEWAY_POOL).network_address
    backends = tuple(ProxyBackend(base + 1 + int(name[1:]), SERVER_PORT) for name in SERVERS)
    web = Upstream("web", backends, affinity=Affinity.COOKIE, has_access_log=True)
    return Site("app.test", (PathRule("/", web), PathRule("/api", Upstream("api"))))


def _start(directory: Path, pair: Credential, handover: socket.socket | None) -> ProxyClient:
    """Start the HTTPS proxy in the current network namespace."""
    prepare_for_proxy()
    port = ProxyPort(_PROXY_PORT, (ProxyRoute("app.test", (), ProtocolMode.ROUTED, pair.digest),))
    proxy = ProxyClient.start(directory)
    proxy.set_handover(handover)
    with socket.create_server((str(node_address(1)), _PROXY_PORT), backlog=4096) as listener:
        tproxy = TproxyConfig(frozenset({node_address(1)}), GATEWAY_POOL)
        proxy.apply((port,), (pair,), {_PROXY_PORT: listener}, tproxy)
    return proxy


async def _rate(testbed: Lab, load: Sequence[str], port: int, pids: Sequence[int]) -> float:
    """Run h2load once, and return the requests per second of the processes' CPU time."""
    target = f"--connect-to={node_address(1)}:{port}", f"https://app.test:{port}/"
    command = inside(testbed.client, "h2load", f"-n{REQUESTS}", *load, *_HEADERS, *target)
    before = _cpu_time_s(pids)
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output = (await process.communicate())[0].decode()
    if f" {REQUESTS} 2xx" not in output or ("protocol: h2" in output) == ("--h1" in load):
        raise RuntimeError(f"h2load failed: {output}")
    return REQUESTS / (_cpu_time_s(pids) - before)


def _cpu_time_s(pids: Sequence[int]) -> float:
    return sum(map(cpu_time_s, pids))
