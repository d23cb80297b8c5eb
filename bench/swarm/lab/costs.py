"""The groups `footprint` and `paths`: the cost of a node, and the cost of traffic."""

from __future__ import annotations

import re
import time
from pathlib import Path

from . import OUTSIDE
from .cluster import NETWORKS, OUTSIDE_PID, Cluster
from .hosts import Host, command_of
from .support import record, shell

_SETTLE_S = 5.0
_IDLE_S = 20.0
_PREEMPTING = "chrt --fifo 1"
"""Lets the receiver read each segment at once, as if it had a CPU of its own.

Otherwise, the scheduler decides how many ACKs it sends, and samples differ by half.
"""
_LAB_PROCESSES = ("sleep", "unshare", "nsenter", "")


def footprint(cluster: Cluster) -> None:
    """Measure idle nodes that have one task each. The worker's task has a published port."""
    worker = cluster.hosts[2]
    cluster.create("idle", f"--constraint node.hostname=={worker.name} --network plain -p 8000:80")
    time.sleep(2 * _SETTLE_S)
    roles = {"manager": cluster.manager, "worker": worker}
    before_s = {role: host.cpu_s() for role, host in roles.items()}
    time.sleep(_IDLE_S)
    for role, host in roles.items():
        record(f"idle_{role}", (host.cpu_s() - before_s[role]) / _IDLE_S * 100)
    anonymous_mib, code_mib = _memory_mib(worker)
    record("anonymous_memory", anonymous_mib)
    record("resident_memory", anonymous_mib + code_mib)
    cluster.remove("idle")


def _memory_mib(host: Host) -> tuple[float, float]:
    """Return a host's anonymous memory, and the resident files of each program, counted once."""
    anonymous_kib = 0
    files_kib: dict[str, int] = {}
    for pid in host.processes():
        if command_of(pid) in _LAB_PROCESSES:
            continue
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
        sizes = {name: int(size) for name, size in re.findall(r"(\w+): +(\d+) kB", text)}
        anonymous_kib += sizes["Pss_Anon"]
        program = Path(f"/proc/{pid}/exe").readlink().name
        files_kib[program] = max(files_kib.get(program, 0), sizes["Rss"] - sizes["Anonymous"])
    return anonymous_kib / 1024, sum(files_kib.values()) / 1024


def paths(cluster: Cluster) -> None:
    """Count the instructions of both ends and all hops, in thousands, on each path to a server."""
    first, second, _ = cluster.hosts
    placement = f"--constraint node.hostname=={second.name} {NETWORKS}"
    cluster.create("server", f"{placement} -p 8001:80 -p mode=host,published=8002,target=80")
    cluster.create("neighbor", placement)
    time.sleep(_SETTLE_S)
    (far,), (near,) = cluster.tasks("client"), cluster.tasks("neighbor")
    routes = {
        "loopback": (OUTSIDE_PID, "127.0.0.1 80"),
        "vip_remote": (far, f"{cluster.vip('server')} 80"),
        "vip_local": (near, f"{cluster.vip('server')} 80"),
        "mesh_remote": (OUTSIDE_PID, f"{first.address} 8001"),
        "mesh_local": (OUTSIDE_PID, f"{second.address} 8001"),
        "host_mode": (OUTSIDE_PID, f"{second.address} 8002"),
        "outside": (far, f"{OUTSIDE} 80"),
        "encrypted": (far, f"{cluster.vip('server', 'encrypted')} 80"),
    }
    for name, (pid, target) in routes.items():
        counts = {"connection": 20, "request": 50, "bulk": 1 if name == "encrypted" else 8}
        for operation, count in counts.items():
            priority = _PREEMPTING if operation == "bulk" else ""
            output = shell(f"nsenter -t {pid} -n {priority} probe {operation} {target} {count}")
            record(f"{name}_{operation}", *(int(sample) / 1000 for sample in output.split()))
    cluster.remove("server", "neighbor")
