"""`docs/reference/formats.md` matches the code, and lists all incompatible changes."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from cluster.model.protocol_level import LEVEL
from cluster.model.version import VERSION
from tests import next_release, previous_release
from tests.previous_release import CHECKOUT
from tests.unit import schema
from tests.unit.schema import Member, Schema

PAGE = (CHECKOUT / "docs/reference/formats.md").read_text()
VERSIONS = re.findall(r"^\|[^|]+\| `([^`]+)` \| `([\w.]+)\.(\w+)` \|", PAGE, re.MULTILINE)


@pytest.mark.parametrize(("written", "module", "name"), VERSIONS)
def test_documented_version_matches_code(written: str, module: str, name: str) -> None:
    value = getattr(importlib.import_module(module), name)
    assert (value.decode().strip() if isinstance(value, bytes) else str(value)) == written


def test_every_format_version_is_documented() -> None:
    constant = re.compile(r"^(FORMAT|PROTOCOL|_MAGIC|ALPN_(?!HTTP)\w+) =", re.MULTILINE)
    found = {
        (".".join(path.relative_to(CHECKOUT).with_suffix("").parts), name)
        for package in ("cluster", "gossip", "dataplane")
        for path in (CHECKOUT / package).rglob("*.py")
        for name in constant.findall(path.read_text())
    }
    assert found
    assert found <= {(module, name) for _, module, name in VERSIONS}


@pytest.mark.parametrize(
    "path",
    [
        "docs/guides/install.md",
        "deploy/cloud-init.yaml",
        "deploy/ansible/roles/hivewire/defaults/main.yml",
    ],
)
def test_installation_files_use_current_version(path: str) -> None:
    named = re.findall(r"(?:hivewire_|version[=:] ?)(\d+\.\d+\.\d+)", (CHECKOUT / path).read_text())
    assert set(named) == {VERSION}


def incompatible(old: Schema, new: Schema, old_level: int) -> set[str]:
    """Return the changed types and members, except new types and new optional fields.

    A new field in the cluster state must also declare a level above `old_level`.
    """

    def is_safe(added: Member) -> bool:
        return added.is_optional and (added.level is None or added.level > old_level)

    found = old.keys() - new.keys()
    for kind in old.keys() & new.keys():
        before, now = old[kind], new[kind]
        changed = [name for name, member in before.items() if now.get(name) != member]
        added = [name for name in now.keys() - before.keys() if not is_safe(now[name])]
        found |= {f"{kind}.{name}" for name in (*changed, *added)}
    return found


def described(release: Path) -> Schema:
    command = [sys.executable, "-P", str(release / "tests/unit/schema.py"), str(release)]
    return msgspec.json.decode(subprocess.check_output(command), type=Schema)


def test_only_new_optional_fields_are_compatible() -> None:
    old = {"A": {"moved": Member("0"), "gone": Member("")}, "B": {}}
    new = {"A": {"moved": Member("1"), "new": Member(""), "fine": Member("", is_optional=True)}}
    assert incompatible(old, new, 1) == {"A.moved", "A.gone", "A.new", "B"}


def test_every_incompatible_change_is_documented(tmp_path: Path) -> None:
    release = previous_release.unpack(tmp_path / "old")
    source = (release / "cluster/model/protocol_level.py").read_text()
    (level,) = re.findall(r"^LEVEL = (\d+)", source, re.MULTILINE)
    _, heading, section = PAGE.partition("## Changes since the previous release")
    assert heading
    explained = set(re.findall(r"^- `([\w.]+)`", section, re.MULTILINE))
    assert incompatible(described(release), schema.describe(), int(level)) == explained


def test_no_field_is_declared_above_the_protocol_level() -> None:
    assert all(
        (it.level or 0) <= LEVEL for kind in schema.describe().values() for it in kind.values()
    )


def test_new_field_in_the_cluster_state_needs_a_higher_level(tmp_path: Path) -> None:
    old, new = schema.describe(), described(next_release.build(tmp_path / "next"))
    assert not incompatible(old, new, LEVEL)
    assert incompatible(old, new, LEVEL + 1) == {
        "cluster.model.node.NodeDescription.is_next",
        "cluster.model.service.ServiceSpec.is_next",
    }
