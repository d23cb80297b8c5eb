"""What gossip costs an idle daemon: processor time and memory of bare gossip processes.

Thirty processes of `gossip_fleet` (profile `lan`, loopback) know each other and do nothing else for
a minute. A process is a peer, its event loop, TLS contexts and the pipe that the benchmark talks
over, so what is shown is at least gossip's share. Memory is what the process has allocated since it
was forked from a parent that had imported everything, plus what importing `gossip` takes (measured
in an interpreter that has imported what a daemon needs in any case).

What the numbers are not: the cost of tables; nobody publishes anything here. Serf's figures in
docs/reference/benchmarks.md are of another day and machine.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time

from bench.reporting.output import print_line, value
from bench.support.gossip_fleet import fleet, form_cluster
from bench.support.processes import usage, watch
from gossip.peer import GossipConfig

NODES = 30
SETTLE_S = 15.0
MEASURE_S = 60.0
_TIMEOUT_S = 30.0
_SHARED = ("asyncio", "ssl", "msgpack", "cluster.ca.tls")
"""What a daemon imports whether or not it gossips."""


def main() -> None:
    """Measure and print."""
    imported_mib = _import_mib()
    with fleet(NODES, GossipConfig.lan()) as processes:
        form_cluster(processes, _TIMEOUT_S)
        time.sleep(SETTLE_S)
        parent_mib = usage(os.getpid()).anonymous_mib
        used = watch(processes.pids(), MEASURE_S)
    percents = [percent for _, percent in used]
    grown = [spent.anonymous_mib - parent_mib for spent, _ in used]
    print_line(f"processor: median {statistics.median(percents):.2f} %, most {max(percents):.2f} %")
    print_line(f"memory: running {statistics.median(grown):.1f} MiB, most {max(grown):.1f} MiB")
    print_line(f"memory: importing gossip {imported_mib:.1f} MiB")
    value("gossip_cpu_percent", statistics.median(percents))
    value("gossip_rss_mib", max(grown) + imported_mib)


def _import_mib() -> float:
    with_gossip, without = (
        _interpreter_mib(modules) for modules in ((*_SHARED, "gossip.peer"), _SHARED)
    )
    return with_gossip - without


def _interpreter_mib(modules: tuple[str, ...]) -> float:
    code = f"import {', '.join(modules)}; print(flush=True); input()"
    command = [sys.executable, "-c", code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        if process.stdout is None or not process.stdout.readline():
            raise RuntimeError(f"cannot import {', '.join(modules)}")
        used = usage(process.pid)
        process.communicate(b"\n")
    return used.anonymous_mib
