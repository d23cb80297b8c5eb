"""Parses Docker's `LogDriver` object (pure).

Nodes store logs in their own format for both supported drivers, and honor only the size limits.
Options that matter only to readers of Docker's log files, such as `tag`, produce a warning.
"""

from __future__ import annotations

from contextlib import suppress

from cluster.api.docker_json.fields import INT64_MAX, Fields
from cluster.api.docker_json.formats import parse_bounded_int
from cluster.model.container import LogDriver
from cluster.model.errors import InvalidArgumentError, UnimplementedError
from cluster.model.units import parse_size_bytes

SUPPORTED_DRIVERS = ("json-file", "local")
_WITHOUT_EFFECT = frozenset({"compress", "env", "env-regex", "labels", "labels-regex", "mode",
                             "max-buffer-size", "tag"})  # fmt: skip
_FILES_MAX = 1000


def read_log_driver(task: Fields) -> LogDriver:
    """Parse the log driver of a TaskTemplate into a driver name and a total size limit.

    Raises:
        InvalidArgumentError: If an option is unknown or has an invalid value.
        UnimplementedError: If the driver is not `json-file`, `local` or `none`.
    """
    driver = task.fields("LogDriver")
    name, options = driver.text("Name"), driver.text_map("Options")
    if name == "none":
        return LogDriver(name)
    if name not in ("", "default", *SUPPORTED_DRIVERS):
        raise UnimplementedError(
            f'logging driver "{name}" is not supported: use {" or ".join(SUPPORTED_DRIVERS)}, '
            "and read the logs with `docker service logs` or `docker logs`"
        )
    for key in options:
        if key not in {"max-size", "max-file"} | _WITHOUT_EFFECT:
            raise InvalidArgumentError(
                f"unknown log opt '{key}' for {name or SUPPORTED_DRIVERS[0]} log driver"
            )
    files = parse_bounded_int(options.get("max-file", "1"), _FILES_MAX)
    if not files:
        raise InvalidArgumentError(f"max-file must be a number from 1 to {_FILES_MAX}")
    size = _bytes(options["max-size"]) if "max-size" in options else 0
    return LogDriver(name, min(size * files, INT64_MAX))


def ignored_log_options(task: Fields) -> list[str]:
    """Return the paths of the log driver options in a TaskTemplate that have no effect."""
    driver = task.fields("LogDriver")
    options = driver.text_map("Options")
    has_limit = "max-size" in options and driver.text("Name") != "none"
    ignored = (key for key in options if key in _WITHOUT_EFFECT or not has_limit)
    return [f"TaskTemplate.LogDriver.Options.{key}" for key in ignored]


def _bytes(text: str) -> int:
    with suppress(ValueError):
        if size_bytes := parse_size_bytes(text, base=1000):
            return size_bytes
    raise InvalidArgumentError(f"invalid max-size {text!r}: expected a size such as 10m")
