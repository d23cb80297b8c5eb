"""Memory and CPU usage of an idle node.

Memory is the proportional set size (PSS, proc(5)) summed over all processes of a single manager.
It is measured without services, and again with one sleeping task on an overlay network, which adds
the zygote, the DNS sidecar and a shim. PSS divides shared pages among their users, so other Python
processes on the host, including this one, lower the result. The RSS is printed as an upper bound.

CPU usage is that of the busiest daemon among three managers and two workers without services. They
use the gossip profile `local`, which probes more often than `lan`.
"""

from __future__ import annotations

import time
from pathlib import Path

from bench.orchestration import start_service
from bench.reporting.output import print_line, value
from bench.support.processes import daemon_pid, node_pids, process_name, pss, usage, watch
from deploy.demo.api import Api
from tests.e2e.lab import local_cluster, short_directory

SETTLE_S = 10.0
MEASURE_S = 30.0
_MB_PER_MIB = 2**20 / 1e6


def main() -> None:
    """Print the PSS of a single node and the CPU usage of a five-node cluster."""
    with local_cluster(short_directory(), 1, 0) as layout:
        (node,) = layout.nodes
        _report_memory("idle_pss_mb", layout.data_root(node))
        api = Api(layout.socket(node))
        api.call("POST", "/networks/create", {"Name": "bench", "Driver": "overlay"})
        start_service(api, "sleeper", 1, "host", ("sleep", "1000"))
        _report_memory("idle_pss_with_task_mb", layout.data_root(node))
    with local_cluster(short_directory(), 3, 2) as layout:
        time.sleep(SETTLE_S)
        used = watch([daemon_pid(layout.data_root(node)) for node in layout.nodes], MEASURE_S)
    for node, (_, percent) in zip(layout.nodes, used, strict=True):
        print_line(f"{node.name}: {percent:.2f} % of a core")
    value("idle_cpu_percent", max(percent for _, percent in used))


def _report_memory(metric: str, data_root: Path) -> None:
    time.sleep(SETTLE_S)
    pids = node_pids(data_root)
    for pid in sorted(pids):
        pss_mb, rss_mb = pss([pid]).total_mib * _MB_PER_MIB, usage(pid).rss_mib * _MB_PER_MIB
        print_line(f"{process_name(pid)} ({pid}): PSS {pss_mb:.1f} MB, RSS {rss_mb:.1f} MB")
    value(metric, pss(pids).total_mib * _MB_PER_MIB)
