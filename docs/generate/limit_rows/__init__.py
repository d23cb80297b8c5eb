"""The rows of the page on limits and timers. Each module has the `SECTIONS` of one topic."""

type Row = tuple[str, int | str] | tuple[str, int | str, str]
"""A subject, its limit or duration, and optionally a note."""
type Sections = dict[str, list[Row]]


def size(size_bytes: int) -> str:
    """Return a size in the largest binary unit that divides it."""
    for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB")):
        if size_bytes % (1 << shift) == 0:
            return f"{size_bytes >> shift:,} {unit}"
    return f"{size_bytes:,} bytes"


def duration(duration_s: float) -> str:
    """Return a duration in the largest unit of which it is a whole multiple, and at least two."""
    for unit_s, unit in ((86400, "days"), (3600, "hours"), (60, "minutes")):
        if duration_s % unit_s == 0 and duration_s > unit_s:
            return f"{duration_s / unit_s:g} {unit}"
    return f"{duration_s:g} s"
