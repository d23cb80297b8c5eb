"""Rate of new connections to a VIP, compared with direct connections to a replica.

A client in a sandbox opens one connection per request to nginx in three sandboxes on the other
node. Everything shares one host, so the ratio shows the overhead of NAT and the rates are not
capacities.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
from pathlib import Path

from bench.reporting.output import print_line, ratio
from bench.support.lab import SERVER_PORT, VIP, lab, sandbox_address
from bench.support.web import servers, wrk

ROUNDS = 5
SECONDS = 2
CONNECTIONS = 16


def main() -> None:
    """Print both connection rates and their ratio."""
    asyncio.run(_main())


async def _main() -> None:
    targets = {"vip": VIP, "direct": sandbox_address("s1")}
    rates: dict[str, list[float]] = {label: [] for label in targets}
    with tempfile.TemporaryDirectory(prefix="hivewire-bench-") as name:
        async with lab(Path(name)) as testbed, servers(testbed):
            for _ in range(ROUNDS):
                for label, address in targets.items():
                    url = f"http://{address}:{SERVER_PORT}/"
                    rate, _ = await wrk(
                        testbed.sandbox("c1"), url,
                        connections=CONNECTIONS, seconds=SECONDS, close=True,
                    )  # fmt: skip
                    rates[label].append(rate)
    for label, values in rates.items():
        print_line(f"{label}: {statistics.median(values):,.0f} connections/s (median of {ROUNDS})")
    ratio("vip", statistics.median(rates["vip"]), statistics.median(rates["direct"]))
