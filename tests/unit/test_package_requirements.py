"""A package has the requirements of its own Python version, whichever Python builds it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "deploy/package/requirements.py"


@pytest.mark.parametrize(("version", "expected"), [("3.11", "old==1 --hash=a\n"), ("3.13", "")])
def test_markers_are_evaluated_for_the_target(tmp_path: Path, version: str, expected: str) -> None:
    lock = tmp_path / "requirements.txt"
    lock.write_text("old==1 ; python_full_version < '3.13' \\\n    --hash=a\n")

    assert subprocess.check_output([sys.executable, SCRIPT, lock, version], text=True) == expected
