"""Generates the tables and charts of the manual's page on performance.

The page describes one release, the newest in the results file. The file also keeps the results of
older releases, and comparisons with them, which serve only to notice regressions.
"""

import math
import textwrap
from collections.abc import Callable, Sequence
from html import escape
from pathlib import Path

from bench.reporting.results import ROOT, MetricResult

PAGE = ROOT / "docs/reference/performance.md"
CHART = ROOT / "docs/images/benchmarks.svg"
SCALE_CHART = ROOT / "docs/images/scale.svg"
_BEGIN = "<!-- Generated from bench/results.json by `make bench`. Do not edit. -->\n"
_END = "<!-- End of generated text. -->\n"
SWARM_SERIES = (
    "Path",
    "Path, with default settings",
    "Floor",
    "Overhead",
    "Event",
    "Clients",
    "Node",
)
"""The tables of the comparison with Swarm, in the order of the page."""
NOT_MEASURED = "Not measured on this release.\n"

# Chart geometry, in pixels.
_WIDTH, _TOP, _ROW, _BOTTOM = 800, 56, 36, 52
_LABEL_RIGHT, _PLOT_LEFT, _PLOT_RIGHT = 330, 380, 750
_PANEL_WIDTH, _PANEL_HEIGHT, _PANEL_LEFT, _PANEL_TOP, _PANEL_STEP = 200, 200, 40, 80, 260
_FASTER, _SLOWER, _GRAY = "#2b6cb0", "#c05621", "#59636e"


def published(results: Sequence[MetricResult]) -> list[MetricResult]:
    """Return the results of the newest release, without the comparisons with earlier releases."""
    newest = _newest_release(results)
    with_own_peer = {it.benchmark for it in results if _has_own_peer(it)}
    with_other_peer = {it.benchmark for it in results if it.peer and not _has_own_peer(it)}
    regression_checks = with_own_peer - with_other_peer
    current = [it for it in results if it.run and it.run.release == newest]
    return [it for it in current if it.benchmark not in regression_checks and not _has_own_peer(it)]


def _has_own_peer(result: MetricResult) -> bool:
    return result.peer.startswith("hivewire ")


def _newest_release(results: Sequence[MetricResult]) -> str:
    releases = {it.run.release for it in results if it.run}
    return max(releases, key=lambda release: [int(part) for part in release.split(".")])


def generated_files(results: Sequence[MetricResult]) -> dict[Path, str]:
    """Return the up-to-date contents of the page and of the charts that it shows, keyed by path."""
    shown = published(results)
    swarm = [it for it in shown if it.benchmark == "swarm"]
    fleet = [it for it in shown if it.benchmark == "fleet"]
    others = [it for it in shown if it.benchmark not in ("fleet", "swarm")]
    comparisons = [
        _section(comparison, [it for it in swarm if it.series == series]) for series in SWARM_SERIES
    ]
    others_text = _section(table, others)
    fleet_text = _section(_scale_table, fleet)
    charts: dict[Path, str] = {}
    if any(it.relative_speed for it in others):
        charts[CHART] = chart(others)
        others_text += _image(CHART, "Bar chart of the relative speeds in the table")
    if any(it.series for it in fleet):
        charts[SCALE_CHART] = _scale_chart(fleet)
        fleet_text += _image(SCALE_CHART, "A worker's CPU time per change against size")
    opening = f"All figures were measured on hivewire {_newest_release(results)}.\n\n{hosts(shown)}"
    return {PAGE: _filled(PAGE, opening, *comparisons, others_text, fleet_text), **charts}


def _section(
    render: Callable[[Sequence[MetricResult]], str], results: Sequence[MetricResult]
) -> str:
    return render(results) if results else NOT_MEASURED


def _image(path: Path, description: str) -> str:
    return f"\n![{description}](../images/{path.name})\n"


def _filled(path: Path, *generated: str) -> str:
    """Return a page with the text between each pair of markers replaced."""
    text, *sections = path.read_text().split(_BEGIN)
    for section, replacement in zip(sections, generated, strict=True):
        _, after = section.split(_END)
        text += f"{_BEGIN}\n{replacement}\n{_END}{after}"
    return text


def write(results: Sequence[MetricResult]) -> None:
    """Regenerate the tables and the charts on disk."""
    files = generated_files(results)
    for unused in {CHART, SCALE_CHART} - files.keys():
        unused.unlink(missing_ok=True)
    for path, text in files.items():
        path.write_text(text)


def table(results: Sequence[MetricResult]) -> str:
    """Return the results as a Markdown table, followed by their numbered notes."""
    notes = list(dict.fromkeys(result.note for result in results if result.note))
    lines = [
        "| Benchmark | Metric | hivewire | Peer | Relative speed |",
        "|---|---|--:|---|--:|",
    ]
    for result in results:
        title = result.title + (" (**simulated**)" if result.simulated else "")
        note = f" [{notes.index(result.note) + 1}]" if result.note else ""
        cells = (
            f"`{result.benchmark}`",
            title + note,
            _value_cell(result),
            _peer_cell(result),
            f"{result.relative_speed:.2f}" if result.relative_speed else "",
        )
        lines.append(f"| {' | '.join(cells)} |")
    if notes:
        lines += ["", "Notes:", ""]
    for number, note in enumerate(notes, start=1):
        lines.append(textwrap.fill(f"{number}. {note}", 100, subsequent_indent="   "))
    return "\n".join(lines) + "\n"


def comparison(results: Sequence[MetricResult]) -> str:
    """Return one series as a Markdown table, whose cells have hivewire's and the peer's value."""
    cells = {(it.title, it.column): _comparison_cell(it) for it in results}
    columns = list(dict.fromkeys(it.column for it in results))
    lines = [f"| {results[0].series} | {' | '.join(columns)} |", "|---|" + "--:|" * len(columns)]
    for title in dict.fromkeys(it.title for it in results):
        row = [cells.get((title, column), "") for column in columns]
        lines.append(f"| {title} | {' | '.join(row)} |")
    return "\n".join(lines) + "\n"


def _comparison_cell(result: MetricResult) -> str:
    if result.value is None or result.peer_value is None:
        return "not measured"
    text = f"{_quantity(result.value, '')} / {_quantity(result.peer_value, result.unit)}"
    if result.ratio is not None:
        text += f" = {result.ratio:.2f}"
    is_worse = result.ratio > 1 if result.ratio else result.value > result.peer_value
    if is_worse and not result.control:
        text = f"**{text}**"
    for figure, budget in ((result.value, result.budget), (result.ratio, result.ratio_budget)):
        if figure is not None and budget is not None and figure > budget:
            text += f" (over {budget:g})"
    return text


def hosts(results: Sequence[MetricResult]) -> str:
    """Return a Markdown table of the host and the Python on which each benchmark ran."""
    benchmarks: dict[str, set[str]] = {}
    for result in results:
        if result.run:
            benchmarks.setdefault(result.run.machine, set()).add(f"`{result.benchmark}`")
    lines = ["| Host and Python | Benchmarks |", "|---|---|"]
    lines += [f"| {host} | {', '.join(sorted(names))} |" for host, names in benchmarks.items()]
    return "\n".join(lines) + "\n"


def _scale_table(results: Sequence[MetricResult]) -> str:
    lines = ["| Metric | Result |", "|---|--:|"]
    lines += [f"| {it.title} | {_value_cell(it)} |" for it in results]
    return "\n".join(lines) + "\n"


def _value_cell(result: MetricResult) -> str:
    text = "not measured" if result.value is None else _quantity(result.value, result.unit)
    if result.budget is None:
        return text
    is_exceeded = result.value is not None and result.value > result.budget
    label = "**over budget** of" if is_exceeded else "budget"
    return f"{text} ({label} {_quantity(result.budget, result.unit)})"


def _peer_cell(result: MetricResult) -> str:
    if result.peer_value is not None:
        return f"{result.peer}: {_quantity(result.peer_value, result.unit)}"
    return f"{result.reference} †" if result.reference else result.peer


def _quantity(number: float, unit: str) -> str:
    """Format a number with three significant digits, or as an integer if it has more."""
    digits = f"{number:.3g}" if abs(number) < 100 else f"{number:,.0f}"  # noqa: PLR2004
    return f"{digits}{'' if unit.startswith('/') else ' '}{unit}".strip()


def chart(results: Sequence[MetricResult]) -> str:
    """Return an SVG bar chart of the relative speeds, on a logarithmic axis."""
    bars = [(it, it.relative_speed) for it in results if it.relative_speed]
    bars.sort(key=lambda bar: -bar[1])
    low = min(-1, *(math.floor(math.log2(speed)) for _, speed in bars))
    high = max(1, *(math.ceil(math.log2(speed)) for _, speed in bars))
    bottom = _TOP + _ROW * len(bars)

    def x_of(speed: float) -> int:
        share = (math.log2(speed) - low) / (high - low)
        return round(_PLOT_LEFT + share * (_PLOT_RIGHT - _PLOT_LEFT))

    title, parity = "Speed of hivewire relative to a peer in the same run (log scale)", x_of(1)
    parts = [
        *_header(title, bottom + _BOTTOM),
        _text(parity - 12, bottom + 40, "← peer is faster", "end", color=_SLOWER),
        _text(parity + 12, bottom + 40, "hivewire is faster →", "start", color=_FASTER),
    ]
    for exponent in range(low, high + 1):
        x, color = x_of(2.0**exponent), "#dde1e6" if exponent else _GRAY
        parts.append(f'<path d="M{x} {_TOP}V{bottom}" stroke="{color}"/>')
        parts.append(_text(x, bottom + 18, f"{2.0**exponent:g}", "middle", color=_GRAY))
    for row, (result, speed) in enumerate(bars):
        x, y = x_of(speed), _TOP + _ROW * row
        color, anchor, gap = (_FASTER, "start", 6) if speed >= 1 else (_SLOWER, "end", -6)
        label = result.title.replace("`", "") + (" (simulated)" if result.simulated else "")
        parts += [
            _text(_LABEL_RIGHT, y + 16, label, "end"),
            _text(_LABEL_RIGHT, y + 29, f"vs. {result.peer}", "end", size=11, color=_GRAY),
            (
                f'<rect x="{min(x, parity)}" y="{y + 8}" width="{max(1, abs(x - parity))}" '
                f'height="20" fill="{color}"/>'
            ),
            _text(x + gap, y + 23, f"{speed:.2f}", anchor),
        ]
    return "\n".join([*parts, "</svg>", ""])


def _scale_chart(results: Sequence[MetricResult]) -> str:
    """Return an SVG chart of cost against size, with one panel for each series."""
    title = "A worker's CPU time for one change, in milliseconds"
    parts = _header(title, _PANEL_TOP + _PANEL_HEIGHT + _BOTTOM)
    for number, series in enumerate(dict.fromkeys(it.series for it in results if it.series)):
        points = [it for it in results if it.series == series]
        parts += _panel(series, points, _PANEL_LEFT + _PANEL_STEP * number)
    return "\n".join([*parts, "</svg>", ""])


def _panel(title: str, points: Sequence[MetricResult], left: int) -> list[str]:
    bottom = _PANEL_TOP + _PANEL_HEIGHT
    highest = max(it.value or 1 for it in points)
    xs = [left + _PANEL_WIDTH * it.size // points[-1].size for it in points]
    parts = [
        f'<path d="M{left} {_PANEL_TOP}V{bottom}h{_PANEL_WIDTH}" stroke="{_GRAY}" fill="none"/>',
        _text(left - 6, bottom + 4, "0", "end", color=_GRAY),
        _text(left + _PANEL_WIDTH // 2, bottom + 40, title, "middle"),
    ]
    corners: list[str] = []
    for x, point in zip(xs, points, strict=True):
        parts.append(_text(x, bottom + 18, str(point.size), "middle", color=_GRAY))
        if point.value is not None:
            y = round(bottom - _PANEL_HEIGHT * point.value / highest)
            corners.append(f"{x},{y}")
            parts.append(f'<circle cx="{x}" cy="{y}" r="3" fill="{_FASTER}"/>')
            parts.append(_text(x, y + 18, f"{point.value:.0f}", "start", color=_FASTER))
    parts.append(f'<polyline points="{" ".join(corners)}" stroke="{_FASTER}" fill="none"/>')
    return parts


def _header(title: str, height: int) -> list[str]:
    return [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" '
            f'viewBox="0 0 {_WIDTH} {height}" font-family="sans-serif" role="img">'
        ),
        f"<title>{title}</title>",
        '<rect width="100%" height="100%" fill="white"/>',
        _text(_WIDTH // 2, 30, title, "middle", size=17),
    ]


def _text(x: int, y: int, text: str, anchor: str, *, size: int = 13, color: str = "#1f2328") -> str:
    style = f'text-anchor="{anchor}" font-size="{size}" fill="{color}"'
    return f'<text x="{x}" y="{y}" {style}>{escape(text)}</text>'
