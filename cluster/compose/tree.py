"""What a Compose file says, with the place of every value, so that any complaint can name its line.

Problems are collected, not raised one by one: who writes a file wants to hear all of them at once.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

Scalar = str | int | float | bool | None


@dataclass(frozen=True, slots=True)
class Location:
    """Where something is written."""

    file: str
    line: int
    directory: str = ""
    """What relative paths in it start from."""

    def __str__(self) -> str:
        return f"{self.file}:{self.line}" if self.line else self.file


@dataclass(frozen=True, slots=True)
class Problem:
    """Something in a file that cannot be as it is."""

    location: Location
    path: str
    """`services.web.ports[0]`; empty: the whole file."""
    message: str
    """What is wrong, and what to do."""

    def __str__(self) -> str:
        return ": ".join(part for part in (str(self.location), self.path, self.message) if part)


class ComposeError(Exception):
    """Files that cannot be deployed as they are."""

    def __init__(self, problems: list[Problem]) -> None:
        super().__init__("\n".join(map(str, problems)))
        self.problems = problems


@dataclass(slots=True)
class Problems:
    """Collects what is wrong, each once."""

    found: list[Problem] = field(default_factory=list[Problem])

    @contextmanager
    def collect(self) -> Generator[None]:
        """Keep the problems that the block raises; what it was to do is left out."""
        try:
            yield
        except ComposeError as error:
            self.add(*error.problems)

    def add(self, *problems: Problem) -> None:
        """Keep problems."""
        self.found += [problem for problem in problems if problem not in self.found]

    def check(self) -> None:
        """Raise ComposeError if there are any, in the order of the files' lines."""
        if self.found:
            raise ComposeError(sorted(self.found, key=lambda p: (p.location.file, p.location.line)))


@dataclass(frozen=True, slots=True)
class YamlNode:
    """One value: a scalar, a list or a mapping. Mappings keep the file's order."""

    value: Scalar | list[YamlNode] | dict[str, YamlNode]
    location: Location
    path: str = ""
    tag: str = ""
    """`!reset` or `!override`: how it merges with what an earlier file says."""

    def problem(self, message: str) -> Problem:
        """Return a problem with this value."""
        return Problem(self.location, self.path, message)

    def error(self, message: str) -> ComposeError:
        """Return an error for this value, to be raised."""
        return ComposeError([self.problem(message)])

    def with_value(self, value: Scalar | list[YamlNode] | dict[str, YamlNode]) -> YamlNode:
        """Return another value at the same place."""
        return replace(self, value=value)

    def key(self, name: str) -> str:
        """Return the path of a key of this mapping."""
        return f"{self.path}.{name}" if self.path else name

    def has(self, key: str) -> bool:
        """Return whether a mapping has a value for the key."""
        return isinstance(self.value, dict) and key in self.value and not self.at(key).is_null

    @property
    def is_null(self) -> bool:
        """Return whether nothing is said."""
        return self.value is None

    def at(self, key: str) -> YamlNode:
        """Return the value of a key; a null where there is none."""
        found = self.value.get(key) if isinstance(self.value, dict) else None
        return found or YamlNode(None, self.location, self.key(key))

    def entries(self) -> dict[str, YamlNode]:
        """Return a mapping's entries; none of a null."""
        if self.value is None:
            return {}
        if not isinstance(self.value, dict):
            raise self.error("must be a mapping (`key: value`)")
        return self.value

    def items(self) -> list[YamlNode]:
        """Return a list's items; none of a null."""
        if self.value is None:
            return []
        if not isinstance(self.value, list):
            raise self.error("must be a list")
        return self.value

    def text(self, default: str = "") -> str:
        """Return a scalar as text, spelled as Docker's clients do."""
        if self.value is None:
            return default
        if isinstance(self.value, list | dict):
            raise self.error("must be a text")
        return scalar_text(self.value)

    def flag(self) -> bool:
        """Return a boolean; False of a null."""
        if isinstance(self.value, bool) or self.value is None:
            return bool(self.value)
        if self.text().lower() in ("true", "yes", "on", "y", "1"):
            return True
        if self.text().lower() in ("false", "no", "off", "n", "0", ""):
            return False
        raise self.error(f"must be true or false, not {self.text()!r}")

    def number(self, default: int = 0) -> int:
        """Return a whole number, also where a variable made a text of it."""
        if self.value is None:
            return default
        return self.read(lambda text: int(text, 0 if text.lower().startswith("0x") else 10))

    def read(self, reader: Callable[[str], int]) -> int:
        """Return what a reader of texts makes of this value; its ValueError names the place."""
        try:
            return reader(self.text())
        except ValueError as error:
            known = str(error)
            is_plain = known.startswith("invalid literal")
            message = f"must be a whole number, not {self.text()!r}" if is_plain else known
            raise self.error(message) from None

    def walk(self) -> Iterator[YamlNode]:
        """Return this node and all below it."""
        yield self
        below = self.value.values() if isinstance(self.value, dict) else self.value
        for node in below if not isinstance(below, str | int | float | None) else ():
            yield from node.walk()


def scalar_text(value: Scalar) -> str:
    """Return a scalar as Go prints it: 1.10 is 1.1, and 1.0 is 1, as with Docker's clients."""
    match value:
        case None:
            return ""
        case bool():
            return "true" if value else "false"
        case float():
            return f"{value:.0f}" if value.is_integer() and abs(value) < 1e21 else _shortest(value)  # noqa: PLR2004  (Go's own limit)
        case _:
            return str(value)


def _shortest(value: float) -> str:
    return {"inf": "+Inf", "-inf": "-Inf", "nan": "NaN"}.get(repr(value), repr(value))


def plain(node: YamlNode) -> object:
    """Return a node as what JSON and YAML writers take."""
    if isinstance(node.value, dict):
        return {key: plain(item) for key, item in node.value.items()}
    if isinstance(node.value, list):
        return [plain(item) for item in node.value]
    return node.value
