"""Helpers for translating Compose values into Docker's JSON (pure)."""

from __future__ import annotations

import shlex

from cluster.compose.merge import as_mapping
from cluster.compose.tree import YamlNode

Json = dict[str, object]

STACK_LABEL = "com.docker.stack.namespace"
"""The label by which both Docker's client and hivewire identify the objects of a stack."""
IMAGE_LABEL = "com.docker.stack.image"
SOURCE_LABEL = "com.docker.stack.source"
"""Marks a config that holds a file of a relative mount. The value is the file's path."""


def scoped(stack: str, name: str) -> str:
    """Return an object's name prefixed with its stack's name: `web` in `shop` is `shop_web`."""
    return f"{stack}_{name}"


def service_name(stack: str, key: str) -> str:
    """Return the name of a Compose service in the cluster, where it cannot contain a dot."""
    return scoped(stack, key.replace(".", "-"))


def non_empty(**fields: object) -> Json:
    """Return the keyword arguments as a JSON object, without null, false, 0 or empty values."""
    return {key: value for key, value in fields.items() if value}


def texts(node: YamlNode) -> list[YamlNode]:
    """Normalize a value that may be null, a single scalar or a list to a list of nodes."""
    if isinstance(node.value, list):
        return node.value
    return [] if node.is_null else [node]


def words(node: YamlNode) -> list[str]:
    """Return a command as an argument list, splitting a string by shell quoting rules.

    Raises:
        ComposeError: If the string has unbalanced quotes or ends in an escape character.
    """
    if isinstance(node.value, list):
        return [item.text() for item in node.value]
    try:
        return shlex.split(node.text())
    except ValueError as error:
        raise node.error(f"invalid command line: {error}") from None


def labels(node: YamlNode) -> dict[str, str]:
    """Return the key-value pairs of a mapping or of a list of `KEY=VALUE` strings."""
    return {key: value.text() for key, value in as_mapping(node, "=").entries().items()}


def extra_hosts(node: YamlNode) -> list[tuple[str, str]]:
    """Return (name, address) for a mapping, or for `name:address` or `name=address` items.

    Raises:
        ComposeError: If an item has no address.
    """
    if isinstance(node.value, dict):
        return [(name, it.text()) for name, value in node.value.items() for it in texts(value)]
    hosts: list[tuple[str, str]] = []
    for item in node.items():
        line = item.text()
        separator = "=" if "=" in line else ":"
        name, found, address = line.partition(separator)
        if not found or not address:
            raise item.error(f"invalid extra host {line!r}: expected name:address")
        hosts.append((name, address.strip("[]")))
    return hosts


def ulimits(node: YamlNode) -> list[tuple[str, int, int]]:
    """Return (name, soft limit, hard limit) for each entry of `ulimits`, sorted by name."""
    limits: list[tuple[str, int, int]] = []
    for name, value in sorted(node.entries().items()):
        is_one = not isinstance(value.value, dict)
        soft, hard = (value, value) if is_one else (value.at("soft"), value.at("hard"))
        limits.append((name, soft.number(), hard.number()))
    return limits
