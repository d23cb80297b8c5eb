"""Parses `.env` and `env_file` files, and builds the environment of a service (pure)."""

from __future__ import annotations

import re
from collections.abc import Mapping

from cluster.compose.interpolation import substitute
from cluster.compose.merge import as_mapping
from cluster.compose.tree import ComposeError, Location, Problem, YamlNode

_LINE = re.compile(
    r"""[ \t]*(?:export[ \t]+)?(?P<name>[^\s=:#'"]+)[ \t]*
    (?:[=:][ \t]*(?P<value>'[^']*'|"(?:\\.|[^"\\])*"|[^\n]*))?[^\n]*(?:\n|$)""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t"}


def read_env(text: str, file: str, variables: Mapping[str, str]) -> dict[str, str]:
    """Parse an environment file according to the Compose specification.

    Quotes are removed, and variables are interpolated except within single quotes.

    Args:
        text: Content of the file.
        file: Name of the file, for error messages.
        variables: Values for interpolation, and for lines that consist of only a name.

    Raises:
        ComposeError: If a line is malformed or its interpolation fails.
    """
    found: dict[str, str] = {}
    position = 0
    text = text.removeprefix("\ufeff").replace("\r\n", "\n")
    while position < len(text):
        line = text[position:].partition("\n")[0]
        if not line.strip() or line.lstrip().startswith("#"):
            position += len(line) + 1
            continue
        location = Location(file, text.count("\n", 0, position) + 1)
        match = _LINE.match(text, position)
        if match is None:
            raise ComposeError(
                [Problem(location, "", f"invalid line {line[:40]!r}: expected NAME=VALUE")]
            )
        position = match.end()
        name, value = match["name"], match["value"]
        if value is None:
            if name in variables:
                found[name] = variables[name]
            continue
        try:
            found[name] = _value(value, {**found, **variables})
        except ValueError as error:
            raise ComposeError([Problem(location, name, str(error))]) from None
    return found


def _value(text: str, variables: Mapping[str, str]) -> str:
    if text.startswith("'"):
        return text.strip("'") if text.endswith("'") else text
    if text.startswith('"') and text.endswith('"') and len(text) > 1:
        unescaped = re.sub(
            r"\\(.)", lambda m: _ESCAPES.get(m[1], m[1]), text[1:-1], flags=re.DOTALL
        )
        return substitute(unescaped, variables)
    return substitute(re.split(r"(?:^|\s)#", text, maxsplit=1)[0].rstrip(), variables)


def read_raw_env(text: str) -> dict[str, str]:
    """Parse an environment file in the `raw` format, without unquoting or interpolation."""
    lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
    return {name: value for name, _, value in (line.partition("=") for line in lines)}


def service_environment(
    service: YamlNode, files: Mapping[str, str], variables: Mapping[str, str]
) -> list[str]:
    """Return a service's environment as sorted `NAME=VALUE` strings.

    Args:
        service: The service definition. Its `environment` key overrides `files`.
        files: The variables from the service's `env_file` entries.
        variables: Values for entries that have only a name. An entry that is not found here is
            returned without `=`, which the API treats as an empty value.
    """
    found: dict[str, str | None] = dict(files)
    for name, value in as_mapping(service.at("environment"), "=").entries().items():
        found[name] = variables.get(name) if value.is_null else value.text()
    return sorted(name if value is None else f"{name}={value}" for name, value in found.items())
