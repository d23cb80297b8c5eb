"""Interpolates variables such as `$VAR` and `${VAR:-default}` in Compose files (pure).

Source: the Compose specification, "Interpolation".
"""

import re
from collections.abc import Mapping

from cluster.client.compose.tree import Location, Problem, Problems, YamlNode

_NAME = re.compile(r"[_a-zA-Z][_a-zA-Z0-9]*")
_REFERENCE = re.compile(rf"\$\{{?({_NAME.pattern})")
_BRACED = re.compile(r"([_a-zA-Z][_a-zA-Z0-9]*)(?:(:?)([-?+])(.*))?", re.DOTALL)
_BRACE = re.compile(r"\{.?|[}\n]")
"""Compose does not count a brace that directly follows an opening one."""
_MOUNT_SOURCE = re.compile(r"services\..+\.volumes\[\d+\](\.source)?")
_UNSET_IN_WORD = "a variable within a word is not set, so it is empty: write $$ for a literal $"
DEPTH_MAX = 16
"""Maximum nesting depth of variables within default values."""
EXPANSION_CHARS_MAX = 16 * 2**20
"""Maximum number of characters that variables add to a project. Each may double an earlier one."""
_TOO_LONG = f"variables expand to more than {EXPANSION_CHARS_MAX} characters: shorten their values"


def interpolate(tree: YamlNode, variables: Mapping[str, str], problems: Problems) -> YamlNode:
    """Return a copy of a YAML tree with variables substituted in its values, but not in its keys.

    Args:
        tree: The parsed file.
        variables: Variable values by name.
        problems: Receives interpolation errors, whose values are left unchanged, the `references`,
            and a warning for each variable that is not set.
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
    unset: list[str] = []
    try:
        value = substitute(value, variables, unset)
    except ValueError as error:
        problems.add(tree.problem(str(error)))
    count_expansion(tree, value, problems)
    problems.references |= references_in(str(tree.value), variables, unset)
    for name in unset:
        if not re.search(rf"\$\{{{name}|(?<![^\W_])\${name}", str(tree.value)):
            problems.warnings.append(tree.problem(_UNSET_IN_WORD))  # as in the password `pa$sword`
            continue
        message = f"variable {name} is not set, so it is empty: set it, or write $$ for a literal $"
        problems.warnings.append(Problem(Location(tree.location.file, 0), "", message))
    return tree.with_value(value)


def count_expansion(node: YamlNode, value: str, problems: Problems) -> None:
    """Count the characters that `value` adds to a node, and raise ComposeError at the limit."""
    problems.expansion_chars += max(0, len(value) - len(node.text()))
    if problems.expansion_chars > EXPANSION_CHARS_MAX:
        raise node.error(_TOO_LONG)


def references_in(text: str, variables: Mapping[str, str], unset: list[str]) -> dict[str, bool]:
    """Return the `Problems.references` of a string, given the `unset` names from `substitute`."""
    with_value = {name: True for name in _REFERENCE.findall(text) if variables.get(name)}
    return with_value | dict.fromkeys(unset, False)


def escaped(value: object) -> object:
    """Escape `$` in all string values, so that Compose does not interpolate them."""
    if isinstance(value, dict):
        return {key: escaped(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(escaped, value))
    return value.replace("$", "$$") if isinstance(value, str) else value


def substitute(text: str, variables: Mapping[str, str], unset: list[str], depth: int = 0) -> str:
    """Return a string with its variable references replaced.

    A `$` that neither a name nor a brace follows is literal, as in `$1` or `$(date)`.

    Args:
        text: The string to interpolate.
        variables: Variable values by name. An unset variable expands to an empty string.
        unset: Receives the names of the unset variables that have no default.
        depth: Current nesting depth, used for recursion.

    Raises:
        ValueError: If a required variable is not set, a `${` does not start a valid reference, or
            the result is too long.
    """
    if depth > DEPTH_MAX:
        raise ValueError(f"variables nested deeper than {DEPTH_MAX} levels")
    filled: list[str] = []
    position = 0
    added = 0
    while (dollar := text.find("$", position)) >= 0:
        filled.append(text[position:dollar])
        after = text[dollar + 1 : dollar + 2]
        name = _NAME.match(text, dollar + 1)
        if after == "$":
            filled.append("$")
            position = dollar + 2
        elif after == "{":
            end = _closing_brace(text, dollar)
            filled.append(_braced(text[dollar + 2 : end], variables, unset, depth))
            position = end + 1
        elif name:
            filled.append(_braced(name[0], variables, unset, depth))
            position = name.end()
        else:
            filled.append("$")
            position = dollar + 1
        added += len(filled[-1])
        if added > EXPANSION_CHARS_MAX:
            raise ValueError(_TOO_LONG)
    return "".join([*filled, text[position:]])


def _closing_brace(text: str, start: int) -> int:
    """Return the index of the brace that closes the `${` at `start`.

    If the braces of its line are unbalanced, that is the last closing one.
    """
    depth, last = 0, 0
    for mark in _BRACE.finditer(text, start):
        if mark[0].startswith("{"):
            depth += 1
        elif mark[0] == "}":
            depth -= 1
        if mark[0].endswith("}"):
            last = mark.end() - 1
        if last and (depth == 0 or mark[0] == "\n"):
            break
    if not last:
        raise ValueError("invalid variable reference: ${ has no closing brace")
    return last


def _braced(text: str, variables: Mapping[str, str], unset: list[str], depth: int) -> str:
    """Evaluate `${text}`. A default or alternative value is interpolated only if it is used."""
    parts = _BRACED.fullmatch(text)
    if parts is None:
        raise ValueError("invalid variable reference after ${: write $$ for a literal $")
    name, colon, operator, word = parts.groups()
    value = variables.get(name)
    is_present = bool(value) if colon else value is not None
    if value is None and operator is None:
        unset.append(name)
    if operator == "+":
        return substitute(word, variables, unset, depth + 1) if is_present else ""
    if is_present or operator is None:
        return value or ""
    filled = substitute(word, variables, unset, depth + 1)
    if operator == "?":
        raise ValueError(f"variable {name} is not set" + (f": {filled}" if filled else ""))
    return filled
