"""The benchmark results file, and the table and chart that are generated from it."""

import importlib

import pytest
from msgspec.structs import replace

from bench.__main__ import LONG_NAMES, NAMES
from bench.reporting import output, page, results
from bench.reporting.results import MetricResult, RunInfo

RUN = RunInfo("9.9.9", "abcdef12", "2030-01-01", "2 cores")
START = MetricResult("containers", "start_ms", "Start", "ms", "lower", simulated=False, peer="runc")


def test_table_and_chart_match_results_file() -> None:
    for path, text in page.generated_files(results.load()).items():
        assert path.read_text() == text, f"{path} is out of date: run `python -m bench --render`"


def test_results_file_covers_every_benchmark() -> None:
    assert {result.benchmark for result in results.load()} == {*NAMES, *LONG_NAMES}


@pytest.mark.parametrize("name", [*NAMES, *LONG_NAMES])
def test_benchmark_is_importable(name: str) -> None:
    assert callable(importlib.import_module(f"bench.{name}").main)


def test_printed_measurement_replaces_only_its_entry(capsys: pytest.CaptureFixture[str]) -> None:
    output.print_line("start: 40 ms")
    output.ratio("start_ms", 40, 20)
    output.value("unpublished", 1)
    measured = output.parse(capsys.readouterr().out.splitlines())
    other = replace(START, benchmark="other")

    latest = results.updated([replace(START, note="Busy."), other], "containers", measured, RUN)

    assert latest == [replace(START, value=40, peer_value=20, ratio=2, run=RUN), other]
    assert "| 40 ms | runc: 20 ms | 0.50 |\n" in page.table(latest)


def test_relative_speed_is_exact_for_a_small_ratio() -> None:
    assert replace(START, value=0.5, peer_value=32, ratio=0.02).relative_speed == 64


def test_only_the_newest_release_is_published() -> None:
    older = replace(START, metric="older", value=1, run=RUN)
    newest = replace(older, metric="newest", run=replace(RUN, release="9.10.0"))

    assert page.published([START, older, newest]) == [newest]


def test_comparisons_with_earlier_releases_are_not_published() -> None:
    with_peer = replace(START, value=1, run=RUN)
    with_release = replace(with_peer, peer="hivewire 9.8.0")
    without_peer = replace(with_peer, peer="")
    regression_check = [replace(it, benchmark="idle") for it in (with_release, without_peer)]

    entries = [with_peer, with_release, without_peer, *regression_check]

    assert page.published(entries) == [with_peer, without_peer]


def test_results_return_to_the_page_once_when_they_are_measured() -> None:
    entries = results.load()
    only_one = page.generated_files([*entries, replace(START, value=1, run=RUN)])
    assert list(only_one) == [page.PAGE]
    assert only_one[page.PAGE].count(page.NOT_MEASURED) == len(page.SWARM_SERIES) + 1

    measured = [replace(it, value=777_000 + number, run=RUN) for number, it in enumerate(entries)]
    files = page.generated_files(measured)
    assert list(files) == [page.PAGE, page.CHART, page.SCALE_CHART]
    assert page.NOT_MEASURED not in files[page.PAGE]
    for result in page.published(measured):
        assert files[page.PAGE].count(f"{result.value:,}") == 1, result.metric


def test_readme_quotes_published_figures() -> None:
    readme = " ".join((results.ROOT / "README.md").read_text().split())
    shown = {it.metric: it for it in page.published(results.load())}
    power_cut = shown["swarm_power_cut_requests"]

    assert f"takes {shown['swarm_vip_remote_request'].ratio:.2f} times" in readme
    assert f"takes {shown['swarm_default_vip_request'].ratio:.1f} times" in readme
    assert f"transfer {shown['swarm_default_vip_bulk'].ratio:.0f} times" in readme
    assert (
        f"{power_cut.value:.0f} new connections failed, and {power_cut.peer_value:.0f} " in readme
    )


def test_update_fails_when_metric_is_not_reported() -> None:
    with pytest.raises(ValueError, match="did not report start_ms"):
        results.updated([START], "containers", {}, RUN)


def test_table_marks_simulated_results_and_exceeded_budgets() -> None:
    table = page.table([replace(START, simulated=True, budget=30, value=40, run=RUN)])

    assert "| Start (**simulated**) | 40 ms (**over budget** of 30 ms) |" in table
