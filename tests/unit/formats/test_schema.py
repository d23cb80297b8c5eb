"""`docs/development/formats.md` matches the code, and all incompatible changes are reviewed."""

import importlib
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from cluster.model.protocol_level import LEVEL, PREVIOUS_LEVEL
from cluster.model.version import VERSION
from tests.formats import RECORDS, REVIEWED_CHANGES, SCHEMA_FILE, recorded_versions, schema
from tests.formats.schema import Member, Schema, incompatible
from tests.formats.values import LEVEL_MODULE
from tests.support import next_release
from tests.support.previous_release import CHECKOUT, OLDEST_RELEASE, RELEASE

pytestmark = pytest.mark.promise("stored-formats")
PAGE = (CHECKOUT / "docs/development/formats.md").read_text()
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


def recorded(version: str) -> Schema:
    return schema.load((RECORDS / version / SCHEMA_FILE).read_text())


def described(release: Path) -> Schema:
    script = (
        f"import sys; sys.path[:0] = {[str(release), str(CHECKOUT)]}\n"
        "from tests.formats import schema; print(schema.dump(schema.describe()))"
    )
    return schema.load(subprocess.check_output([sys.executable, "-c", script], text=True))


def test_only_new_optional_fields_are_compatible() -> None:
    level = {LEVEL_MODULE: {"LEVEL": Member("1")}}
    old = {"A": {"moved": Member("0"), "gone": Member("")}, "B": {}}
    new = {"A": {"moved": Member("1"), "new": Member(""), "fine": Member("", is_optional=True)}}
    assert incompatible(old | level, new | level) == {"A.moved", "A.gone", "A.new", "B"}


def test_record_of_this_version_is_current() -> None:
    """If this fails, run `make formats`. After a release, start the next version first."""
    assert (RECORDS / VERSION / SCHEMA_FILE).read_text() == schema.dump(schema.describe())


def test_every_release_since_the_oldest_one_has_a_record() -> None:
    releases = re.findall(r"^## ([\d.]+)", (CHECKOUT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert set(releases[: releases.index(OLDEST_RELEASE) + 1]) == set(recorded_versions())


def test_previous_release_is_the_predecessor_in_the_changelog() -> None:
    releases = re.findall(r"^## ([\d.]+)", (CHECKOUT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert releases[:2] == [VERSION, RELEASE]
    assert recorded(RELEASE)[LEVEL_MODULE]["LEVEL"].shape == str(PREVIOUS_LEVEL)


def test_compatibility_code_exists_only_for_the_previous_release() -> None:
    """If this fails, delete the marked code: no upgrade starts from its release any more."""
    series = RELEASE.rpartition(".")[0]
    expired = [
        f"{path.relative_to(CHECKOUT)}: {marker}"
        for package in ("cluster", "gossip", "dataplane")
        for path in (CHECKOUT / package).rglob("*.py")
        for marker in re.findall(r"\bCOMPAT\b\S*", path.read_text())
        if marker != f"COMPAT({series}):"
    ]
    assert not expired


def test_every_incompatible_change_is_documented() -> None:
    reasons = tomllib.loads(REVIEWED_CHANGES.read_text())
    explained = {name for name, reason in reasons.items() if reason.strip()}
    current = schema.describe()
    found = {name for it in recorded_versions() for name in incompatible(recorded(it), current)}
    assert found == explained


def test_no_field_is_declared_above_the_protocol_level() -> None:
    assert all(
        (it.level or 0) <= LEVEL for kind in schema.describe().values() for it in kind.values()
    )


@pytest.mark.slow
def test_new_field_in_the_cluster_state_needs_a_higher_level(tmp_path: Path) -> None:
    old, new = schema.describe(), described(next_release.build(tmp_path / "next"))
    assert not incompatible(old, new)
    assert incompatible(old | {LEVEL_MODULE: new[LEVEL_MODULE]}, new) == {
        "cluster.model.node.NodeDescription.is_next",
        "cluster.model.service.ServiceSpec.is_next",
    }
