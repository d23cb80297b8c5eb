"""Merges several Compose files into one project (pure).

Mappings are merged key by key, and lists are concatenated, with two exceptions. In lists such as
`volumes`, a later item replaces an earlier one that has the same identity, such as the mount
target. A later command, such as `command` or `entrypoint`, replaces the earlier one entirely, and
so does a job's schedule.

Source: the Compose specification, "Merge".
"""

import posixpath
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from cluster.client.compose.tree import YamlNode, plain

_REPLACED = re.compile(
    r"(services|jobs)\.[^.]+\.(command|entrypoint|healthcheck\.test|triggers\.schedule)"
)
_MAPPINGS: Mapping[str, str] = {
    "environment": "=", "labels": "=", "sysctls": "=", "annotations": "=",
    "depends_on": "", "networks": "", "args": "=", "additional_contexts": "=", "ssh": "=",
}  # fmt: skip
"""Keys whose list form is shorthand for a mapping, with the separator between key and value."""
_LISTS = ("dns", "dns_search", "env_file", "extra_hosts", "label_file", "tmpfs")
"""Keys that are merged as lists, whichever form they have."""
_VERBATIM = ("args", "command", "content", "driver_opts", "entrypoint", "environment", "host_ip",
             "labels", "options", "sysctls", "test")  # fmt: skip
"""Keys in whose values an empty string does not mean unset."""
_COMMANDS = ("command", "entrypoint", "test")
_KEY = re.compile(r"[a-z]+\.[^.]+\.(?:deploy\.|build\.|ipam\.)?([a-z_]+)")


def merge(earlier: YamlNode, later: YamlNode, path: str = "") -> YamlNode:
    """Merge two YAML trees according to Compose's rules.

    Args:
        earlier: The base tree.
        later: The tree that takes precedence. Its `!reset` and `!override` tags are honored.
        path: Dotted path of both trees in the project, such as `services.web`. It selects the rule.
    """
    if later.tag or earlier.is_null or _REPLACED.fullmatch(path):
        return later
    if later.is_null:
        return earlier
    key = match[1] if (match := _KEY.fullmatch(path)) else ""
    earlier, later = _long_form(earlier, key), _long_form(later, key)
    if key == "logging" and _is_other_driver(earlier.at("driver"), later.at("driver")):
        return later  # options belong to their driver
    if isinstance(earlier.value, dict) and isinstance(later.value, dict):
        below = dict(earlier.value)
        for name, node in later.value.items():
            inner = f"{path}.{name.replace('.', '-')}" if path else name
            is_merged = name in below and not _MAPPINGS.get(key)
            below[name] = merge(below[name], node, inner) if is_merged else node
        return later.with_value(below)
    if isinstance(earlier.value, list) and isinstance(later.value, list):
        return later.with_value(_joined(earlier.value, later.value, key))
    return later


def _is_other_driver(earlier: YamlNode, later: YamlNode) -> bool:
    # For a tag, Compose deletes the earlier driver before it compares the two.
    return not later.tag and len({earlier.text(), later.text()} - {""}) > 1


def _joined(earlier: list[YamlNode], later: list[YamlNode], key: str) -> list[YamlNode]:
    if key == "config":  # of `ipam`, where only the later subnets remain
        pools = {it.at("subnet").text(): it for it in earlier}
        return [merge(pools.get(it.at("subnet").text(), it), it) for it in later]
    if key == "pre_start":
        later = [it for it in later if plain(it) not in map(plain, earlier)]
    return _unique(earlier + later, key)


def without_tags(node: YamlNode) -> YamlNode:
    """Return a merged tree without its `!reset` values and `!override` tags."""
    value = node.value
    if isinstance(value, dict):
        value = {key: without_tags(it) for key, it in value.items() if it.tag != "!reset"}
    elif isinstance(value, list):
        value = [without_tags(it) for it in value if it.tag != "!reset"]
    return replace(node, value=value, tag="")


def normalized(node: YamlNode, key: str = "") -> YamlNode:
    """Return a merged definition without empty strings, which mean unset, and repeated items."""
    if key.startswith("x-"):
        return node
    if isinstance(node.value, list) and key not in _COMMANDS:
        items = [normalized(it) for it in node.value if it.value != ""]
        return node.with_value(items if key in _VERBATIM else _unique(items, key))
    if isinstance(node.value, dict) and key not in _VERBATIM:
        entries = {k: it for k, it in node.value.items() if it.value != "" or k in _VERBATIM}
        return node.with_value({k: normalized(it, k) for k, it in entries.items()})
    return node


def _long_form(node: YamlNode, key: str) -> YamlNode:
    """Convert the value of a key to the one of its forms in which it is merged."""
    if key == "depends_on" and isinstance(node.value, list):
        defaults = {
            "condition": node.with_value("service_started"),
            "required": node.with_value(True),
        }
        return node.with_value({it.text(): it.with_value(defaults) for it in node.value})
    if key in _MAPPINGS:
        return as_mapping(node, _MAPPINGS[key])
    if key in _LISTS:
        return node.with_value(as_list(node))
    return as_build(node) if key == "build" else node


def as_list(node: YamlNode) -> list[YamlNode]:
    """Return the items of a list, a scalar as one item, or a mapping as `KEY=VALUE` items."""
    if isinstance(node.value, dict):
        pairs = ((key, it) for key, values in node.value.items() for it in as_list(values))
        return [it.with_value(f"{key}={it.text()}") for key, it in pairs]
    return [node] if isinstance(node.value, str) else node.items()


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


def _unique(items: list[YamlNode], key: str) -> list[YamlNode]:
    identity = _IDENTITIES.get(key, _identity)
    return list({identity(item): item for item in items}.values())


def _identity(item: YamlNode) -> str:
    return (
        item.text() if not isinstance(item.value, list | dict) else f"{item.location} {item.path}"
    )


def _volume(item: YamlNode) -> str:
    """Return the target path of a mount."""
    if isinstance(item.value, dict):
        return posixpath.normpath(item.at("target").text())
    parts = item.text().split(":")
    return posixpath.normpath(parts[1] if len(parts) > 1 else parts[0])


def _file(directory: str, item: YamlNode) -> str:
    """Return the path at which a secret or config is mounted."""
    source = item.at("source") if isinstance(item.value, dict) else item
    return posixpath.join(directory, item.at("target").text() or source.text())


def _env_file(item: YamlNode) -> str:
    path = item.at("path") if isinstance(item.value, dict) else item
    return posixpath.join(path.location.directory, path.text())


_IDENTITIES: Mapping[str, Callable[[YamlNode], str]] = {
    "volumes": _volume,
    "secrets": partial(_file, "/run/secrets"),
    "configs": partial(_file, "/"),
    "env_file": _env_file,
    "tmpfs": lambda item: item.text().partition(":")[0],
}
"""For each list that is merged as a set, the function that returns an item's unique key."""
