"""PostgreSQL keeps every acknowledged row when a second server is sent to its volume."""

import json
from collections.abc import Callable, Generator

import pytest

from tests.e2e.lab import wait_until
from tests.support.prerequisites import program, requires
from tests.system.applications.database import (
    SERVICE,
    STACK_FILE,
    VOLUME,
    Database,
    running_database,
)
from tests.system.applications.images import POSTGRES
from tests.system.applications.lab import running_lab

pytestmark = [
    pytest.mark.promise("single-writer"),
    requires(program("psql")),
    pytest.mark.parametrize("client", ["docker", "hivewire"]),
]

DATA = "/var/lib/postgresql/data"
LINE = "hivewire.shared-volumes=true"


@pytest.fixture(scope="module")
def database() -> Generator[Database]:
    """Return a database whose node is the only one that takes tasks."""
    with (
        running_lab(POSTGRES, managers=1, workers=1) as lab,
        running_database(lab) as running,
        lab.scheduling_only_on("w1"),
    ):
        yield running


def command_of(database: Database, client: str) -> Callable[..., str]:
    host = database.lab["m1"]
    return host.docker if client == "docker" else host.hivewire


def wait_for_error(database: Database, service: str, writer: str) -> None:
    def is_waiting() -> bool:
        tasks = database.lab["m1"].hivewire(f"service ps --no-trunc {service}")
        return f"{writer} writes to {VOLUME} on node w1" in tasks and LINE in tasks

    wait_until(f"{service} waits for {writer}", is_waiting)


def restart_and_check(database: Database) -> None:
    """Check the rows after a restart, because a server's cache hides damaged files."""
    database.assert_invariants()
    database.lab["m1"].hivewire(f"service update --force {SERVICE}")
    database.assert_invariants()


def test_second_replica_waits(database: Database, client: str) -> None:
    command = command_of(database, client)
    command(f"service scale --detach {SERVICE}=2")
    wait_for_error(database, SERVICE, f"{SERVICE}.1")
    database.assert_invariants()
    command(f"service scale --detach {SERVICE}=1")
    restart_and_check(database)


def test_other_service_waits_and_container_is_refused(database: Database, client: str) -> None:
    command = command_of(database, client)
    command(f"service create --detach --name rival --mount src={VOLUME},dst={DATA} postgres")
    wait_for_error(database, "rival", f"{SERVICE}.1")
    run = f"run --rm --volume {VOLUME}:{DATA} postgres"
    assert LINE in database.lab["w1"].docker(run, status=125)
    assert not database.lab["w1"].docker("ps --all --quiet --filter status=created")
    restart_and_check(database)
    command("service rm rival")


def test_renamed_service_has_the_rows_and_its_predecessor_waits(
    database: Database, client: str
) -> None:
    command = command_of(database, client)
    stack = json.loads(STACK_FILE)
    stack["volumes"]["data"] = {"name": VOLUME}
    command(f"service rm {SERVICE}")
    command("stack deploy --detach -c - store", stdin=json.dumps(stack))
    database.assert_invariants()

    del stack["services"]["db"]["ports"]
    command("stack deploy --detach -c - shop", stdin=json.dumps(stack))
    wait_for_error(database, SERVICE, "store_db.1")
    database.assert_invariants()

    command("service rm store_db")
    command("stack deploy --detach -c - shop", stdin=STACK_FILE)
    database.lab["m1"].wait_running(SERVICE, 1)
    database.assert_invariants()
