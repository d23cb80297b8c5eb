"""A YAML tree that records the location of each value, so that errors can name a line (pure).

Problems are collected instead of raised one by one, so that the user sees all of them at once.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from decimal import Decimal

from cluster.model.syntax.user_text import TextError

Scalar = str | int | float | bool | None


@dataclass(frozen=True, slots=True)
class Location:
    """A position in a Compose file. Line 0 refers to the file as a whole."""

    file: str
    line: int
    directory: str = ""
    """Directory against which a relative path written at this place in a Compose file is resolved.
    """

    def __str__(self) -> str:
        return f"{self.file}:{self.line}" if self.line else self.file


@dataclass(frozen=True, slots=True)
class Problem:
    """One error in a Compose file, with its location."""

    location: Location
    path: str
    """Path of the value, such as `services.web.ports[0]`; empty if it concerns the whole file."""
    message: str
    """Description of the error and, where possible, its remedy."""

    def __str__(self) -> str:
        return ": ".join(part for part in (str(self.location), self.path, self.message) if part)


class ComposeError(Exception):
    """One or more problems that prevent Compose files from being deployed."""

    def __init__(self, problems: list[Problem]) -> None:
        super().__init__("\n".join(map(str, problems)))
        self.problems = problems


@contextmanager
def text_errors() -> Generator[None]:
    """Turn a `TextError` into a `ComposeError` at the same line."""
    try:
        yield
    except TextError as error:
        raise ComposeError([Problem(Location(error.file, error.line), "", error.cause)]) from None


@dataclass(slots=True)
class Problems:
    """Collects the problems in Compose files, ignoring duplicates."""

    found: dict[Problem, None] = field(default_factory=dict)
    """An ordered set."""
    warnings: list[Problem] = field(default_factory=list)
    """Likely mistakes, which do not prevent a deployment."""
    references: dict[str, bool] = field(default_factory=dict)
    """The variables that have a value (True), or that lack both a value and a default (False)."""
    expansion_chars: int = 0
    """The number of characters that variables have added."""

    @contextmanager
    def collect(self) -> Generator[None]:
        """Suppress a `ComposeError` raised in the `with` block, and record its problems."""
        try:
            yield
        except ComposeError as error:
            self.add(*error.problems)

    def add(self, *problems: Problem) -> None:
        """Record the problems that have not been recorded yet."""
        self.found |= dict.fromkeys(problems)

    def check(self) -> None:
        """Fail if any problems were recorded.

        Raises:
            ComposeError: With all recorded problems, sorted by file and line.
        """
        if self.found:
            raise ComposeError(sorted(self.found, key=lambda p: (p.location.file, p.location.line)))


@dataclass(frozen=True, slots=True)
class YamlNode:
    """A YAML scalar, list or mapping with its source location. Mappings preserve key order."""

    value: Scalar | list[YamlNode] | dict[str, YamlNode]
    location: Location
    path: str = ""
    tag: str = ""
    """The value's Compose tag, `!reset` or `!override`, or an empty string if it has none.

    When files are merged, `!reset` removes the earlier file's value and `!override` replaces it.
    """

    def problem(self, message: str) -> Problem:
        """Return a `Problem` with the given message, located at this node."""
        return Problem(self.location, self.path, message)

    def error(self, message: str) -> ComposeError:
        """Return a `ComposeError` located at this node, for the caller to raise."""
        return ComposeError([self.problem(message)])

    def with_value(self, value: Scalar | list[YamlNode] | dict[str, YamlNode]) -> YamlNode:
        """Return a copy of this node that has a different value but the same location."""
        return replace(self, value=value)

    def key(self, name: str) -> str:
        """Return the dotted path of the child `name`, such as `services.web`."""
        return f"{self.path}.{name}" if self.path else name

    def has(self, key: str) -> bool:
        """Return whether this node is a mapping with a non-null value for `key`."""
        return isinstance(self.value, dict) and key in self.value and not self.at(key).is_null

    @property
    def is_null(self) -> bool:
        """Whether the value is null or absent."""
        return self.value is None

    def at(self, key: str) -> YamlNode:
        """Return the child node for `key`, or a null node if it is absent."""
        found = self.value.get(key) if isinstance(self.value, dict) else None
        return found or YamlNode(None, self.location, self.key(key))

    def entries(self) -> dict[str, YamlNode]:
        """Return the entries of a mapping; null counts as an empty mapping.

        Raises:
            ComposeError: If the value is a scalar or a list.
        """
        if self.value is None:
            return {}
        if not isinstance(self.value, dict):
            raise self.error("must be a mapping (`key: value`)")
        return self.value

    def items(self) -> list[YamlNode]:
        """Return the items of a list; null counts as an empty list.

        Raises:
            ComposeError: If the value is a scalar or a mapping.
        """
        if self.value is None:
            return []
        if not isinstance(self.value, list):
            raise self.error("must be a list")
        return self.value

    def text(self, default: str = "") -> str:
        """Return a scalar as a string, formatted as Docker's clients do, or `default` for null.

        Raises:
            ComposeError: If the value is a list or a mapping.
        """
        if self.value is None:
            return default
        if isinstance(self.value, list | dict):
            raise self.error("must be a string")
        return scalar_text(self.value)

    def flag(self) -> bool:
        """Return the value as a boolean, also accepting strings such as `yes`. Null is false.

        Raises:
            ComposeError: If the value is not a recognized boolean.
        """
        if isinstance(self.value, bool) or self.value is None:
            return bool(self.value)
        if self.text().lower() in ("true", "yes", "on", "y", "1"):
            return True
        if self.text().lower() in ("false", "no", "off", "n", "0", ""):
            return False
        raise self.error(f"must be true or false, not {self.text()!r}")

    def number(self, default: int = 0) -> int:
        """Return the value as an integer, or `default` for null. Numeric strings are accepted."""
        if self.value is None:
            return default
        return self.read(lambda text: int(text, 0 if text.lower().startswith("0x") else 10))

    def read[Parsed](self, reader: Callable[[str], Parsed]) -> Parsed:
        """Parse the value's string form with `reader`, such as a duration or size parser.

        Raises:
            ComposeError: If `reader` raises `ValueError`. The error includes this node's location.
        """
        try:
            return reader(self.text())
        except ValueError as error:
            known = str(error)
            is_plain = known.startswith("invalid literal")
            message = f"must be an integer, not {self.text()!r}" if is_plain else known
            raise self.error(message) from None

    def walk(self) -> Iterator[YamlNode]:
        """Yield this node and all its descendants, in document order."""
        yield self
        below = self.value.values() if isinstance(self.value, dict) else self.value
        for node in below if not isinstance(below, str | int | float | None) else ():
            yield from node.walk()


def scalar_text(value: Scalar) -> str:
    """Format a scalar as Go does in Docker's clients: 1.10 becomes `1.1`, and 1.0 becomes `1`."""
    match value:
        case None:
            return ""
        case bool():
            return "true" if value else "false"
        case float():
            return _shortest(value)
        case _:
            return str(value)


def _shortest(value: float) -> str:
    """Format a finite number like Go's `%v`, which uses an exponent from one million on."""
    digits = len(Decimal(repr(value)).normalize().as_tuple().digits)
    return f"{value:.{digits - 1}e}" if abs(value) >= 10**6 else repr(value).removesuffix(".0")


def plain(node: YamlNode) -> object:
    """Convert a YAML tree to plain dictionaries, lists and scalars, dropping the locations."""
    if isinstance(node.value, dict):
        return {key: plain(item) for key, item in node.value.items()}
    if isinstance(node.value, list):
        return [plain(item) for item in node.value]
    return node.value
