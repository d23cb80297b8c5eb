"""Finds the ranges of consecutive ports in a list of single ports (pure).

The Engine API and a node's plan list each port. The cluster state, gossip, nftables and all output
for users have one entry per range, so their size does not grow with the length of a range.
"""

from collections.abc import Callable, Hashable, Iterable
from itertools import pairwise

RANGE_PORTS_MIN = 32
"""The number of consecutive ports from which they are stored and load-balanced as one range."""


def runs[Port](
    ports: Iterable[Port],
    place: Callable[[Port], tuple[Hashable, int]],
    length_min: int = RANGE_PORTS_MIN,
) -> list[list[Port]]:
    """Group the ports that are alike and have consecutive numbers, whatever their order.

    With `length_min` 3, the ports 9, 2, 1, 8, 3 give `[[9], [1, 2, 3], [8]]`.

    Args:
        ports: The ports, in any representation.
        place: Returns a value that is equal for ports that are alike, and the port's number.
        length_min: The ports of a shorter range each get a list of their own.

    Returns:
        The ranges, each in ascending order, and at the position that its lowest port had.
    """
    items = list(ports)
    if len(items) < length_min:
        return [[it] for it in items]
    places = [place(it) for it in items]
    kinds = {kind: position for position, (kind, _) in enumerate(places)}  # makes them sortable
    ordered = sorted([(kinds[kind], number, at) for at, (kind, number) in enumerate(places)])
    starts = [
        index
        for index, (kind, number, _) in enumerate(ordered)
        if index == 0 or ordered[index - 1][:2] != (kind, number - 1)
    ]
    found = [[at for *_, at in ordered[a:b]] for a, b in pairwise([*starts, len(ordered)])]
    kept = [run for run in found if len(run) >= length_min]
    kept += ([position] for run in found if len(run) < length_min for position in run)
    return [[items[position] for position in run] for run in sorted(kept)]


def format_range(first: int, count: int) -> str:
    """Return `80` for a single port, or else a range such as `49152-65535`."""
    return str(first) if count == 1 else f"{first}-{first + count - 1}"


def format_ranges(ports: Iterable[tuple[str, int]], length_min: int = 3) -> str:
    """Return (protocol, number) pairs as a sorted list, such as `80/tcp, 5000-5009/udp`."""
    found = runs(sorted(ports), lambda port: port, length_min)
    return ", ".join(f"{format_range(run[0][1], len(run))}/{run[0][0]}" for run in found)
