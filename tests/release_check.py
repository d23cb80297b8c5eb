"""Runs every test suite, and records the results: `make release-check [STAGES='fuzz guests']`.

A stage is a suite of `tests.suites`, or a make target. It fails if it skips a test or exceeds
`STAGE_LIMIT_S`. Each result replaces the stage's row in `RECORD` at once, so stages can run on
different days or hosts.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from tests.suites import SUITES, release_stages

CHECKOUT = Path(__file__).parents[1]
RECORD = Path("docs/development/release-check.md")
"""Relative to the checkout."""
STAGES = ("mutations", "fuzz", *release_stages())
STAGE_LIMIT_S = 45 * 60
PASSED = "passed"
_MAKE_VARIABLES = ("HIVEWIRE_NO_SKIPS=1", "HIVEWIRE_REAL_DEMO=1", "SECONDS=30")
_CLEANUP_S = 60
"""Time for an interrupted stage to stop its clusters."""


def run_stage(checkout: Path, stage: str, limit_s: float = STAGE_LIMIT_S) -> str:
    """Run a stage, write its row in the record, and return `passed`, `failed` or `timed out`.

    Raises:
        SystemExit: If the checkout differs from its commit, which the row would misrepresent.
    """
    if changes := _git(checkout, "status", "--porcelain", "--", ".", f":!{RECORD}"):
        sys.exit(f"failed to run {stage}: commit or remove these changes first:\n{changes}")
    commit = _git(checkout, "rev-parse", "--short=8", "HEAD")
    started = time.monotonic()
    result = _make(checkout, make_target(stage), limit_s)
    minutes, seconds = divmod(round(time.monotonic() - started), 60)
    today = datetime.now(UTC).date().isoformat()
    _write_row(checkout / RECORD, stage, (f"`{commit}`", today, result, f"{minutes}:{seconds:02}"))
    return result


def make_target(stage: str) -> str:
    """Return the make target that runs a stage."""
    return f"test-{stage}" if stage in SUITES else stage


def _make(checkout: Path, target: str, limit_s: float) -> str:
    # A shell starts its background jobs with SIGINT ignored.
    command = ["env", "--default-signal=INT", "make", target, *_MAKE_VARIABLES]
    make = subprocess.Popen(command, cwd=checkout, start_new_session=True)
    try:
        return "failed" if make.wait(limit_s) else PASSED
    except subprocess.TimeoutExpired:
        return "timed out"
    finally:
        if make.poll() is None:
            os.killpg(make.pid, signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                make.wait(_CLEANUP_S)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(make.pid, signal.SIGKILL)
            make.wait()


def _write_row(record: Path, stage: str, cells: Sequence[str]) -> None:
    start = f"| `{stage}` |"
    row = f"{start} {' | '.join(cells)} |"
    lines = [row if line.startswith(start) else line for line in record.read_text().splitlines()]
    record.write_text("\n".join(lines) + "\n")


def _git(checkout: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=checkout, text=True).rstrip()


def main() -> int:
    """Run the selected stages, also after one has failed, and return the exit status."""
    parser = argparse.ArgumentParser(prog="tests.release_check", description=__doc__)
    parser.add_argument("stages", nargs="*", metavar="STAGE", help=", ".join(STAGES))
    stages: Sequence[str] = parser.parse_args().stages or STAGES
    if unknown := sorted(set(stages) - set(STAGES)):
        parser.error(f"invalid stage {unknown[0]!r}: expected one of {', '.join(STAGES)}")
    results = {stage: run_stage(CHECKOUT, stage) for stage in stages}
    sys.stdout.writelines(f"{stage}: {result}\n" for stage, result in results.items())
    return 0 if set(results.values()) == {PASSED} else 1


if __name__ == "__main__":
    sys.exit(main())
