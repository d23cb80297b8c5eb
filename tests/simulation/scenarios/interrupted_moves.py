"""A service with two volumes, and a fault while they move to another node."""

import os
from collections.abc import Callable
from pathlib import Path

from cluster.volumes.catalog import data_directory
from tests.e2e.lab import wait_until
from tests.support.clusters.base import Host
from tests.support.clusters.scenario import AnyLab
from tests.system.applications.lab import Lab

WRITER = "trap 'echo stop >>/log/log; exit' TERM; echo start >>/log/log; sleep 9999 & wait"


class Database:
    """A service with the volumes `data` and `log`, which starts on w1."""

    def __init__(self, lab: AnyLab) -> None:
        self.lab = lab
        is_real = isinstance(lab, Lab)
        command = f'alpine sh -c "{WRITER}"' if is_real else "host sleep infinity"
        mounts = "--mount src=data,dst=/data,volume-label=a=b --mount src=log,dst=/log"
        with lab.scheduling_only_on("w1"):
            lab["m1"].docker(f"service create -d --name db {mounts} {command}")
            lab["m1"].wait_running("db", 1)
        # A real copy must take long enough to be interrupted.
        self._rows = os.urandom(100 << 20 if is_real else 100).hex()
        self._table("w1").write_text(self._rows)
        lab["w1"].sync()

    def assert_runs_on(self, name: str) -> None:
        (task,) = self.lab["m1"].wait_running("db", 1)
        assert (task.node, self._table(name).read_text() == self._rows) == (name, True)

    def assert_move_was_undone(self) -> None:
        self.assert_runs_on("w1")
        target = self.lab["w2"]
        assert target.docker("volume ls -q") == ""
        staging = target.path(target.data_root) / "docker/.staging"
        wait_until("the partial copy is deleted", lambda: not any(staging.glob("*")), seconds=60)

    def _table(self, name: str) -> Path:
        node = self.lab[name]
        return node.path(data_directory(node.data_root, "data") / "table")


def move_with_fault(
    manager: Host, fault: Callable[[], object], step: str = "Copying"
) -> tuple[int, str]:
    """Inject a fault during a copy to w2, and return the client's exit status and stderr."""
    pending = [fault]

    def on_line(line: str) -> None:
        if pending and line.startswith(step):
            pending.pop()()

    result = manager.follow("volume move data w2", on_line)
    assert not pending, result
    return result
