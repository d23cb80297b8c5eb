"""Checks a tree against the Compose specification's own JSON schema (pure).

Understands the part of JSON Schema that this one uses; `tests/unit/compose` says when that changes.
A general validator would be one dependency more, and could not say "did you mean".
"""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Mapping
from functools import cache
from importlib import resources
from typing import Any

from cluster.compose.tree import Problem, YamlNode

Schema = Mapping[str, Any]

_KINDS: Mapping[str, str] = {
    "string": "a text", "integer": "a whole number", "number": "a number", "null": "nothing",
    "boolean": "true or false", "array": "a list", "object": "a mapping (`key: value`)",
}  # fmt: skip
_ANYTHING: Schema = {}


@cache
def specification() -> Schema:
    """Return the schema of whole files."""
    text = resources.files("cluster.compose").joinpath("compose-spec.json").read_text("utf-8")
    schema: Schema = json.loads(text)
    return schema


def problems_of(tree: YamlNode) -> list[Problem]:
    """Return everything in a file that the specification does not know or allow."""
    return _problems(tree, specification())


def _problems(node: YamlNode, schema: Schema) -> list[Problem]:
    if node.is_null:
        return []  # a key with nothing behind it (all its lines are comments) says nothing
    schema = _resolved(schema)
    choices = schema.get("oneOf") or schema.get("anyOf")
    if choices:
        return _choice_problems(node, choices)
    kinds = schema.get("type", ())
    allowed = [kinds] if isinstance(kinds, str) else list(kinds)
    if allowed and not any(_is_kind(node, kind) for kind in allowed):
        wanted = " or ".join(_KINDS[kind] for kind in allowed if kind != "null")
        return [node.problem(f"must be {wanted}, not {_kind(node)}")]
    if isinstance(node.value, dict):
        return _mapping_problems(node, schema)
    if isinstance(node.value, list):
        return [p for item in node.value for p in _problems(item, schema.get("items", _ANYTHING))]
    return _scalar_problems(node, schema)


def _resolved(schema: Schema) -> Schema:
    """Return a schema with what it refers to joined in."""
    while "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        schema = {
            **specification()["$defs"][name],
            **{k: v for k, v in schema.items() if k != "$ref"},
        }
    if "allOf" not in schema:
        return schema
    parts = [_resolved(part) for part in schema["allOf"]]
    return {
        "type": "object",
        "properties": {
            key: value
            for part in (*parts, schema)
            for key, value in part.get("properties", {}).items()
        },
        "patternProperties": {"^x-": {}},
        "additionalProperties": False,
    }


def _choice_problems(node: YamlNode, choices: list[Schema]) -> list[Problem]:
    """Return why no choice fits, as the one says that comes nearest."""
    found = [(choice, _problems(node, choice)) for choice in choices]
    if any(not problems for _, problems in found):
        return []
    # The choice for values of this kind knows best what is wrong inside them.
    fitting = [p for choice, p in found if _fits_kind(node, _resolved(choice))]
    if fitting:
        return min(fitting, key=len)
    kinds: list[str] = []
    for choice, _ in found:
        kind = _resolved(choice).get("type", ())
        kinds += [kind] if isinstance(kind, str) else kind
    wanted = " or ".join(dict.fromkeys(_KINDS[kind] for kind in kinds if kind != "null"))
    return [node.problem(f"must be {wanted}, not {_kind(node)}")]


def _fits_kind(node: YamlNode, schema: Schema) -> bool:
    kinds = schema.get("type", ())
    return any(_is_kind(node, kind) for kind in ([kinds] if isinstance(kinds, str) else kinds))


def _mapping_problems(node: YamlNode, schema: Schema) -> list[Problem]:
    known: Mapping[str, Schema] = schema.get("properties", {})
    patterns: Mapping[str, Schema] = schema.get("patternProperties", {})
    others = schema.get("additionalProperties", _ANYTHING)
    problems: list[Problem] = []
    for key, value in node.entries().items():
        pattern = next((p for p in patterns if re.search(p, key)), None)
        if key in known:
            problems += _problems(value, known[key])
        elif pattern is not None:
            problems += _problems(value, patterns[pattern])
        elif others is False:
            problems.append(value.problem(_unknown(key, known, patterns)))
        elif others is not True:
            problems += _problems(value, others)
    missing = [key for key in schema.get("required", ()) if key not in node.entries()]
    return problems + [node.problem(f"needs the key {key}") for key in missing]


def _unknown(key: str, known: Mapping[str, Schema], patterns: Mapping[str, Schema]) -> str:
    if not known and patterns:
        return "names have letters, digits, '.', '_' and '-' only"
    near = difflib.get_close_matches(key, known, n=1)
    return "unknown key" + (f"; did you mean {near[0]}?" if near else "")


def _scalar_problems(node: YamlNode, schema: Schema) -> list[Problem]:
    allowed = schema.get("enum")
    if allowed and node.value not in allowed:
        return [node.problem(f"must be one of {', '.join(map(str, allowed))}, not {node.text()!r}")]
    if "pattern" in schema and not re.search(schema["pattern"], node.text()):
        return [node.problem(f"{node.text()!r} does not match {schema['pattern']}")]
    if isinstance(node.value, int | float):
        for key, word, is_out in (
            ("minimum", "at least", node.value < schema.get("minimum", node.value)),
            ("maximum", "at most", node.value > schema.get("maximum", node.value)),
        ):
            if is_out:
                return [node.problem(f"must be {word} {schema[key]}, not {node.text()}")]
    return []


def _is_kind(node: YamlNode, kind: str) -> bool:
    match node.value:
        case bool():
            return kind == "boolean"
        case int():
            return kind in ("integer", "number")
        case float():
            return kind == "number" or (kind == "integer" and node.value.is_integer())
        case str():
            return kind == "string"
        case list():
            return kind == "array"
        case _:
            return kind == "object" and node.value is not None


def _kind(node: YamlNode) -> str:
    match node.value:
        case str() | int() | float():
            return repr(node.value) if isinstance(node.value, str) else node.text()
        case list():
            return "a list"
        case _:
            return "a mapping"
