"""The upgrade tests find the pinned release in the history, or fail."""

import subprocess
from pathlib import Path

import pytest

from tests.support.previous_release import RELEASE, is_released, release_commit

pytestmark = pytest.mark.promise("stored-formats")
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


def test_release_is_released_once_the_changelog_dates_it(checkout: Path) -> None:
    assert not is_released(checkout, RELEASE)
    commit(checkout, RELEASE, DATE)
    assert is_released(checkout, RELEASE)


def test_release_is_the_last_commit_with_its_version(checkout: Path) -> None:
    commit(checkout, RELEASE, DATE)
    last = commit(checkout, RELEASE, "2027-01-03")
    commit(checkout, LATER, "2027-01-03")
    commit(checkout, "10.0.0", "2027-01-03")
    assert release_commit(checkout) == last


def test_release_is_not_found_before_the_next_version_starts(checkout: Path) -> None:
    commit(checkout, RELEASE, DATE)
    with pytest.raises(LookupError, match="failed to find release"):
        release_commit(checkout)


def test_later_version_fails_in_a_shallow_clone(checkout: Path, tmp_path: Path) -> None:
    commit(checkout, RELEASE, DATE)
    commit(checkout, RELEASE, "2027-01-03")
    commit(checkout, LATER, "2027-01-03")
    git(tmp_path, "clone", "--quiet", "--depth=1", checkout.as_uri(), "shallow")
    with pytest.raises(LookupError, match="unshallow"):
        release_commit(tmp_path / "shallow")
