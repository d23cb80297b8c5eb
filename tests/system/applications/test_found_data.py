"""PostgreSQL keeps every acknowledged row, although its service has no named volume."""

import json
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.lab import wait_until
from tests.support import previous_release
from tests.system.applications.database import SERVICE, STACK_FILE, Database, observed_database
from tests.system.applications.images import POSTGRES
from tests.system.applications.lab import Lab, Node, running_lab

pytestmark = pytest.mark.promise("bound-replica")
DIRECTORY = "/var/opt/pg"
STORAGE = {"image-volume": [], "host-directory": [f"{DIRECTORY}:/var/lib/postgresql/data"]}


@contextmanager
def running_database(lab: Lab, client: str, storage: str) -> Generator[Database]:
    """Deploy the database on w1, with one replica and `start-first`."""
    stack = json.loads(STACK_FILE)
    stack["services"]["db"]["volumes"] = STORAGE[storage]
    stack["services"]["db"]["deploy"]["replicas"] = 1
    for node in lab.nodes:
        # Without this mount, all nodes and all runs would share a directory of the test's host.
        own = node.data_root.with_name("opt")
        node.run(f"mkdir -p {own}/pg; mount --bind {own} /var/opt")

    def deploy() -> None:
        getattr(lab["m1"], client)("stack deploy -c - shop", stdin=json.dumps(stack))

    with observed_database(lab, deploy) as database:
        wait_until("a writer commits", lambda: database.committed)
        yield database


def survive_crash_drain_and_update(database: Database) -> None:
    m1 = database.lab["m1"]
    m1.docker("swarm update --task-history-limit 0")
    m1.docker("node update --availability drain w1")
    for command in (f"kill {SERVICE}.1", f"service update --detach --force {SERVICE}"):
        (before,) = m1.wait_running(SERVICE, 1)
        m1.docker(command)
        wait_until("db is replaced", lambda old=before: m1.wait_running(SERVICE, 1)[0].id != old.id)
        database.lab["w1"].docker("volume prune --force")
        database.assert_invariants()


@pytest.mark.parametrize("storage", STORAGE)
@pytest.mark.parametrize("client", ["docker", "hivewire"])
def test_rows_survive_a_crash_a_drain_and_an_update(client: str, storage: str) -> None:
    with (
        running_lab(POSTGRES, workers=1) as lab,
        running_database(lab, client, storage) as database,
    ):
        survive_crash_drain_and_update(database)


@pytest.mark.parametrize("storage", STORAGE)
def test_upgrade_adopts_the_data_of_a_running_task(tmp_path: Path, storage: str) -> None:
    previous = previous_release.unpack(tmp_path / "previous")

    def install_previous(node: Node) -> None:
        node.environment = {"PYTHONPATH": str(previous)}

    with (
        running_lab(POSTGRES, workers=1, prepare=install_previous) as lab,
        running_database(lab, "docker", storage) as database,
    ):
        m1 = lab["m1"]
        (before,) = m1.wait_running(SERVICE, 1)
        assert not m1.get("/hivewire/volume-bindings").items()
        for node in reversed(lab.nodes):
            node.stop_daemon()
            node.environment = {}
            node.start_daemon()
        wait_until("the data is bound", lambda: m1.get("/hivewire/volume-bindings").items())
        assert [it.id for it in m1.tasks(SERVICE)] == [before.id]
        survive_crash_drain_and_update(database)
