"""Every key of the Compose schema behaves as the Compose reference states.

Each test changes one key in `supported.yaml`, and compares the specs that the API parses from the
translated requests. A key that the translator or the API silently drops therefore fails its test.
"""

import json
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from cluster.client.compose.reader import read_yaml
from cluster.client.compose.rejected import HARMLESS_VALUES, REMEDIES
from cluster.client.compose.schema import Schema
from cluster.client.compose.tree import ComposeError, plain
from cluster.model.errors import ClusterError, UnimplementedError
from docs.generate.compose import KeySupport, schema_keys, schema_variants
from tests.unit.client.compose.stored_objects import deploy, mappings
from tests.unit.json_places import places

SCHEMAS = {path: schema for path, _, schema in schema_keys()}
ONLY_DEFAULT = {"networks.*.driver", "networks.*.ipam.driver", "services.*.pre_start.per_replica"}
"""Supported keys that accept only their default value."""
OF_THE_CLIENT = {"services.*.pull_policy"}
"""Supported keys that change no request of a first deployment. They have their own tests."""
REJECTED_VALUES: dict[str, object] = {
    "services.*.networks.*.driver_opts": {"a": "b"},
    "services.*.volumes.volume.subpath": "a",
    "secrets.*.driver": "vault",
    "services.*.blkio_config": {"weight": 10},
    "services.*.models": ["a"],
    "services.*.post_start": [{"command": "a"}],
    "services.*.pre_stop": [{"command": "a"}],
    "services.*.storage_opt": {"size": "1g"},
    "services.*.volumes.image": {"subpath": "a"},
}


@cache
def supported_json() -> str:
    text = Path(__file__).with_name("supported.yaml").read_text()
    return json.dumps(plain(read_yaml(text, "supported.yaml", "/s")[0]))


@cache
def baseline() -> tuple[list[object], list[str]]:
    return deploy(json.loads(supported_json()))


def with_key(path: str, value: object) -> object:
    """Return the supported document with a key set in the first mapping that can hold it."""
    document: object = json.loads(supported_json())
    *steps, key = path.split(".")
    next(mappings(document, steps))[key] = value
    return document


def example(schema: Schema) -> object:
    """Return a minimal value that is valid under a schema."""
    variants = list(schema_variants(schema))
    typed: Any = next(it for it in variants if "type" in it)
    if "enum" in typed:
        return typed["enum"][0]
    kind = typed["type"] if isinstance(typed["type"], str) else typed["type"][0]
    if kind == "object":
        return {key: example(typed["properties"][key]) for key in typed.get("required", ())}
    # `always` matches the pattern of `pull_policy`.
    values: dict[str, object] = {"string": "always", "array": [], "boolean": True}
    return values.get(kind, 1)


def paths(support: KeySupport) -> list[str]:
    return sorted({path for path, found, _ in schema_keys() if found is support})


def test_supported_keys_produce_no_note() -> None:
    assert baseline()[1] == []


@pytest.mark.parametrize(
    "path", sorted({*paths(KeySupport.SUPPORTED)} - {"version", *OF_THE_CLIENT})
)
def test_supported_key_has_an_effect(path: str) -> None:
    expected, _ = baseline()
    if path in ONLY_DEFAULT:
        with pytest.raises((ComposeError, ClusterError), match="not supported"):
            deploy(with_key(path, True if path.endswith("per_replica") else "192.0.2.1"))
        return
    document: object = json.loads(supported_json())
    *steps, key = path.split(".")
    removed = [mapping.pop(key) for mapping in mappings(document, steps) if key in mapping]
    assert removed, "add the key to supported.yaml"
    try:
        objects, _ = deploy(document)
    except ComposeError, ClusterError:
        return  # other keys depend on this one
    assert objects != expected


@pytest.mark.parametrize("policy", ["always", "missing", "if_not_present", "never"])
def test_pull_policy_with_an_effect_produces_no_note(policy: str) -> None:
    assert deploy(with_key("services.*.pull_policy", policy))[1] == []


@pytest.mark.parametrize("policy", ["daily", "build"])
def test_other_pull_policy_produces_a_note(policy: str) -> None:
    (note,) = deploy(with_key("services.*.pull_policy", policy))[1]
    assert note.startswith("pull_policy")


@pytest.mark.slow
def test_malformed_text_in_any_place_is_accepted_or_gets_a_clear_error() -> None:
    """The schema allows a string for most numbers, so that they can come from variables."""
    document: object = json.loads(supported_json())
    for holder, key in places(document):
        original, holder[key] = holder[key], "10%"
        with suppress(ComposeError, ClusterError):
            deploy(document)
        holder[key] = original


@pytest.mark.parametrize("path", paths(KeySupport.IGNORED))
def test_ignored_key_produces_one_note_and_has_no_effect(path: str) -> None:
    value = HARMLESS_VALUES[path][0] if path in HARMLESS_VALUES else example(SCHEMAS[path])
    objects, notes = deploy(with_key(path, "-1" if path.endswith("memswap_limit") else value))
    assert objects == baseline()[0]
    (note,) = set(notes) - set(baseline()[1])
    assert note.split()[0].rpartition(".")[2] == path.rpartition(".")[2]


@pytest.mark.parametrize("path", paths(KeySupport.REJECTED))
def test_rejected_key_fails_the_deployment(path: str) -> None:
    if path.startswith("services.*.build."):
        with pytest.raises(ComposeError, match=f"{path.rpartition('.')[2]}: not supported"):
            deploy(with_key(path, ["a"] if path.endswith("entitlements") else "1"))
        return
    if path.startswith("services.*.pre_start."):
        with pytest.raises(ComposeError, match=f"{path.rpartition('.')[2]}: not supported"):
            deploy(with_key(path, example(SCHEMAS[path])))
        return
    if path in REMEDIES:
        with pytest.raises(ComposeError, match=f"{path.rpartition('.')[2]}: not supported"):
            deploy(with_key(path, REJECTED_VALUES.get(path) or example(SCHEMAS[path])))
        return
    with pytest.raises(UnimplementedError):
        deploy(with_key(path, REJECTED_VALUES[path]))


@pytest.mark.parametrize(
    ("path", "value", "note"),
    [
        ("services.*.networks.*.ipv4_address", "10.9.0.5", "networks.first.ipv4_address (web) is"),
        ("services.*.security_opt", ["label:disable"], "security_opt: label:disable (web) is"),
        ("services.*.tmpfs", "/run:size=1m,noexec,suid", "tmpfs option suid (web) is"),
        ("services.*.volumes", ["/a:/a:ro,Z"], "volumes option Z (web) is"),
        ("networks.outer.internal", True, "networks.outer.internal is ignored: the stack does not"),
    ],
)
def test_note_names_the_ignored_setting(path: str, value: object, note: str) -> None:
    (found,) = set(deploy(with_key(path, value))[1]) - set(baseline()[1])
    assert found.startswith(note)
