"""Draws tables, progress bars and full-screen views on a terminal, with rich.

Importing rich is a large part of a command's run time, so callers import this module only when
standard output is a terminal. rich disables colors if NO_COLOR is set.

Invariant: text from the cluster is untrusted. Every string passes through `_text`, which removes
control characters and bypasses rich's markup parser.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager

from rich.cells import cell_len
from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from cluster.model.syntax.text import printable

_COLUMN_GAP = 3
_WRAPPED_FIELDS = ("Error", "Ports", "Problem", "Text")
"""Fields with free text, which may wrap. Other columns are never wrapped or truncated."""
_WRAPPED_WIDTH_MIN = 20
_BAR_WIDTH_MAX = 30
_STATE_FIELDS = ("Availability", "CurrentState", "ManagerStatus", "Severity", "State", "Status")
_STATE_STYLES = {
    **dict.fromkeys(("alive", "leader", "ok", "reachable", "ready", "running"), "green"),
    **dict.fromkeys(("drain", "pause", "pending", "stale", "suspect", "warning"), "yellow"),
    **dict.fromkeys(
        ("dead", "down", "error", "failed", "rejected", "stopped", "unreachable"), "red"
    ),
}
"""Color of a state, keyed by its first word."""
_REPLICAS = re.compile(r"(\d+)/(\d+)(?: \((?:max|\d+ ready\)).*)?")


def print_table(fields: Sequence[str], lines: Sequence[Sequence[str]]) -> None:
    """Print a table with a bold header and colored states.

    Free-text columns wrap to fit the terminal. If that is not enough, the table keeps its full
    width and the terminal wraps the lines, so that IDs and names can always be copied.

    Args:
        fields: Field name of each column, which selects its style.
        lines: The header followed by the rows, each with one cell per field.
    """
    console = _console()
    header, *rows = [[printable(cell) for cell in line] for line in lines]
    widths = [max(map(cell_len, column)) for column in zip(header, *rows, strict=True)]
    widths = _fit(fields, widths, console.width - _COLUMN_GAP * (len(fields) - 1))
    table = Table(box=None, header_style="", padding=(0, _COLUMN_GAP, 0, 0), pad_edge=False)
    for title, width in zip(header, widths, strict=True):
        table.add_column(_text(title, "bold"), width=width, overflow="fold")
    for row in rows:
        table.add_row(*map(_text, row, map(_style, fields, row)))
    console.width = sum(widths) + _COLUMN_GAP * len(widths)
    with console.capture() as capture:
        console.print(table)
    # Trailing padding would wrap into blank lines on a narrow terminal.
    console.file.writelines(f"{line.rstrip()}\n" for line in capture.get().splitlines())
    console.file.flush()


def _fit(fields: Sequence[str], widths: list[int], available: int) -> list[int]:
    """Return column widths that fit `available` by narrowing free text, or else `widths`."""
    fitted = list(widths)
    for index, field in enumerate(fields):
        if field in _WRAPPED_FIELDS and fitted[index] > _WRAPPED_WIDTH_MIN:
            excess = max(sum(fitted) - available, 0)
            fitted[index] = max(fitted[index] - excess, _WRAPPED_WIDTH_MIN)
    return fitted if sum(fitted) <= available else widths


def _style(field: str, cell: str) -> str:
    if field == "Replicas" and (match := _REPLICAS.fullmatch(cell)):
        return "green" if match[1] == match[2] else "yellow"
    if field in _STATE_FIELDS:
        return _STATE_STYLES.get(cell.partition(" ")[0].lower(), "")
    return {"Error": "red", "Problem": "red"}.get(field, "")


@contextmanager
def progress_bars(
    *, err: bool = False
) -> Generator[Callable[[Sequence[tuple[str, int, int, str]]], None]]:
    """Yield a function that redraws a group of progress bars in place, on standard error if `err`.

    The function takes one (label, completed, total, status) per line; a total of 0 omits the bar.
    The last state stays on the screen after the context exits.
    """
    console = _console(err=err)

    def draw(bars: Sequence[tuple[str, int, int, str]]) -> None:
        grid = Table.grid(padding=(0, 2))
        grid.add_column(no_wrap=True)
        grid.add_column(no_wrap=True, width=min(_BAR_WIDTH_MAX, console.width // 4))
        grid.add_column(overflow="fold")
        for label, completed, total, status in bars:
            bar = ProgressBar(total, completed, complete_style="cyan", finished_style="green")
            grid.add_row(_text(label), bar if total else "", _text(status))
        live.update(grid, refresh=True)

    with _live(console, is_full_screen=False) as live:
        yield draw


@contextmanager
def full_screen() -> Generator[Callable[[Sequence[tuple[str, str]]], None]]:
    """Switch to the alternate screen, and yield a function that replaces its content.

    The function takes the lines as (text, rich style), and crops them to the terminal's size.
    """
    console = _console()

    def draw(lines: Sequence[tuple[str, str]]) -> None:
        texts = [_text(text, style) for text, style in lines]
        for text in texts:
            text.truncate(console.width, overflow="crop", pad=True)
        live.update(Group(*texts), refresh=True)

    with _live(console, is_full_screen=True) as live:
        yield draw


def _console(*, err: bool = False) -> Console:
    return Console(stderr=err, force_terminal=True, markup=False, emoji=False, highlight=False)


def _live(console: Console, *, is_full_screen: bool) -> Live:
    return Live(
        console=console,
        screen=is_full_screen,
        auto_refresh=False,
        redirect_stdout=False,
        redirect_stderr=False,
    )


def _text(text: str, style: str = "") -> Text:
    return Text.assemble((printable(text), style))
