"""The bundled Compose schema uses only JSON Schema keywords that the validator accounts for."""

from __future__ import annotations

from collections.abc import Iterator

from cluster.compose.schema import Schema, specification

NAMED_SUBSCHEMAS = {"$defs", "patternProperties", "properties"}
LISTED_SUBSCHEMAS = {"allOf", "anyOf", "oneOf"}
SINGLE_SUBSCHEMAS = {"additionalProperties", "items", "unevaluatedProperties"}
ASSERTIONS = {"$ref", "enum", "maximum", "minimum", "pattern", "required", "type"}
NOT_ENFORCED = {"$comment", "$id", "$schema", "uniqueItems"}


def keywords(schema: Schema | bool) -> Iterator[str]:
    if isinstance(schema, bool):
        return
    for keyword, value in schema.items():
        yield keyword
        if keyword in SINGLE_SUBSCHEMAS:
            yield from keywords(value)
        elif keyword in NAMED_SUBSCHEMAS | LISTED_SUBSCHEMAS:
            for subschema in value.values() if keyword in NAMED_SUBSCHEMAS else value:
                yield from keywords(subschema)


def test_schema_uses_only_known_keywords() -> None:
    known = NAMED_SUBSCHEMAS | LISTED_SUBSCHEMAS | SINGLE_SUBSCHEMAS | ASSERTIONS | NOT_ENFORCED

    assert set(keywords(specification())) == known
