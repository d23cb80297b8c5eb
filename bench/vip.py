"""New connections per CPU second to a VIP, compared with direct connections to a replica.

The client is in a sandbox, and the three replicas are on the other node.
`bench.support.path_cost` describes the method.
"""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

from bench.reporting.output import ratio
from bench.support.lab import SERVER_PORT, VIP, lab, sandbox_address
from bench.support.path_cost import NetworkPath, listening, rates, short_connections


def main() -> None:
    """Print both connection rates and their ratio."""
    with tempfile.TemporaryDirectory(prefix="hivewire-bench-") as name:
        through_vip, direct = asyncio.run(_measure(Path(name)))
    ratio("vip", through_vip, direct)


async def _measure(directory: Path) -> list[float]:
    async with lab(directory) as testbed:
        with listening(testbed) as listeners:
            paths = [
                NetworkPath(testbed.sandbox("c1"), (str(address), SERVER_PORT), listeners)
                for address in (VIP, sandbox_address("s1"))
            ]
            return rates(short_connections, paths)
