"""`make release-check` runs its stages, and its record says what happened."""

import os
import re
import subprocess
import sys
from itertools import chain
from pathlib import Path

import pytest

from tests.release_check import CHECKOUT, RECORD, STAGES, make_target, outstanding_stages, run_stage
from tests.support.prerequisites import program, requires
from tests.unit.runner.repositories import create_repository, git

pytestmark = requires(program("make"), program("git"))
EARLIER_ROW = "| `fuzz` | `abcdef12` | 2030-01-01 | passed | 24:15 |\n"
MAKEFILE = """
good: ; test $$HIVEWIRE_NO_SKIPS = 1
bad: ; false
slow: ; sleep 600
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    (tmp_path / "Makefile").write_text(MAKEFILE)
    (tmp_path / RECORD).parent.mkdir(parents=True)
    (tmp_path / RECORD).write_text(EARLIER_ROW + "| `good` | |\n| `bad` | |\n| `slow` | |\n")
    create_repository(tmp_path)
    return tmp_path


def test_suite_runs_after_its_setup() -> None:
    commands = subprocess.check_output(["make", "--dry-run", "test-smoke"], cwd=CHECKOUT, text=True)
    assert re.search(r"(?s)deploy/setup applications.*deploy/setup guests.* -m smoke", commands)


def test_unknown_suite_fails() -> None:
    command = ["make", "test-missing"]
    done = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "invalid suite 'missing'" in done.stderr


def collect(shard: str, *paths: Path) -> list[str]:
    """Return the IDs of a shard's tests."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1", *paths]
    environment = os.environ | {"HIVEWIRE_SHARD": shard}
    output = subprocess.check_output(command, cwd=CHECKOUT, env=environment, text=True)
    return re.findall(r"(?m)^\S+::.+", output)


def test_shards_run_each_test_once() -> None:
    stages = [make_target(stage) for stage in STAGES if stage.startswith("vm-rules")]
    commands = subprocess.check_output(["make", "--dry-run", *stages], cwd=CHECKOUT, text=True)
    shards = [collect(it, Path(__file__)) for it in re.findall(r"HIVEWIRE_SHARD=(\S+)", commands)]
    assert all(shards)
    assert sorted(chain(*shards)) == sorted(collect("1/1", Path(__file__)))


def test_shards_of_several_files_keep_each_file_whole() -> None:
    files = [Path(__file__).with_name("test_free_port.py"), Path(__file__)]
    assert [collect(it, *files) for it in ("1/2", "2/2")] == [collect("1/1", it) for it in files]


def read_record(checkout: Path) -> dict[str, list[str]]:
    """Return the commit, date, result and duration of each stage."""
    rows = re.findall(r"^\| `([\w.-]+)` \|(.*)\|$", (checkout / RECORD).read_text(), re.MULTILINE)
    return {stage: [cell.strip() for cell in cells.split("|")] for stage, cells in rows}


def test_record_of_a_new_version_has_a_row_for_every_stage(checkout: Path) -> None:
    (checkout / RECORD).unlink()
    run_stage(checkout, "good")
    results = {stage: cells[2] for stage, cells in read_record(checkout).items()}
    assert results == dict.fromkeys(STAGES, "not run") | {"good": "passed"}


def test_record_claims_no_result_of_another_version() -> None:
    records = (path.read_text() for path in (CHECKOUT / RECORD).parent.glob("*.md"))
    commits = [commit for text in records for commit in set(re.findall(r"`[0-9a-f]{8}`", text))]
    assert len(commits) == len(set(commits))


def test_each_stage_replaces_only_its_own_row(checkout: Path) -> None:
    assert run_stage(checkout, "bad") == "failed"
    assert run_stage(checkout, "good") == "passed"
    assert run_stage(checkout, "slow", limit_s=0.1) == "timed out"
    rows = [read_record(checkout)[stage] for stage in ("good", "bad", "slow")]
    head = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=checkout, text=True)
    assert EARLIER_ROW in (checkout / RECORD).read_text()
    assert [row[2] for row in rows] == ["passed", "failed", "timed out"]
    assert {row[0] for row in rows} == {f"`{head[:8]}`"}


def test_stage_is_outstanding_unless_it_passed_at_the_current_commit(checkout: Path) -> None:
    stages = ["good", "bad", "slow", "fuzz"]
    run_stage(checkout, "good")
    run_stage(checkout, "bad")
    assert outstanding_stages(checkout, stages) == ["bad", "slow", "fuzz"]
    git(checkout, "commit --allow-empty --message fix")
    assert outstanding_stages(checkout, stages) == stages


def test_stage_is_refused_with_uncommitted_changes(checkout: Path) -> None:
    (checkout / "new.py").touch()
    with pytest.raises(SystemExit, match=r"new\.py"):
        run_stage(checkout, "good")
