"""Throughput and connection rate of a published port, compared with HAProxy in TCP mode.

An external client fetches 1 MiB responses through node 1 from nginx in three sandboxes on node 2.
HAProxy listens on another port of node 1 and uses round robin over the same backends and links.
Everything shares one host, so the ratios compare overhead and the rates are not capacities.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
from pathlib import Path

from bench.reporting.output import print_line, ratio
from bench.support.lab import PORT, Lab, inside, lab, node_address
from bench.support.peers import require_program, running
from bench.support.web import haproxy_config, servers, wrk

ROUNDS = 5
SECONDS = 2
CONNECTIONS = 16
_HAPROXY_PORT = 8081


def main() -> None:
    """Print the throughput and connection rate through the published port and through HAProxy."""
    require_program("haproxy")
    asyncio.run(_main())


async def _main() -> None:
    ports = {"hivewire": PORT, "haproxy": _HAPROXY_PORT}
    bulk: dict[str, list[float]] = {label: [] for label in ports}
    short: dict[str, list[float]] = {label: [] for label in ports}
    with tempfile.TemporaryDirectory(prefix="hivewire-bench-") as name:
        directory = Path(name)
        config = directory / "haproxy.cfg"
        config.write_text(haproxy_config("tcp", str(_HAPROXY_PORT)))
        async with lab(directory) as testbed, servers(testbed):
            command = inside(testbed.node(1), "haproxy", "-db", "-f", str(config))
            async with running(*command, log=directory / "haproxy.log"):
                await asyncio.sleep(0.5)  # HAProxy does not signal readiness
                for _ in range(ROUNDS):
                    for label, port in ports.items():
                        bulk[label].append(await _bulk(testbed, port))
                        short[label].append(await _short(testbed, port))
    for label in ports:
        print_line(
            f"{label}: {statistics.median(bulk[label]):.2f} Gb/s, "
            f"{statistics.median(short[label]):,.0f} connections/s (medians of {ROUNDS})"
        )
    ratio("ingress_connections", statistics.median(short["hivewire"]),
          statistics.median(short["haproxy"]))  # fmt: skip
    ratio("ingress", statistics.median(bulk["hivewire"]), statistics.median(bulk["haproxy"]))


async def _bulk(testbed: Lab, port: int) -> float:
    """Return the throughput of 1 MiB responses in Gb/s."""
    url = f"http://{node_address(1)}:{port}/big"
    return (await wrk(testbed.client, url, connections=CONNECTIONS, seconds=SECONDS))[1] * 8 / 1e9


async def _short(testbed: Lab, port: int) -> float:
    url = f"http://{node_address(1)}:{port}/"
    rate, _ = await wrk(testbed.client, url, connections=CONNECTIONS, seconds=SECONDS, close=True)
    return rate
