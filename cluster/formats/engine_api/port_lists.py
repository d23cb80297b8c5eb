"""Converts between Docker's lists of single ports and lists with one entry per range (pure).

The entry of a range is that of its first port, with the additional key `Count`. It is stored and
printed, but never part of a request or a response.
"""

from collections.abc import Hashable, Iterable

from cluster.formats.engine_api.fields import Json
from cluster.formats.engine_api.json_object import JsonObject
from dataplane.port_ranges import format_range, runs

COUNT = "Count"
_NUMBERS = ("PublishedPort", "TargetPort")


def with_ranges(ports: Iterable[Json], length_min: int) -> list[Json]:
    """Return a list of ports with one entry for each range of at least `length_min`."""
    found = runs(ports, _place, length_min)
    return [run[0] if len(run) == 1 else {**run[0], COUNT: len(run)} for run in found]


def without_ranges(ports: list[Json]) -> list[Json]:
    """Undo `with_ranges`. A list that had a range is returned sorted by published port."""
    if not any(COUNT in port for port in ports):
        return ports
    found: list[Json] = []
    for port in ports:
        rest = {key: value for key, value in port.items() if key != COUNT}
        numbers = {key: _number(port, key) for key in _NUMBERS if key in port}
        offsets = range(_number(port, COUNT) or 1)
        found += (rest | {key: first + n for key, first in numbers.items()} for n in offsets)
    return sorted(found, key=lambda port: _number(port, "PublishedPort"))


def printed_ranges(ports: Iterable[JsonObject], length_min: int = 2) -> list[JsonObject]:
    """Return the ports of a response for `numbers_text`. Like Docker, it joins even two ports."""
    return [JsonObject(it) for it in with_ranges((it.fields() for it in ports), length_min)]


def numbers_text(port: JsonObject, key: str) -> str:
    """Return an entry's `PublishedPort` or `TargetPort`, such as `80` or `49152-65535`."""
    return format_range(port.number(key), port.number(COUNT) or 1)


def _place(port: Json) -> tuple[Hashable, int]:
    published, target = (_number(port, key) for key in _NUMBERS)
    rest = sorted((key, str(value)) for key, value in port.items() if key not in _NUMBERS)
    return (target - published if published else None, *rest), published


def _number(port: Json, key: str) -> int:
    value = port.get(key)
    return value if isinstance(value, int) else 0
