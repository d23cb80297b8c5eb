"""The terminal of a command whose standard input or output carries an archive."""

import time
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from pathlib import Path

import click

from cluster.client.errors import CliError
from cluster.client.terminal.output import Bar, progress_display
from cluster.model.syntax.units import human_size

REDRAW_PERIOD_S = 0.1


def transfer_bar(label: str, done_bytes: int, total_bytes: int) -> Bar:
    """Return the bar of a transfer. `total_bytes` is an estimate, or 0 if it is unknown."""
    amount = human_size(done_bytes)
    if total_bytes:
        total_bytes = max(total_bytes, done_bytes)
        amount = f"{100 * done_bytes // total_bytes}% {amount}/{human_size(total_bytes)}"
    return (label, done_bytes, total_bytes, amount)


@contextmanager
def transfer_progress(label: str, total_bytes: int) -> Generator[Callable[[int], None]]:
    """Yield a function to call with the size of each part. See `transfer_bar` for the total."""
    done_bytes, due_at = 0, 0.0
    with progress_display(err=True) as draw:

        def advance(size_bytes: int) -> None:
            nonlocal done_bytes, due_at
            done_bytes += size_bytes
            if draw and time.monotonic() >= due_at:
                draw([transfer_bar(label, done_bytes, total_bytes)])
                due_at = time.monotonic() + REDRAW_PERIOD_S

        yield advance
        if draw:
            draw([transfer_bar(label, done_bytes, done_bytes)])


def with_progress(chunks: Iterable[bytes], label: str, total_bytes: int) -> Generator[bytes]:
    """Yield the chunks, and show their progress as `transfer_progress` does."""
    with transfer_progress(label, total_bytes) as advance:
        for chunk in chunks:
            yield chunk
            advance(len(chunk))


def confirm_on_terminal(question: str) -> None:
    """Ask on the controlling terminal, because standard input carries data."""
    try:
        with Path("/dev/tty").open(encoding="utf-8") as terminal:
            click.echo(f"{question} [y/N]: ", nl=False, err=True)
            answer = terminal.readline()
    except OSError as error:
        raise CliError("failed to ask for confirmation: no terminal. Use --force") from error
    if answer.strip().lower() not in ("y", "yes"):
        raise click.Abort
