"""Runs the lab, keeps its samples, and compares the two systems."""

from __future__ import annotations

import os
import statistics
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from bench.reporting.output import pair, print_line, ratio
from bench.swarm.guest import Guest, running_guest
from bench.swarm.image import build
from bench.swarm.lab import GROUPS, SYSTEMS

RATED_PATHS = ("vip_", "mesh_", "host_mode_", "outside_")
"""Prefixes of the metrics whose worst ratio is the benchmark's result."""


class Record(msgspec.Struct, frozen=True):
    """One line of the lab's output."""

    metric: str
    samples: list[float]
    details: dict[str, Any]
    """For the reader only, such as the causes of failed requests."""

    @property
    def median(self) -> float:
        """The published value."""
        return statistics.median(self.samples)

    @property
    def spread_percent(self) -> float:
        """The range of the samples, relative to their median."""
        return 100 * (max(self.samples) - min(self.samples)) / self.median


def main() -> None:
    """Measure everything. Print each result, and last the ratio of the worst path."""
    measure(SYSTEMS, GROUPS)
    report(GROUPS)


def measure(systems: Iterable[str], groups: Sequence[str]) -> None:
    """Boot a guest for each system, and keep the samples of each group once it is complete.

    Raises:
        GuestError: If a step fails.
    """
    with tempfile.TemporaryDirectory(prefix="hivewire-bench-") as directory:
        image = build(Path(directory, "image"))
        for system in systems:
            with running_guest(image) as guest:
                for step in ("start", *groups):
                    _run_step(guest, system, step)


def _run_step(guest: Guest, system: str, step: str) -> None:
    records = ""
    for line in guest.run(f"python3 -m lab {system} {step}"):
        print_line(f"{system}: {line}")
        if line.startswith("{"):
            records += f"{line}\n"
    path = samples_file(system, step)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(records)


def samples_file(system: str, step: str) -> Path:
    """Return the file with the latest records of a step, as lines of JSON."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache / "hivewire" / "swarm" / f"{system}-{step}.jsonl"


def report(groups: Sequence[str]) -> None:
    """Print the kept results of both systems. After `paths`, the last line is `ratio swarm X`.

    X is Swarm's instructions divided by hivewire's, in the worst of `RATED_PATHS`.

    Raises:
        FileNotFoundError: If a system has never run one of the groups.
    """
    rated: list[float] = []
    for step in ("start", *groups):
        swarm = _load("swarm", step)
        for metric, ours in _load("hivewire", step).items():
            theirs = swarm[metric]
            if step == "paths":
                ratio(f"swarm_{metric}", ours.median, theirs.median)
            else:
                pair(f"swarm_{metric}", ours.median, theirs.median)
            if metric.endswith("_bulk"):
                pair(f"swarm_{metric}_spread", ours.spread_percent, theirs.spread_percent)
            if metric.startswith(RATED_PATHS):
                rated.append(theirs.median / ours.median)
    if rated:
        print_line(f"ratio swarm {min(rated):.2f}")


def _load(system: str, step: str) -> dict[str, Record]:
    lines = samples_file(system, step).read_text().splitlines()
    records = (msgspec.json.decode(line, type=Record) for line in lines)
    return {record.metric: record for record in records if record.samples}
