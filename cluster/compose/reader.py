"""YAML text -> tree, and back. The only door to PyYAML.

Plain scalars mean what they mean to Docker's clients (YAML 1.2, with 1.1's octal numbers): `on`,
`no` and `22:22` are texts. PyYAML's own reading would make 1342 of the port `22:22`.
"""

from __future__ import annotations

import re

import yaml

from cluster.compose.tree import ComposeError, Location, Problem, Scalar, YamlNode

NODES_MAX = 100_000
"""Values in one file, aliases counted at each use: a few lines of them can mean billions."""
DEPTH_MAX = 64
MERGE_TAGS = ("!reset", "!override")
_INTEGER = re.compile(r"[-+]?(0[xX][0-9a-fA-F]+|0[oO]?[0-7]+|0[bB][01]+|[1-9][0-9]*|0)")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_WORDS: dict[str, Scalar] = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}


def read_yaml(text: str, file: str, directory: str) -> YamlNode:
    """Return the tree of a file; file: its name in messages.

    Raises:
        ComposeError: it is no YAML, has a key twice, or is larger than a stack can be.
    """
    start = Location(file, 0, directory)
    try:
        root = yaml.compose(text, Loader=yaml.BaseLoader)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 0
        message = f"this is no YAML: {error.problem}" + (
            f" ({error.context})" if error.context else ""
        )
        raise ComposeError([Problem(Location(file, line, directory), "", message)]) from None
    except yaml.YAMLError as error:
        raise ComposeError([Problem(start, "", f"this is no YAML: {error}")]) from None
    except RecursionError:
        raise ComposeError([Problem(start, "", "nested too deep")]) from None
    if root is None:
        raise ComposeError([Problem(start, "", "this file is empty")])
    return _Reader(file, directory).node(root, "", 0)


def write_yaml(value: object) -> str:
    """Return JSON-like data as YAML, in the order that it has."""
    return yaml.dump(value, Dumper=_Writer, sort_keys=False, allow_unicode=True)


class _Writer(yaml.SafeDumper):
    """Quotes the texts that are numbers to `read_yaml` but not to PyYAML: `1e3`, `089`, `0o7`."""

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

    def node(self, node: yaml.Node, path: str, depth: int) -> YamlNode:
        location = Location(self._file, node.start_mark.line + 1, self._directory)
        self._count += 1
        if depth > DEPTH_MAX or self._count > NODES_MAX:
            raise ComposeError(
                [Problem(location, path, "too much, or nested too deep, for a stack")]
            )
        tag = node.tag if node.tag in MERGE_TAGS else ""
        if isinstance(node, yaml.ScalarNode):
            return YamlNode(_scalar(node), location, path, tag)
        if isinstance(node, yaml.SequenceNode):
            items = [self.node(n, f"{path}[{i}]", depth + 1) for i, n in enumerate(node.value)]
            return YamlNode(items, location, path, tag)
        return YamlNode(self._mapping(node, path, depth), location, path, tag)

    def _mapping(self, node: yaml.Node, path: str, depth: int) -> dict[str, YamlNode]:
        entries: dict[str, YamlNode] = {}
        merged: dict[str, YamlNode] = {}
        for key, value in node.value:
            name = key.value if isinstance(key, yaml.ScalarNode) else ""
            line = Location(self._file, key.start_mark.line + 1, self._directory)
            if not isinstance(key, yaml.ScalarNode):
                raise ComposeError([Problem(line, path, "keys must be texts")])
            where = f"{path}.{name}" if path else name
            if name == "<<" and key.style is None:
                merged = {**self._merged(self.node(value, path, depth + 1)), **merged}
                continue
            if name in entries:
                first = entries[name].location.line
                message = f"is given twice (first in line {first}): join the two, or delete one"
                raise ComposeError([Problem(line, where, message)])
            below = self.node(value, where, depth + 1)
            # A key's own line is what people look for, not that of the first value below it.
            entries[name] = YamlNode(below.value, line, where, below.tag)
        return {**merged, **entries}

    def _merged(self, node: YamlNode) -> dict[str, YamlNode]:
        """Return what `<<` brings: a mapping, or several, of which the first wins."""
        if not isinstance(node.value, list):
            return node.entries()
        merged: dict[str, YamlNode] = {}
        for item in node.value:
            merged = {**item.entries(), **merged}
        return merged


def _scalar(node: yaml.Node) -> Scalar:
    text = str(node.value)
    # A scalar longer in the file than its text is quoted, has lines, or is tagged `!!str`.
    if node.style is not None or node.end_mark.index - node.start_mark.index != len(text):
        return text if node.tag not in MERGE_TAGS else None
    if text in _WORDS:
        return _WORDS[text]
    number = text.replace("_", "")
    if _INTEGER.fullmatch(number):
        return _integer(number)
    return float(number) if _FLOAT.fullmatch(number) else text


def _integer(text: str) -> int:
    digits = text.lstrip("+-")
    is_old_octal = len(digits) > 1 and digits[0] == "0" and digits[1].isdecimal()
    return int(text, 8) if is_old_octal else int(text, 0)
