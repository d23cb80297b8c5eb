"""Interpolates variables such as `$VAR` and `${VAR:-default}` in Compose files (pure).

Source: the Compose specification, "Interpolation".
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import cast

from cluster.compose.tree import Problems, YamlNode

_NAME = re.compile(r"[_a-zA-Z][_a-zA-Z0-9]*")
_BRACED = re.compile(r"([_a-zA-Z][_a-zA-Z0-9]*)(?:(:?)([-?+])(.*))?", re.DOTALL)
_BRACE = re.compile(r"\$\{|\}")
_MOUNT_SOURCE = re.compile(r"services\..+\.volumes\[\d+\](\.source)?")
DEPTH_MAX = 16
"""Maximum nesting depth of variables within default values."""


def interpolate(tree: YamlNode, variables: Mapping[str, str], problems: Problems) -> YamlNode:
    """Return a copy of a YAML tree with variables substituted in its values, but not in its keys.

    Args:
        tree: The parsed file.
        variables: Variable values by name.
        problems: Receives interpolation errors. The affected values are left unchanged.
    """
    value = tree.value
    if isinstance(value, dict):
        return tree.with_value({k: interpolate(v, variables, problems) for k, v in value.items()})
    if isinstance(value, list):
        return tree.with_value([interpolate(item, variables, problems) for item in value])
    if not isinstance(value, str) or "$" not in value:
        return tree
    if _MOUNT_SOURCE.fullmatch(tree.path) and variables.get("PWD") == tree.location.directory:
        value = re.sub(r"^\$(PWD|\{PWD\})(?=[/:]|$)", ".", value)  # a path of the client
    try:
        return tree.with_value(substitute(value, variables))
    except ValueError as error:
        problems.add(tree.problem(str(error)))
        return tree


def escaped(value: object) -> object:
    """Escape `$` in all string values, so that Compose does not interpolate them."""
    if isinstance(value, dict):
        return {key: escaped(item) for key, item in cast("dict[str, object]", value).items()}
    if isinstance(value, list):
        return list(map(escaped, cast("list[object]", value)))
    return value.replace("$", "$$") if isinstance(value, str) else value


def substitute(text: str, variables: Mapping[str, str], depth: int = 0) -> str:
    """Return a string with its variable references replaced.

    Args:
        text: The string to interpolate.
        variables: Variable values by name. An unset variable expands to an empty string.
        depth: Current nesting depth, used for recursion.

    Raises:
        ValueError: If a required variable is not set, or a `$` does not start a valid reference.
    """
    if depth > DEPTH_MAX:
        raise ValueError(f"variables nested deeper than {DEPTH_MAX} levels")
    filled: list[str] = []
    position = 0
    while (dollar := text.find("$", position)) >= 0:
        filled.append(text[position:dollar])
        after = text[dollar + 1 : dollar + 2]
        name = _NAME.match(text, dollar + 1)
        if after == "$":
            filled.append("$")
            position = dollar + 2
        elif after == "{":
            end = _closing_brace(text, dollar)
            filled.append(_braced(text[dollar + 2 : end], variables, depth))
            position = end + 1
        elif name:
            filled.append(variables.get(name[0], ""))
            position = name.end()
        else:
            raise ValueError(
                f"invalid variable reference {text[dollar:][:12]!r}: write $$ for a literal $"
            )
    return "".join([*filled, text[position:]])


def _closing_brace(text: str, start: int) -> int:
    """Return the index of the brace that closes the `${` at `start`, allowing for nesting."""
    depth = 0
    for mark in _BRACE.finditer(text, start):
        depth += -1 if mark[0] == "}" else 1
        if depth == 0:
            return mark.start()
    raise ValueError(f"invalid variable reference: {text[start:][:12]!r} has no closing brace")


def _braced(text: str, variables: Mapping[str, str], depth: int) -> str:
    """Evaluate `${text}`. A default or alternative value is interpolated only if it is used."""
    parts = _BRACED.fullmatch(text)
    if parts is None:
        raise ValueError(f"invalid variable reference '${{{text[:20]}}}': write $$ for a literal $")
    name, colon, operator, word = parts.groups()
    value = variables.get(name)
    is_present = bool(value) if colon else value is not None
    if operator == "+":
        return substitute(word, variables, depth + 1) if is_present else ""
    if is_present or operator is None:
        return value or ""
    filled = substitute(word, variables, depth + 1)
    if operator == "?":
        raise ValueError(f"variable {name} is not set" + (f": {filled}" if filled else ""))
    return filled
