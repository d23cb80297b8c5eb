"""Evaluates `.env` and `env_file` files, and builds the environment of a service (pure).

These files hold passwords, so messages name a line and its variable instead of quoting the value.
"""

import posixpath
import re
from collections import ChainMap
from collections.abc import Callable, Mapping
from typing import cast

from cluster.client.compose.fields import local_path, texts
from cluster.client.compose.interpolation import count_expansion, references_in, substitute
from cluster.client.compose.merge import as_mapping
from cluster.client.compose.tree import Location, Problems, YamlNode, text_errors
from cluster.model.syntax.env_file import SPACES, parse_env_file
from cluster.model.syntax.user_text import decode_text

_ESCAPE = re.compile(r"\\(0[0-3][0-7]{2}|.)")
_ESCAPES = {
    "a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v",
    '"': '"', "\\": "\\", "$": "$$", "0": "\\",
    **{f"0{code:03o}": chr(code) for code in range(256)},
}  # fmt: skip
"""The escape sequences in double quotes. The result is interpolated, so `$` stays escaped."""
_UNSET = "a variable in the value is not set, and is left out: to keep a $, use single quotes"


def read_env_files(
    files: YamlNode, variables: Mapping[str, str], read: Callable[[str], bytes], problems: Problems
) -> dict[str, str]:
    """Return the variables in environment files. A later file overrides an earlier one.

    Args:
        files: The value of an `env_file` key.
        variables: Values for interpolation, and for lines that consist of only a name.
        read: Returns the content of a file.
        problems: Receives the `references`, and the warnings about variables that are not set.

    Raises:
        ComposeError: If a required file cannot be read, or a file has an invalid line.
    """
    found: dict[str, str] = {}
    for item in texts(files):
        reference = item.at("path") if isinstance(item.value, dict) else item
        path = local_path(reference, variables)
        try:
            content = read(path)
        except OSError as error:
            is_absent = isinstance(error, FileNotFoundError | IsADirectoryError)
            if is_absent and item.has("required") and not item.at("required").flag():
                continue
            raise reference.error(f"failed to read {path}: {error.strerror}") from None
        is_raw = item.at("format").text() == "raw"
        with text_errors():
            for line, name, value in parse_env_file(
                decode_text(content, path), path, is_raw=is_raw
            ):
                if value is None:
                    if (inherited := _inherit(name, variables, problems)) is not None:
                        found[name] = inherited
                elif is_raw:
                    found[name] = value
                else:
                    entry = YamlNode(value, Location(path, line), name)
                    found[name] = _evaluated(entry, variables, found, problems)
    found.pop("", None)  # from a line such as `=====`
    return found


def dotenv(directory: str) -> YamlNode:
    """Return the value of an `env_file` key that stands for a directory's optional `.env`."""
    path = YamlNode(".env", Location(posixpath.join(directory, ".env"), 0, directory))
    return path.with_value({"path": path, "required": path.with_value(False)})


def _evaluated(
    entry: YamlNode, variables: Mapping[str, str], earlier: dict[str, str], problems: Problems
) -> str:
    """Return the value of an entry in Compose's dialect, and record its references."""
    unset: list[str] = []
    known = ChainMap(cast("dict[str, str]", variables), earlier)  # it is only read
    try:
        value = _value(entry.text(), known, unset)
    except ValueError as error:
        raise entry.error(str(error)) from None
    count_expansion(entry, value, problems)
    problems.references |= references_in(entry.text(), variables, unset)
    if unset:
        problems.warnings.append(entry.problem(_UNSET))
    return value


def _inherit(name: str, variables: Mapping[str, str], problems: Problems) -> str | None:
    """Return the value of an entry that has only a name, and record it as a reference."""
    value = variables.get(name)
    if value != "":
        problems.references[name] = value is not None
    return value


def _value(text: str, variables: Mapping[str, str], unset: list[str]) -> str:
    if text.startswith("'"):
        return text[1:-1].replace("\\'", "'")
    if text.startswith('"'):
        unescaped = _ESCAPE.sub(lambda match: _ESCAPES.get(match[1], match[0]), text[1:-1])
        return substitute(unescaped, variables, unset)
    return substitute(text.partition(" #")[0].rstrip(SPACES), variables, unset)


def with_label_files(
    service: YamlNode,
    variables: Mapping[str, str],
    read: Callable[[str], bytes],
    problems: Problems,
) -> YamlNode:
    """Return a service whose `labels` include those of its `label_file`, which they override.

    As in Compose, the files have the syntax of `env_file`. See `read_env_files` for the arguments.
    """
    files = service.at("label_file")
    found = read_env_files(files, variables, read, problems)
    if not found:
        return service
    listed = {name: files.with_value(value) for name, value in found.items()}
    own = as_mapping(service.at("labels"), "=").entries()
    return service.with_value(service.entries() | {"labels": files.with_value(listed | own)})


def service_environment(
    service: YamlNode,
    variables: Mapping[str, str],
    read: Callable[[str], bytes],
    problems: Problems,
) -> list[str]:
    """Return a service's `env_file` and `environment` as sorted `NAME=VALUE` strings.

    An entry that has only a name takes its value from `variables`, or else is not set. The other
    arguments are those of `read_env_files`.
    """
    own = {
        name: _inherit(name, variables, problems) if value.is_null else value.text()
        for name, value in as_mapping(service.at("environment"), "=").entries().items()
    }
    known = {name: value for name, value in own.items() if value is not None}
    found = read_env_files(service.at("env_file"), {**known, **variables}, read, problems) | own
    return sorted(f"{name}={value}" for name, value in found.items() if name and value is not None)
