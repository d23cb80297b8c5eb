"""`hivewire volume move` on real daemons, with interruptions."""

from __future__ import annotations

import subprocess
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import pytest

from tests.applications.lab import Lab, Node, running_lab
from tests.clusters.base import HIVEWIRE
from tests.e2e.lab import wait_until
from tests.recovery import assert_recovered

WRITER = "trap 'echo stop >>/log/log; exit' TERM; echo start >>/log/log; sleep 9999 & wait"


@dataclass(frozen=True)
class Database:
    """A service with the volumes `data` and `log`, which starts on w1."""

    lab: Lab
    checksum: str

    def assert_runs_on(self, name: str) -> None:
        (task,) = self.lab["m1"].wait_running("db", 1)
        assert task.node == name
        assert in_volumes(self.lab[name], "cksum data/_data/table") == self.checksum

    def assert_move_was_undone(self) -> None:
        self.assert_runs_on("w1")
        target = self.lab["w2"]
        assert target.docker("volume ls -q") == ""
        staging = target.path(target.data_root) / "docker/.staging"
        wait_until("the partial copy is deleted", lambda: not any(staging.glob("*")), seconds=60)


def in_volumes(node: Node, script: str) -> str:
    return node.run(f"cd {node.data_root}/docker/volumes; {script}")


def wait_for_nodes(lab: Lab) -> None:
    for node in lab.nodes:
        path = f"/hivewire/nodes/{node.name}/_ping"
        wait_until(path, partial(lab["m1"].api.call, "GET", path))
    wait_until("nodes are ready", lambda: lab["m1"].docker("node ls").count("Ready") == 5)


def find_leader(lab: Lab) -> Node:
    wait_for_nodes(lab)
    rows = lab["m1"].docker("node ls --format '{{.Hostname}} {{.ManagerStatus}}'").splitlines()
    return next(lab[row.split()[0]] for row in rows if "Leader" in row)


@pytest.fixture(scope="module")
def database() -> Generator[Database]:
    with running_lab(managers=3) as lab:
        with lab.scheduling_only_on("w1"):
            lab["m1"].docker(
                "service create -d --name db --mount src=data,dst=/data,volume-label=a=b "
                f'--mount src=log,dst=/log alpine sh -c "{WRITER}"'
            )
            lab["m1"].wait_running("db", 1)
        fill = "head -c 200M /dev/urandom >data/_data/table; sync -f .; cksum data/_data/table"
        yield Database(lab, in_volumes(lab["w1"], fill))


@contextmanager
def while_copying(
    manager: Node, status: int | None, text: str = ""
) -> Generator[subprocess.Popen[str]]:
    """Run the block during a move to w2, then check the client's exit status and output."""
    command = [HIVEWIRE, "-H", f"unix://{manager.socket}", "volume", "move", "data", "w2"]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as client:
        assert client.stdout
        try:
            assert any(line.startswith("Copying") for line in client.stdout), client.communicate()
            yield client
            output = "".join(client.communicate(timeout=120))
        finally:
            client.kill()
    assert status in (None, client.returncode), output
    assert text in output


def move_back(database: Database) -> None:
    manager = database.lab["m1"]
    wait_for_nodes(database.lab)
    manager.hivewire("volume rm --node w1 data log")
    manager.hivewire("volume move data w1")
    manager.hivewire("volume rm --node w2 data log")
    assert "stale" not in manager.hivewire("volume ls")
    database.assert_runs_on("w1")


def test_move_is_refused_if_the_target_cannot_pull_the_image(database: Database) -> None:
    manager = database.lab["m1"]
    database.lab["w2"].docker("image prune --all --force")
    before = manager.tasks("db")
    with database.lab.registry_down():
        assert "failed to pull" in manager.hivewire("volume move data w2", status=1)
    assert manager.tasks("db") == before
    database.assert_move_was_undone()


def test_move_is_durable_and_keeps_the_source(database: Database) -> None:
    manager, source, target = (database.lab[name] for name in ("m1", "w1", "w2"))
    assert "Copying data 100%" in manager.hivewire("volume move data w2")
    target.power_off()
    target.power_on()
    wait_for_nodes(database.lab)
    database.assert_runs_on("w2")
    log = in_volumes(source, "cat log/_data/log")
    assert log.endswith("stop")
    assert in_volumes(target, "cat log/_data/log").startswith(log)
    assert target.docker("volume inspect -f {{.Labels.a}} data") == "b"
    assert manager.hivewire("volume ls").count("stale copy") == 2
    assert "volume rm --node w1 data log" in manager.hivewire("volume move data w1", status=1)
    move_back(database)


def test_volume_of_a_stopped_service_is_not_deleted(database: Database) -> None:
    manager, worker = database.lab["m1"], database.lab["w1"]
    manager.docker("service scale -d db=0")
    wait_until(
        "the volume is unused", lambda: "data" in worker.docker("volume ls -qf dangling=true")
    )
    assert "service db" in worker.docker("volume rm -f data", status=1)
    worker.api.call("POST", '/volumes/prune?filters={"all":["true"]}')
    manager.docker("service scale -d db=1")
    database.assert_runs_on("w1")


def test_move_is_refused_while_a_container_uses_the_volume(database: Database) -> None:
    database.lab["w1"].docker("run -d --name box -v log:/log alpine sleep 999")
    assert "container box" in database.lab["m1"].hivewire("volume move data w2", status=1)
    database.lab["w1"].docker("rm -f box")


def test_move_is_undone_when_the_client_is_killed(database: Database) -> None:
    with while_copying(database.lab["m1"], -9) as client:
        client.kill()
    database.assert_move_was_undone()


def test_move_is_undone_when_the_target_disk_fills(database: Database) -> None:
    target = database.lab["w2"]
    with while_copying(database.lab["m1"], 1, "space left"):
        in_volumes(target, "fallocate -l $(($(stat -fc '%a*%S' .) - 200000000)) ../filler")
    database.assert_move_was_undone()
    list_nodes = partial(database.lab["m1"].hivewire, "node ls")  # Docker omits the conditions
    wait_until("w2 reports the full disk", lambda: "DiskPressure" in list_nodes())
    in_volumes(target, "rm ../filler; sync -f .")
    wait_until("w2 has space again", lambda: "DiskPressure" not in list_nodes())


@pytest.mark.parametrize("victim", ["w1", "w2"])
def test_move_is_undone_after_a_power_cut(database: Database, victim: str) -> None:
    lab = database.lab
    wait_for_nodes(lab)
    with while_copying(lab["m2"], 1, "remains on node w1"):
        lab[victim].power_off()
    if victim != "w1":
        database.assert_runs_on("w1")
    lab[victim].power_on()
    database.assert_move_was_undone()
    assert_recovered(lab)


def test_move_is_undone_when_the_leader_that_runs_it_fails(database: Database) -> None:
    lab = database.lab
    leader = find_leader(lab)
    with while_copying(leader, 1):
        leader.power_off()
    leader.power_on()
    database.assert_move_was_undone()
    assert_recovered(lab)


def test_result_is_reported_correctly_after_a_leader_change(database: Database) -> None:
    """The move survives the election, unless the old leader relayed one of its connections."""
    lab = database.lab
    leader = find_leader(lab)
    with while_copying(lab["m3" if leader.name == "m2" else "m2"], None) as client:
        leader.power_off()
    leader.power_on()
    database.assert_runs_on("w1" if client.returncode else "w2")
    assert_recovered(lab)
