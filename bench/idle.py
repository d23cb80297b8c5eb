"""Memory and CPU usage of idle nodes with the default timers.

Memory is the anonymous memory of all processes of a node that runs one small container with a
published port: the daemon, the zygote, the DNS sidecar, the HTTPS proxy, a shim and the container.
Pages that they share count once (`Pss_Anon`, proc(5)). Unlike the whole PSS, this figure does not
depend on the host's other processes. An earlier release runs the same service as the peer.

CPU usage is that of all processes of a node, among three managers and two workers without services.
"""

from __future__ import annotations

import time
from pathlib import Path

from bench.reporting.output import print_line, ratio, value
from bench.support.baseline import baseline_code
from bench.support.hosts import node_pids, running_hosts
from bench.support.processes import cpu_by_namespace_s, pid_namespace, process_name, pss
from tests.e2e.lab import wait_until
from tests.support.clusters.base import fetch_responses
from tests.system.applications.lab import Node

SETTLE_S = 10.0
MEASURE_S = 30.0
_PORT = 8080
_MB_PER_MIB = 2**20 / 1e6


def main() -> None:
    """Print the CPU usage and the memory of each role."""
    _report_cpu()
    _report_memory()


def _report_cpu() -> None:
    with running_hosts(3, 2) as (leader, follower, _, worker, _):
        time.sleep(SETTLE_S)
        before_s = cpu_by_namespace_s()
        time.sleep(MEASURE_S)
        after_s = cpu_by_namespace_s()
        for role, node in (("leader", leader), ("follower", follower), ("worker", worker)):
            namespace = pid_namespace(node.pid)
            used_s = after_s[namespace] - before_s[namespace]
            value(f"idle_{role}_cpu_percent", 100 * used_s / MEASURE_S)


def _report_memory() -> None:
    with baseline_code() as code:
        old_manager_mb, old_worker_mb = _measure_memory(code)
    manager_mb, worker_mb = _measure_memory(None)
    value("idle_worker_growth_percent", 100 * (worker_mb / old_worker_mb - 1))
    ratio("idle_manager_mb", manager_mb, old_manager_mb)
    ratio("idle_worker_mb", worker_mb, old_worker_mb)


def _measure_memory(code: Path | None) -> tuple[float, float]:
    """Return the anonymous memory of a manager and of a worker, in MB."""
    with running_hosts(1, 1, code) as (manager, worker):
        manager.docker("network create --driver overlay bench")
        options = f"--name web --mode global --network bench --publish {_PORT}:80"
        manager.docker(f"service create --detach --no-resolve-image {options} nginx")
        wait_until("both nodes run a task", lambda: manager.containers() and worker.containers())
        wait_until("the port is served", lambda: fetch_responses(worker.address, _PORT, 2))
        time.sleep(SETTLE_S)
        return _anonymous_mb(manager), _anonymous_mb(worker)


def _anonymous_mb(node: Node) -> float:
    sizes_mb = {pid: pss([pid]).anonymous_mib * _MB_PER_MIB for pid in node_pids(node)}
    shown = ", ".join(f"{process_name(pid)} {size:.1f}" for pid, size in sizes_mb.items())
    print_line(f"{node.name} with {node.get('/version').text('Version')}, in MB: {shown}")
    return sum(sizes_mb.values())
