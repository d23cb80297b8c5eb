"""Merges several Compose files into one project (pure).

Mappings are merged key by key, and lists are concatenated, with two exceptions. In lists such as
`volumes`, a later item replaces an earlier one that has the same identity, such as the mount
target. A later command, such as `command` or `entrypoint`, replaces the earlier one entirely, and
so does a job's schedule.

Source: the Compose specification, "Merge".
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

from cluster.compose.tree import YamlNode

_REPLACED = re.compile(
    r"(services|jobs)\.[^.]+\.(command|entrypoint|healthcheck\.test|triggers\.schedule)"
)
_MAPPINGS: Mapping[str, str] = {
    "environment": "=", "labels": "=", "sysctls": "=", "annotations": "=",
    "depends_on": "", "networks": "", "args": "=", "additional_contexts": "=", "ssh": "=",
}  # fmt: skip
"""Keys whose list form is shorthand for a mapping, with the separator between key and value."""
_SERVICE_KEY = re.compile(r"(?:services|jobs)\.[^.]+\.(?:deploy\.|build\.)?([a-z_]+)")


def merge(earlier: YamlNode, later: YamlNode, path: str = "") -> YamlNode:
    """Merge two YAML trees according to Compose's rules.

    Args:
        earlier: The base tree.
        later: The tree that takes precedence. Its `!reset` and `!override` tags are honored.
        path: Dotted path of both trees in the project, such as `services.web`. It selects the rule.
    """
    if later.tag == "!reset":
        return later.with_value(None)
    if later.tag == "!override" or earlier.is_null or _REPLACED.fullmatch(path):
        return later
    if later.is_null:
        return earlier
    service_key = _SERVICE_KEY.fullmatch(path)
    key = service_key[1] if service_key else ""
    if key == "build":
        earlier, later = as_build(earlier), as_build(later)
    if key in _MAPPINGS:
        earlier, later = as_mapping(earlier, _MAPPINGS[key]), as_mapping(later, _MAPPINGS[key])
    if isinstance(earlier.value, dict) and isinstance(later.value, dict):
        below = dict(earlier.value)
        for name, node in later.value.items():
            inner = f"{path}.{name.replace('.', '-')}" if path else name
            below[name] = merge(below[name], node, inner) if name in below else node
        return later.with_value(below)
    if isinstance(earlier.value, list) and isinstance(later.value, list):
        return later.with_value(
            _joined(earlier.value, later.value, _IDENTITIES.get(key, _identity))
        )
    return later


def as_mapping(node: YamlNode, separator: str) -> YamlNode:
    """Convert a YAML list such as `["A=1", "B"]` to the mapping `{"A": "1", "B": null}`.

    Each item is split at the first `separator`. If `separator` is empty, every value is null. A
    node that is not a list is returned unchanged.
    """
    if not isinstance(node.value, list):
        return node
    entries: dict[str, YamlNode] = {}
    for item in node.value:
        name, found, value = (
            item.text().partition(separator) if separator else (item.text(), "", "")
        )
        entries[name] = item.with_value(value if found else None)
    return node.with_value(entries)


def as_build(node: YamlNode) -> YamlNode:
    """Convert the short form `build: PATH` to `build: {context: PATH}`."""
    return node.with_value({"context": node}) if isinstance(node.value, str) else node


def _joined(
    earlier: list[YamlNode], later: list[YamlNode], identity: Callable[[YamlNode], str]
) -> list[YamlNode]:
    joined = {identity(item): item for item in earlier}
    joined.update({identity(item): item for item in later})
    return list(joined.values())


def _identity(item: YamlNode) -> str:
    return (
        item.text() if not isinstance(item.value, list | dict) else f"{item.location} {item.path}"
    )


def _volume(item: YamlNode) -> str:
    """Return the target path of a mount."""
    if isinstance(item.value, dict):
        return item.at("target").text()
    parts = item.text().split(":")
    return parts[1] if len(parts) > 1 else parts[0]


def _file(item: YamlNode) -> str:
    """Return the target name of a secret or config reference."""
    if isinstance(item.value, dict):
        return item.at("target").text() or item.at("source").text()
    return item.text()


def _port(item: YamlNode) -> str:
    if not isinstance(item.value, dict):
        return item.text()
    target, published = item.at("target").text(), item.at("published").text()
    protocol = item.at("protocol").text("tcp")
    address = item.at("host_ip").text()
    host = address and (f"[{address}]:" if ":" in address else f"{address}:")
    return f"{host}{published}:{target}" + ("" if protocol == "tcp" else f"/{protocol}")


_IDENTITIES: Mapping[str, Callable[[YamlNode], str]] = {
    "volumes": _volume,
    "secrets": _file,
    "configs": _file,
    "ports": _port,
}
"""For each list that is merged as a set, the function that returns an item's unique key."""
