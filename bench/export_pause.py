"""The pause of `stack export` for 2 GB of PostgreSQL at 100 small writes a second.

The database runs on a worker, and pgbench writes through a published port. Each figure is the
longest time between two of its commits. The baseline stops the service for the whole copy, as an
export without a pause would have to. Requires root and the prerequisites of
`make test-applications`.
"""

import itertools
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from bench.reporting.output import print_line, ratio
from tests.e2e.lab import wait_until
from tests.support.clusters.base import run
from tests.system.applications.archives import export_stack, redirected
from tests.system.applications.database import PASSWORD, SERVICE, STACK_FILE
from tests.system.applications.images import POSTGRES
from tests.system.applications.lab import Node, running_lab

ROUNDS = 3
SCALE = 137
"""pgbench's unit is about 15 MB."""
WRITES_PER_S = 100
_FLUSH_S = 2.0
"""The time in which pgbench fills the buffer of its log, whose rest is lost when it is killed."""
_DISCARD = Path(os.devnull)


def main() -> None:
    """Print the median pauses, without and during checkpoints, and the baseline's downtime."""
    with running_lab(POSTGRES, workers=1) as lab:
        manager = lab["m1"]
        url = f"postgresql://postgres:{PASSWORD}@{manager.address}"
        manager.docker("secret create password -", stdin=PASSWORD)
        with lab.scheduling_only_on("w1"):
            manager.docker("stack deploy -c - shop", stdin=STACK_FILE)
            _wait_for_database(url)
        subprocess.run(["pgbench", "-q", "-i", "-IdtGp", f"-s{SCALE}", url], check=True)
        size = "SELECT pg_size_pretty(pg_database_size('postgres'))"
        print_line(f"database: {run('psql', '-XqAt', url, '-c', 'CHECKPOINT', '-c', size)}")
        downtime_s = _stopped_export_s(manager, url)
        pauses_s = [_pause_s(manager, url) for _ in range(ROUNDS)]
        ratio("export_pause_s", statistics.median(pauses_s), downtime_s)
        with _checkpoints(url):
            pauses_s = [_pause_s(manager, url) for _ in range(ROUNDS)]
        ratio("export_checkpoint_pause_s", statistics.median(pauses_s), downtime_s)


def _wait_for_database(url: str) -> None:
    command = ["pg_isready", "--quiet", "--dbname", url]
    wait_until("PostgreSQL answers", lambda: not subprocess.call(command), interval_s=0.1)


def _stopped_export_s(manager: Node, url: str) -> float:
    began_at = time.monotonic()
    manager.hivewire(f"service scale {SERVICE}=0")
    print_line(redirected(manager, "stack export shop >", _DISCARD).splitlines()[-1])
    manager.hivewire(f"service scale --detach {SERVICE}=1")
    _wait_for_database(url)
    return time.monotonic() - began_at


def _pause_s(manager: Node, url: str) -> float:
    """Export the stack under writes, and return the longest time without a commit."""
    with tempfile.TemporaryDirectory() as directory:
        command = ["pgbench", "-nN", f"-R{WRITES_PER_S}", "-T3600", "--log", url]
        with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as writer:
            try:
                began_at = time.monotonic()
                printed_s = export_stack(manager, "shop", _DISCARD)
                duration_s = time.monotonic() - began_at
                time.sleep(_FLUSH_S)
                if writer.poll() is not None:
                    raise RuntimeError("a write failed during the export")
            finally:
                writer.terminate()
        (log,) = Path(directory).iterdir()
        *lines, _partial = log.read_text().splitlines()
    commits = [int(it[4]) + int(it[5]) / 1e6 for it in map(str.split, lines)]
    gap_s = max(later - earlier for earlier, later in itertools.pairwise(commits))
    print_line(
        f"export {duration_s:.1f} s, frozen {printed_s:.2f} s, no commit for {gap_s:.2f} s, "
        f"{len(commits) / (commits[-1] - commits[0]):.0f} commits/s, load {os.getloadavg()[0]:.1f}"
    )
    return max(gap_s, printed_s)


@contextmanager
def _checkpoints(url: str) -> Generator[None]:
    """Run one checkpoint after another during the block."""
    with tempfile.TemporaryFile() as script:
        script.write(b"CHECKPOINT \\watch 0.01\n")
        script.seek(0)
        with subprocess.Popen(
            ["psql", "-Xq", url], stdin=script, stdout=subprocess.DEVNULL
        ) as psql:
            try:
                yield
            finally:
                psql.terminate()
