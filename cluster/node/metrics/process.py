"""Metrics of the daemon's process, by the names that all Prometheus clients give them."""

from __future__ import annotations

import time
from dataclasses import dataclass

import psutil

from cluster.api.backend.exposition import Metric, MetricKind
from cluster.model.version import VERSION


@dataclass(frozen=True, slots=True)
class ProcessStats:
    """What the kernel says of this process."""

    cpu_s: float
    resident_bytes: int
    started_at: float
    """Unix time, seconds."""
    open_files: int


def read_process() -> ProcessStats:
    """Return what the kernel says of this process."""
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
        "The daemon's version.",
        lambda _: {VERSION: 1},
        ("version",),
    ),
    Metric(
        MetricKind.COUNTER,
        "process_cpu_seconds_total",
        "Processor time that the daemon has used; its tasks' is not in it.",
        lambda s: s.cpu_s,
    ),
    Metric(
        MetricKind.GAUGE,
        "process_resident_memory_bytes",
        "Memory of the daemon that is resident.",
        lambda s: s.resident_bytes,
    ),
    Metric(
        MetricKind.GAUGE,
        "process_start_time_seconds",
        "When the daemon started, as Unix time.",
        lambda s: s.started_at,
    ),
    Metric(
        MetricKind.GAUGE,
        "process_open_fds",
        "Files and sockets that the daemon has open.",
        lambda s: s.open_files,
    ),
)
