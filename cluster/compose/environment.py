"""Variables: `.env` and `env_file` texts, and the environment of a service (pure)."""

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
    """Return the variables that a file sets, by the specification's rules.

    Quotes are taken off, variables are filled in except between single quotes, and a name alone
    takes its value from `variables`, if it is there.

    Raises:
        ComposeError: with the line that makes no sense.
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
            raise ComposeError([Problem(location, "", f"{line[:40]!r} is no NAME=VALUE")])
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
    """Return the variables of a file in the format `raw`: each line as it stands."""
    lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
    return {name: value for name, _, value in (line.partition("=") for line in lines)}


def service_environment(
    service: YamlNode, files: Mapping[str, str], variables: Mapping[str, str]
) -> list[str]:
    """Return `NAME=VALUE` lines in order of names.

    files: what the service's env_file say. A name without a value takes it from `variables`; if it
    is not there either, the name stands alone, and the API takes its value for empty.
    """
    found: dict[str, str | None] = dict(files)
    for name, value in as_mapping(service.at("environment"), "=").entries().items():
        found[name] = variables.get(name) if value.is_null else value.text()
    return sorted(name if value is None else f"{name}={value}" for name, value in found.items())
