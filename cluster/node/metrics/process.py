"""Metrics of the daemon process, with the standard names of Prometheus client libraries."""

from __future__ import annotations

import time
from dataclasses import dataclass

import psutil

from cluster.api.backend.exposition import Metric, MetricKind
from cluster.model.version import VERSION


@dataclass(frozen=True, slots=True)
class ProcessStats:
    """Resource usage of the daemon process."""

    cpu_s: float
    resident_bytes: int
    started_at: float
    """Start time of the process, in Unix seconds."""
    open_files: int


def read_process() -> ProcessStats:
    """Return the current resource usage of this process."""
    process = psutil.Process()
    return ProcessStats(
        cpu_s=time.process_time(),
        resident_bytes=process.memory_info().rss,
        started_at=process.create_time(),
        open_files=process.num_fds(),
    )


PROCESS: tuple[Metric[ProcessStats], ...] = (
    Metric(
        MetricKind.INFO,
        "hivewire_build_info",
        "Version of the daemon, in the `version` label.",
        lambda _: {VERSION: 1},
        ("version",),
    ),
    Metric(
        MetricKind.COUNTER,
        "process_cpu_seconds_total",
        "User and system CPU time of the daemon, excluding its tasks.",
        lambda s: s.cpu_s,
    ),
    Metric(
        MetricKind.GAUGE,
        "process_resident_memory_bytes",
        "Resident memory size (RSS) of the daemon.",
        lambda s: s.resident_bytes,
    ),
    Metric(
        MetricKind.GAUGE,
        "process_start_time_seconds",
        "Start time of the daemon, as Unix time.",
        lambda s: s.started_at,
    ),
    Metric(
        MetricKind.GAUGE,
        "process_open_fds",
        "Open file descriptors of the daemon.",
        lambda s: s.open_files,
    ),
)
