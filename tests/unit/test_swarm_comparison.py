"""The report of the comparison with Docker Swarm, from kept samples."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from bench.reporting import output, page, results
from bench.reporting.output import Measurement
from bench.reporting.results import MetricResult, RunInfo
from bench.swarm.comparison import Record, report, samples_file

RUN = RunInfo("9.9.9", "abcdef12", "2030-01-01", "2 cores")
CELL = MetricResult("swarm", "", "Update", "", "lower", simulated=False, series="Event")


@pytest.fixture(autouse=True)
def empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    for system in ("hivewire", "swarm"):
        keep(system, "start")


def keep(system: str, step: str, **samples: list[float]) -> None:
    path = samples_file(system, step)
    path.parent.mkdir(parents=True, exist_ok=True)
    records = [Record(name, found, {}) for name, found in samples.items()]
    path.write_bytes(msgspec.json.Encoder().encode_lines(records))


def test_last_line_is_the_worst_rated_path(capsys: pytest.CaptureFixture[str]) -> None:
    keep("hivewire", "paths", vip_local_request=[1], outside_bulk=[4, 5, 9], encrypted_request=[9])
    keep("swarm", "paths", vip_local_request=[2], outside_bulk=[4, 4, 4], encrypted_request=[1])

    report(["paths"])

    lines = capsys.readouterr().out.splitlines()
    assert lines[-1] == "ratio swarm 0.80"
    assert output.parse(lines)["swarm_outside_bulk_spread"] == Measurement(100, 0)


def test_table_marks_the_cells_that_hivewire_loses(capsys: pytest.CaptureFixture[str]) -> None:
    keep("hivewire", "updates", update_requests=[5], update_flow=[0])
    keep("swarm", "updates", update_requests=[0], update_flow=[0])
    entries = [
        replace(CELL, metric="swarm_update_requests", column="TCP"),
        replace(CELL, metric="swarm_update_flow", column="UDP"),
        replace(CELL, metric="swarm_kill_flow", title="Kill", column="UDP"),
    ]

    report(["updates"])
    measured = output.parse(capsys.readouterr().out.splitlines())
    latest = results.updated(entries, "swarm", measured, RUN, is_partial=True)

    assert page.comparison(latest).splitlines() == [
        "| Event | TCP | UDP |",
        "|---|--:|--:|",
        "| Update | **5 / 0** | 0 / 0 |",
        "| Kill |  | not measured |",
    ]
