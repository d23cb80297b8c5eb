"""The results file, `bench/results.json`, which holds the latest value of each published metric.

To publish another metric, add an entry with the descriptive fields and run its benchmark.
"""

import subprocess
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

from bench.reporting.output import Measurement, machine
from cluster.model.version import VERSION

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "bench/results.json"


class RunInfo(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The code version, date and host of a benchmark run."""

    release: str
    commit: str
    date: str
    machine: str


class MetricResult(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The description and latest measurement of one row in the results table."""

    benchmark: str
    """Name for `make bench NAME=...`."""
    metric: str
    """Name in the benchmark's output."""
    title: str
    unit: str
    better: Literal["higher", "lower"]
    simulated: bool
    budget: float | None = None
    """Upper limit that the project has set for the value."""
    ratio_budget: float | None = None
    """Upper limit for the ratio, in a table of `swarm`."""
    control: bool = False
    """Neither system takes part, so the value and the peer's differ only by noise."""
    peer: str = ""
    """Program or setup that is measured in the same run."""
    reference: str = ""
    """Comparable figure from a separate measurement, for which no ratio is computed."""
    series: str = ""
    """Title of the chart's panel (`fleet`) or of the table (`swarm`) that shows this value."""
    size: int = 0
    """Position on that panel's horizontal axis."""
    column: str = ""
    """Column of that table. `title` is the row."""
    value: float | None = None
    peer_value: float | None = None
    ratio: float | None = None
    """`value` divided by `peer_value`."""
    run: RunInfo | None = None
    """None if the metric has not been measured."""
    note: str = ""
    """Caveat about this measurement. The next run removes it."""

    @property
    def relative_speed(self) -> float | None:
        """The ratio, inverted for durations so that a value above 1 always favors hivewire."""
        if self.better == "lower" and self.unit == "MB":
            return None  # memory is not a speed
        if self.ratio is None or not self.value or not self.peer_value:
            return None
        quotient = self.value / self.peer_value  # a small `ratio` has too few digits to invert
        return 1 / quotient if self.better == "lower" else quotient


def load() -> list[MetricResult]:
    """Read and validate the results file."""
    return msgspec.json.decode(RESULTS.read_bytes(), type=list[MetricResult])


def save(results: Sequence[MetricResult]) -> None:
    """Overwrite the results file."""
    RESULTS.write_bytes(msgspec.json.format(msgspec.json.encode(results), indent=2) + b"\n")


def updated(
    results: Sequence[MetricResult],
    benchmark: str,
    measured: Mapping[str, Measurement],
    run: RunInfo,
    *,
    is_partial: bool = False,
) -> list[MetricResult]:
    """Return the results with one benchmark's measurements replaced.

    Args:
        results: Current entries of the results file.
        benchmark: Name of the benchmark that ran.
        measured: Its measurements by metric name. Metrics without an entry are ignored.
        run: Details of the run, stored with each measurement.
        is_partial: Only a part of the benchmark ran, so its other entries are kept.

    Raises:
        ValueError: If one of the benchmark's entries has no measurement.
    """
    entries: list[MetricResult] = []
    for old in results:
        if old.benchmark != benchmark or (is_partial and old.metric not in measured):
            entries.append(old)
        elif new := measured.get(old.metric):
            figures = {"value": new.value, "peer_value": new.peer_value, "ratio": new.ratio}
            entries.append(replace(old, **figures, run=run, note=""))
        else:
            raise ValueError(
                f"benchmark {benchmark} did not report {old.metric}: "
                f"rename or remove that entry in {RESULTS.name}"
            )
    return entries


def current_run() -> RunInfo:
    """Describe a run that starts now. The commit ends in `-dirty` if the code is modified."""
    commit = _git("rev-parse", "--short=8", "HEAD") or "unknown"
    if _git("status", "--porcelain", "--", "*.py"):
        commit += "-dirty"
    return RunInfo(VERSION, commit, datetime.now(tz=UTC).date().isoformat(), machine())


def _git(*arguments: str) -> str:
    command = ("git", "-C", str(ROOT), *arguments)
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
