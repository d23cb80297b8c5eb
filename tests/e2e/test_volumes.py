"""A service keeps its volume, and never runs twice, on real daemons."""

from __future__ import annotations

from pathlib import Path

from click.testing import CliRunner

from cluster.cli.main import main
from cluster.linux import state_version
from cluster.local.layout import Layout
from cluster.node.storage.directories import VERSIONED_FILES
from tests.e2e.lab import wait_until
from tests.prerequisites import CLUSTER_CONTAINERS, requires

pytestmark = requires(CLUSTER_CONTAINERS)
SCRIPT = (
    "trap 'sleep 0.3; echo stop >>/data/log; exit' TERM; echo start >>/data/log; sleep 600 & wait"
)

WITHOUT_OWN_VERSION = (
    "certificates/*", "gossip.secret", "raft.key", "docker/**/*", "run/**/*", "**/*.next",
    "tasks/*/layer/**/*", "tasks/*/hosts", "tasks/*/hostname", "tasks/*/resolv.conf",
    "tasks/*/output", "tasks/*/alive", "tasks/*/exit",
)  # fmt: skip
"""Patterns of the files that the version of their data root or run root covers."""


def assert_files_have_versions(root: Path) -> None:
    """Fail if a daemon has written a file that the check at its start would not notice."""
    files = {path for path in root.rglob("*") if path.is_file() and path.stat().st_size}
    known = {path for it in (*VERSIONED_FILES, *WITHOUT_OWN_VERSION) for path in root.glob(it)}
    assert not {path for path in files - known if path.exists()}
    for pattern in VERSIONED_FILES:
        for path in root.glob(pattern):
            state_version.check(path)


def test_service_keeps_its_volume_through_update_and_redeployment(layout: Layout) -> None:
    def hivewire(command: str, *arguments: str) -> str:
        host = f"unix://{layout.socket(layout.node('m1'))}"
        result = CliRunner().invoke(main, ["-H", host, *command.split(), *arguments])
        assert result.exit_code == 0, result.output
        return result.output

    def wait_for_start(number: int, node: str = "w1") -> None:
        log = layout.data_root(layout.node(node)) / "docker/volumes/data/_data/log"
        wait_until(
            f"it starts on {node}",
            lambda: log.exists() and log.read_text().count("start") == number,
        )
        assert log.read_text() == "stop\n".join(["start\n"] * number)

    create = "service create -d --name db --mount src=data,dst=/data --update-order start-first"
    hivewire("node update --availability pause m1")
    assert "stop-first" in hivewire(f"{create} alpine sh -c", SCRIPT)
    wait_for_start(1)
    hivewire("service create -d --name filler alpine sleep 600")  # the scheduler now prefers m1
    hivewire("node update --availability active m1")
    hivewire("service update -d --force db")
    wait_for_start(2)
    hivewire("service rm db")
    hivewire(f"{create} alpine sh -c", SCRIPT)
    wait_for_start(3)
    _, row = hivewire("volume ls").splitlines()
    assert row.split() == ["local", "data", "w1", "db.1", "bound"]
    hivewire("volume move data m1")
    wait_for_start(4, "m1")
    assert_files_have_versions(layout.data_root(layout.node("m1")))
