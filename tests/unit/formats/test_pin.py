"""The upgrade tests find the pinned release in the history, or fail."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.previous_release import RELEASE, is_released, release_commit

LATER = "9.0.0"
DATE = "2027-01-02"


def git(checkout: Path, *arguments: str) -> str:
    identity = ("-c", "user.name=a", "-c", "user.email=a@example.com", "-c", "commit.gpgsign=no")
    return subprocess.check_output(["git", *identity, *arguments], cwd=checkout, text=True).strip()


def commit(checkout: Path, version: str, date: str) -> str:
    (checkout / "cluster/model/version.py").write_text(f'\nVERSION = "{version}"\n')
    (checkout / "CHANGELOG.md").write_text(f"# Changelog\n\n## {RELEASE} ({date})\n")
    git(checkout, "add", ".")
    git(checkout, "commit", "--quiet", "--message", "change")
    return git(checkout, "rev-parse", "HEAD")


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Return a repository in which the release is being prepared."""
    path = tmp_path / "checkout"
    (path / "cluster/model").mkdir(parents=True)
    git(path, "init", "--quiet")
    commit(path, RELEASE, "unreleased")
    return path


def test_release_is_the_commit_that_dates_it(checkout: Path) -> None:
    assert not is_released(checkout, RELEASE)
    dated = commit(checkout, RELEASE, DATE)
    assert is_released(checkout, RELEASE)
    assert release_commit(checkout) == dated


def test_pin_survives_later_versions_and_a_corrected_date(checkout: Path) -> None:
    dated = commit(checkout, RELEASE, DATE)
    commit(checkout, RELEASE, "2027-01-03")
    commit(checkout, LATER, "2027-01-03")
    assert release_commit(checkout) == dated


@pytest.mark.parametrize("date", ["unreleased", DATE])
def test_later_version_fails_if_no_commit_has_the_released_code(checkout: Path, date: str) -> None:
    commit(checkout, LATER, date)
    with pytest.raises(LookupError, match="failed to find release"):
        release_commit(checkout)


def test_later_version_fails_in_a_shallow_clone(checkout: Path, tmp_path: Path) -> None:
    commit(checkout, RELEASE, DATE)
    commit(checkout, RELEASE, "2027-01-03")
    commit(checkout, LATER, "2027-01-03")
    git(tmp_path, "clone", "--quiet", "--depth=2", checkout.as_uri(), "shallow")
    with pytest.raises(LookupError, match="unshallow"):
        release_commit(tmp_path / "shallow")
