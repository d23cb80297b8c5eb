"""Parses and writes YAML. This is the only module that imports PyYAML.

Plain scalars are resolved as in Docker's clients (YAML 1.2, plus the octal numbers of YAML 1.1), so
`on`, `no` and `22:22` are strings. PyYAML's own resolver would turn the port mapping `22:22` into
1342.
"""

import math
import re

import yaml
from yaml.composer import Composer, ComposerError
from yaml.reader import ReaderError

from cluster.client.compose.tree import ComposeError, Location, Problem, Scalar, YamlNode

NODES_MAX = 100_000
"""Maximum number of values in one YAML file.

The values behind a YAML alias (`*name`) are counted each time that it is used. This rejects small
files that expand to a huge size (the "billion laughs" attack).
"""
CHARACTERS_MAX = 16 * 2**20
"""Maximum number of characters in one YAML file after its aliases (`*name`) are expanded.

Each value counts with its own length plus the length of its path, such as `services.web.image`.
"""
DEPTH_MAX = 64
_NUMBER_LENGTH_MAX = 1024
"""Longer numerals are strings, because Python refuses to convert very long integers."""
MERGE_TAGS = ("!reset", "!override")
_TOO_MANY = (
    "the file has too many values or is nested too deeply: "
    f"expected at most {NODES_MAX} values in {DEPTH_MAX} levels"
)
_PLAIN = "?"
"""The tag of a scalar that has neither quotes nor a tag of its own."""
_TYPED = (_PLAIN, *(f"tag:yaml.org,2002:{name}" for name in ("int", "float", "bool", "null")))
_LEADING_COLON = re.compile(r"([\[,]\s*+|:\s++):(?=[\w:/])")
_COLON = "\ufdd0\ufdd1\ufdd2"
"""Noncharacters that stand in for the colon of `[--listen, :80]`, which LibYAML rejects."""
_INTEGER = re.compile(r"[-+]?(0[xX][0-9a-fA-F]+|0[oO]?[0-7]+|0[bB][01]+|[1-9][0-9]*|0)")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_WORDS: dict[str, Scalar] = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}


def read_yaml(text: str, file: str, directory: str) -> list[YamlNode]:
    """Parse each document of a YAML file into a tree that records the location of every value.

    Args:
        text: Content of the file.
        file: Name of the file, for error messages.
        directory: Base directory for relative paths in the document.

    Raises:
        ComposeError: If the file is not valid YAML, has a duplicate key, or exceeds
            `NODES_MAX`, `CHARACTERS_MAX` or `DEPTH_MAX`.
    """
    start = Location(file, 0, directory)
    try:
        roots = list(yaml.compose_all(text, Loader=_Loader))
    except yaml.MarkedYAMLError as error:
        lines = text.split("\n")
        line = min(error.problem_mark.line + 1, len(lines)) if error.problem_mark else 0
        message = f"invalid YAML: {error.problem}"
        if error.context:
            message += f" ({error.context})"
        message += _spacing_remedy(lines[:line])
        raise ComposeError([Problem(Location(file, line, directory), "", message)]) from None
    except ReaderError as error:
        line = text.count("\n", 0, text.find(chr(error.character))) + 1
        message = f"invalid character U+{error.character:04X}: remove it, or write it as an escape"
        raise ComposeError([Problem(Location(file, line, directory), "", message)]) from None
    except RecursionError:
        raise ComposeError([Problem(start, "", "the file is nested too deeply")]) from None
    reader = _Reader(file, directory)
    return [reader.node(root, "", 0) for root in roots]


def _spacing_remedy(lines: list[str]) -> str:
    """Return the remedy for white space that an editor hides. `lines` end with the invalid one."""
    if lines and re.match(r" *\t", lines[-1]):
        return ": indent with spaces, not tabs"
    for number, line in enumerate(lines, 1):
        if re.match(r"[\w .-]*:?\xa0", line):
            return f": replace the no-break space (U+00A0) on line {number}"
    return ""


def write_yaml(value: object) -> str:
    """Serialize JSON-compatible data as YAML, preserving the order of keys."""
    return yaml.dump(value, Dumper=_Writer, sort_keys=False, allow_unicode=True)


class _Loader(Composer, yaml.CBaseLoader):
    """Parses with LibYAML, from which Go's parser descends. PyYAML's own parser rejects tabs.

    The tree is built in Python, where deep nesting raises an exception instead of crashing.
    """

    def __init__(self, stream: str) -> None:
        yaml.CBaseLoader.__init__(self, _LEADING_COLON.sub(rf"\1{_COLON}", stream))
        Composer.__init__(self)
        self._count = 0

    def compose_node(self, parent: yaml.Node | None, index: object) -> yaml.Node:
        event = self.peek_event()
        self._count += 1
        if self._count > 2 * NODES_MAX:  # keys count too, unlike in `_Reader`
            raise ComposerError(problem=_TOO_MANY, problem_mark=event.start_mark)
        if not isinstance(event, yaml.AliasEvent):
            self.anchors.pop(event.anchor, None)  # an anchor may be defined again
        elif event.anchor not in self.anchors:  # not quoted, because it may be a password
            problem = "found an undefined alias: define its anchor, or quote the value"
            raise ComposerError(problem=problem, problem_mark=event.start_mark)
        if isinstance(event, yaml.ScalarEvent):
            event.value = event.value.replace(_COLON, ":")
            if not event.tag and not event.style:
                event.tag = _PLAIN
        return super().compose_node(parent, index)


class _Writer(yaml.SafeDumper):
    """Quotes strings that `read_yaml` would parse as numbers but PyYAML would not: `1e3`, `089`."""

    def represent_scalar(self, tag: str, value: str, style: str | None = None) -> yaml.ScalarNode:
        number = value.replace("_", "")
        is_number = _INTEGER.fullmatch(number) or _FLOAT.fullmatch(number)
        if not value.isprintable():
            style = '"'  # the only style that keeps every kind of line break
        elif is_number and tag.endswith(":str"):
            style = "'"
        return super().represent_scalar(tag, value, style)


class _Reader:
    def __init__(self, file: str, directory: str) -> None:
        self._file = file
        self._directory = directory
        self._count = 0
        self._characters = 0

    def node(self, node: yaml.Node, path: str, depth: int, *, is_merged: bool = False) -> YamlNode:
        """Convert a node. The mappings of a `<<` key (`is_merged`) get the path of their target."""
        location = Location(self._file, node.start_mark.line + 1, self._directory)
        self._count += 1
        if depth > DEPTH_MAX or self._count > NODES_MAX:
            raise ComposeError([Problem(location, path, _TOO_MANY)])
        self._count_characters(path, location, path)
        if node.tag == "tag:yaml.org,2002:binary":
            raise ComposeError([Problem(location, path, "!!binary is not supported: use a string")])
        tag = node.tag if node.tag in MERGE_TAGS else ""
        if tag == "!reset":
            return YamlNode(None, location, path, tag)
        if isinstance(node, yaml.ScalarNode):
            self._count_characters(node.value, location, path)
            return YamlNode(_scalar(node), location, path, tag)
        if isinstance(node, yaml.SequenceNode):
            items = [
                self.node(item, path if is_merged else f"{path}[{index}]", depth + 1)
                for index, item in enumerate(node.value)
            ]
            return YamlNode(items, location, path, tag)
        return YamlNode(self._mapping(node, path, depth), location, path, tag)

    def _count_characters(self, text: str, location: Location, path: str) -> None:
        self._characters += len(text)
        if self._characters > CHARACTERS_MAX:
            message = f"the file is too large: expected at most {CHARACTERS_MAX} characters"
            raise ComposeError([Problem(location, path, f"{message} after expanding aliases")])

    def _mapping(self, node: yaml.Node, path: str, depth: int) -> dict[str, YamlNode]:
        entries: dict[str, YamlNode] = {}
        merged: dict[str, YamlNode] = {}
        for key, value in node.value:
            name = key.value if isinstance(key, yaml.ScalarNode) else ""
            line = Location(self._file, key.start_mark.line + 1, self._directory)
            if not isinstance(key, yaml.ScalarNode):
                raise ComposeError([Problem(line, path, "mapping keys must be strings")])
            where = f"{path}.{name}" if path else name
            if name == "<<" and not key.style:
                merged = {
                    **self._merged(self.node(value, path, depth + 1, is_merged=True)),
                    **merged,
                }
                continue
            if name in entries:
                first = entries[name].location.line
                message = (
                    f"duplicate key (first defined on line {first}): merge the two or remove one"
                )
                raise ComposeError([Problem(line, where, message)])
            below = self.node(value, where, depth + 1)
            # Report errors at the line of the key rather than the line where its value starts.
            entries[name] = YamlNode(below.value, line, where, below.tag)
        return {**merged, **entries}

    def _merged(self, node: YamlNode) -> dict[str, YamlNode]:
        """Return the entries that a `<<` merge key adds. In a list, the first mapping wins."""
        if not isinstance(node.value, list):
            return node.entries()
        merged: dict[str, YamlNode] = {}
        for item in node.value:
            merged = {**item.entries(), **merged}
        return merged


def _scalar(node: yaml.Node) -> Scalar:
    text = str(node.value)
    if node.tag not in _TYPED:
        return text
    if text in _WORDS:
        return _WORDS[text]
    if len(text) > _NUMBER_LENGTH_MAX or text.startswith("_"):
        return text
    number = text.replace("_", "")
    if _INTEGER.fullmatch(number) and number != "-0" and -(2**63) <= _integer(number) < 2**64:
        return _integer(number)
    return float(number) if _FLOAT.fullmatch(number) and math.isfinite(float(number)) else text


def _integer(text: str) -> int:
    digits = text.lstrip("+-")
    is_old_octal = len(digits) > 1 and digits[0] == "0" and digits[1].isdecimal()
    return int(text, 8) if is_old_octal else int(text, 0)
