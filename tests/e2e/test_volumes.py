"""A service keeps its volume, and never runs twice, on real daemons."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.cli.root import main
from cluster.formats.local_cluster import Layout
from cluster.linux import state_version
from cluster.node.storage.directories import VERSIONED_FILES
from cluster.volumes.catalog import data_directory
from tests.e2e.lab import wait_until
from tests.e2e.node_control import hivewire, stopped
from tests.support import live_files
from tests.support.prerequisites import CLUSTER_CONTAINERS, requires

pytestmark = [
    pytest.mark.promise("bound-replica"),
    pytest.mark.promise("single-writer"),
    requires(CLUSTER_CONTAINERS),
]
SCRIPT = (
    "trap 'sleep 0.3; echo stop >>/data/log; exit' TERM; echo start >>/data/log; sleep 600 & wait"
)

WITHOUT_OWN_VERSION = (
    "certificates/*", "gossip.secret", "raft.key", "docker/**/*", "run/**/*",
    "tasks/*/layer/**/*", "tasks/*/hosts", "tasks/*/hostname", "tasks/*/resolv.conf",
    "tasks/*/output", "tasks/*/alive", "tasks/*/exit",
)  # fmt: skip
"""Patterns of the files that the version of their data root or run root covers."""


def assert_files_have_versions(root: Path) -> None:
    """Fail if a daemon has written a file that the check at its start would not notice."""
    files = live_files.matching(root, "**/*")
    files -= live_files.matching(root, *VERSIONED_FILES, *WITHOUT_OWN_VERSION)
    # A temporary file can vanish between the two scans, and then appear again.
    assert not {
        it for it in files if it.suffix != ".next" and it.is_file() and live_files.content(it)
    }
    for path in live_files.matching(root, *VERSIONED_FILES):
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
    assert row.split() == ["local", "data", "w1", "db.1", "never", "bound"]
    hivewire("volume move data m1")
    wait_for_start(4, "m1")
    assert_files_have_versions(layout.data_root(layout.node("m1")))


def test_new_service_starts_on_the_node_of_a_filled_volume(layout: Layout) -> None:
    for node in ("w1", "m1"):
        name = f"filled-{node}"
        hivewire(layout, node, f"volume create {name}")
        data = data_directory(layout.data_root(layout.node(node)), name)
        (data / "before").touch()
        create = f"service create -d --name {name} --mount src={name},dst=/data alpine"
        hivewire(layout, "m1", f"{create} sh -c", "[ -e /data/before ] && echo >/data/after")
        wait_until(f"the task finds the file on {node}", (data / "after").exists)
        hivewire(layout, "m1", f"service rm {name}")


def test_hidden_path_is_in_no_bind_mount_or_image(layout: Layout) -> None:
    """Each node of a local cluster hides the cluster's directory, which has the others' keys."""
    job = "service create --name look --mode replicated-job --restart-condition none"
    is_empty = f'[ -z "$(ls /mnt{layout.directory})" ]'
    hivewire(layout, "m1", f"{job} --mount type=bind,src=/,dst=/mnt alpine sh -c", is_empty)
    hivewire(layout, "m1", "service rm look")

    image = layout.directory / "image"
    image.mkdir()
    assert "overlaps" in hivewire(layout, "m1", f"{job} {image} true", code=1)
    hivewire(layout, "m1", "service rm look")


def test_volume_with_the_state_of_the_node_is_refused(layout: Layout) -> None:
    hivewire(layout, "w1", "volume create state")
    with stopped(layout, "w1") as root:
        moved = (root / "certificates").rename(data_directory(root, "state") / "certificates")
        (root / "certificates").symlink_to(moved)
    job = "service create --name look --mode replicated-job --restart-condition none"
    options = "--constraint node.hostname==w1 --mount src=state,dst=/mnt"
    assert "it would expose" in hivewire(layout, "m1", f"{job} {options} alpine true", code=1)
    hivewire(layout, "m1", "service rm look")
    with stopped(layout, "w1") as root:
        (root / "certificates").unlink()
        moved.rename(root / "certificates")


def test_data_in_an_image_volume_is_kept_by_updates(layout: Layout, tmp_path: Path) -> None:
    def shell(script: str, code: int = 0) -> str:
        host = f"unix://{layout.socket(layout.node('m1'))}"
        client = f'hivewire() {{ {sys.executable} -m cluster.cli.main -H {host} "$@"; }}'
        command = ["sh", "-c", f"{client}; {script}"]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    def deploy(code: int = 0, **keys: object) -> str:
        command = ["sh", "-c", SCRIPT]
        services = {"db": {"image": "test/volume", "command": command, **keys}}
        (tmp_path / "compose.yaml").write_text(json.dumps({"services": services}))
        return shell(f"hivewire stack deploy -d -c {tmp_path}/compose.yaml kept", code)

    def wait_for_start(number: int) -> None:
        expected = "stop\n".join(["start\n"] * number)
        read = "hivewire exec kept_db -- cat /data/log || true"
        wait_until(f"the log has {number} starts", lambda: shell(read) == expected)

    assert "without failover" in deploy(deploy={"update_config": {"monitor": "1ms"}})
    wait_for_start(1)
    deploy(environment={"RELEASE": "2"})
    wait_for_start(2)
    shell("hivewire service update -d --force kept_db")
    wait_for_start(3)
    shell("hivewire stack rm kept")


@pytest.mark.slow
def test_service_waits_for_a_volume_that_was_deleted_by_hand(layout: Layout) -> None:
    data = data_directory(layout.data_root(layout.node("w1")), "gone")
    create = "service create -d --name gone --constraint node.role==worker --restart-delay 100ms"
    hivewire(layout, "m1", f"{create} --mount src=gone,dst=/data alpine sh -c", SCRIPT)
    wait_until("it starts", (data / "log").exists)
    shutil.rmtree(data.parent)
    hivewire(layout, "m1", "service update -d --force gone")
    remedy, tasks = "volume create gone", "service ps --no-trunc gone"
    wait_until("it is tried", lambda: data.exists() or remedy in hivewire(layout, "m1", tasks))
    assert not data.exists()
    hivewire(layout, "w1", remedy)
    wait_until("it starts without data", (data / "log").exists)
    hivewire(layout, "m1", "service rm gone")


def test_bound_replica_returns_after_the_remedy_for_a_shut_down_node(layout: Layout) -> None:
    def is_reported() -> bool:
        return remedy in hivewire(layout, "m1", "node inspect w1")

    remedy = "node shutdown --cancel"
    log = data_directory(layout.data_root(layout.node("w1")), "back") / "log"
    create = "service create -d --name back --constraint node.role==worker"
    hivewire(layout, "m1", f"{create} --mount src=back,dst=/data alpine sh -c", SCRIPT)
    wait_until("it starts", log.exists)
    hivewire(layout, "w1", "node shutdown")
    wait_until("the problem is reported", is_reported)
    hivewire(layout, "w1", remedy)
    wait_until("it starts again", lambda: log.read_text() == "start\nstop\nstart\n")
    wait_until("the problem is gone", lambda: not is_reported())
    hivewire(layout, "m1", "service rm back")


@pytest.mark.remedy("reason/volume")
def test_volumes_of_a_lost_node_are_restored_or_replaced(layout: Layout) -> None:
    """Runs last, because it removes the worker."""

    def run(command: str, *more: str, stdin: bytes = b"", code: int = 0) -> tuple[bytes, str]:
        host = f"unix://{layout.socket(layout.node('m1'))}"
        line = [sys.executable, "-m", "cluster.cli.main", "-H", host, *command.split(), *more]
        done = subprocess.run(line, input=stdin, capture_output=True, check=False, timeout=60)
        assert done.returncode == code, done.stderr
        return done.stdout, done.stderr.decode()

    def log(node: str, volume: str) -> str:
        path = data_directory(layout.data_root(layout.node(node)), volume) / "log"
        return path.read_text() if path.exists() else ""

    run("node update --availability pause m1")
    for name in ("restored", "emptied"):
        run(f"service create -d --name {name} --mount src={name},dst=/data alpine sh -c", SCRIPT)
    wait_until("both start", lambda: log("w1", "restored") and log("w1", "emptied"))
    run("node update --availability active m1")
    archive, _ = run("volume export restored")
    restore = "volume restore restored --node m1 --force"
    assert "service scale restored=0" in run(restore, stdin=archive, code=1)[1]
    with stopped(layout, "w1"):
        assert "volume restore" in str(run("node rm --force w1"))
        assert "truncated" in run(restore, stdin=archive[:-1], code=1)[1]
        assert b"volume release restored" in run("service ps --no-trunc restored")[0]
        run(restore, stdin=archive)
        run("volume release --force emptied")
        wait_until("it starts with its data", lambda: log("m1", "restored") == "start\n" * 2)
        wait_until("it starts without data", lambda: log("m1", "emptied") == "start\n")
