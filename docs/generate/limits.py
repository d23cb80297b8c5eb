"""Generates the reference of limits and timers, from the rows in `docs.generate.limit_rows`."""

from collections.abc import Iterator

from docs.generate.limit_rows import https, inputs, networking, nodes, scheduling, shares, storage
from docs.generate.markdown import table

_INTRODUCTION = """
# Limits and timers

A request or file beyond a limit is rejected before anything changes, unless the table says
otherwise. [Performance](performance.md#scale) covers the size of a cluster.
"""


def blocks() -> Iterator[str]:
    """Yield the Markdown blocks of the page."""
    yield _INTRODUCTION
    for topic in (inputs, scheduling, nodes, networking, https, storage, shares):
        for title, rows in topic.SECTIONS.items():
            yield f"## {title}"
            cells = (
                (subject, value if isinstance(value, str) else f"{value:,}", "".join(note))
                for subject, value, *note in rows
            )
            yield table(("Subject", "Value", "Note"), cells)
