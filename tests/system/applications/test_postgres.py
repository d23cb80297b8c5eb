"""PostgreSQL loses no committed row and never runs twice, through maintenance and outages.

A round overlaps one operation with one outage. The fixed rounds always run. `HIVEWIRE_MINUTES`
adds random ones, and `HIVEWIRE_SEED` repeats their choice.
"""

import logging
import os
import random
import signal
import time
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial

import pytest

from cluster.model.cluster import REPLACEMENT_DELAY_S
from tests.e2e.lab import wait_until
from tests.support.prerequisites import program, requires
from tests.support.recovery import assert_recovered
from tests.system.applications.database import (
    SERVICE,
    STACK_FILE,
    VOLUME,
    Database,
    running_database,
)
from tests.system.applications.images import POSTGRES
from tests.system.applications.lab import Lab, Node, running_lab

MINUTES = float(os.environ.get("HIVEWIRE_MINUTES", "0"))
SEED = int(os.environ.get("HIVEWIRE_SEED") or random.getrandbits(32))
LONG_OUTAGE_S = REPLACEMENT_DELAY_S + 10
"""Long enough for the replacement of a task that is not at-most-one."""

logger = logging.getLogger(__name__)
pytestmark = [pytest.mark.smoke, requires(program("psql")), pytest.mark.timeout(900 + 60 * MINUTES)]

Operation = Callable[[Node, Node, Node], None]
"""Takes the manager to use, the node that holds the volume, and another node."""
type Outage = Callable[[Lab, Node], AbstractContextManager[None]]


def update(manager: Node, _home: Node, _other: Node) -> None:
    manager.docker(f"service update --detach --force {SERVICE}")


def redeploy(manager: Node, _home: Node, _other: Node) -> None:
    manager.docker(f"service rm {SERVICE}")
    manager.docker("stack deploy -c - shop", stdin=STACK_FILE)


def drain(manager: Node, home: Node, other: Node) -> None:
    manager.docker(f"node update --availability drain {home.name}")
    update(manager, home, other)


def crash(_manager: Node, home: Node, _other: Node) -> None:
    home.docker(f"kill {home.docker(f'ps --quiet --filter name={SERVICE}')}")


def move(manager: Node, _home: Node, other: Node) -> None:
    if other.name in nodes_with_volume(manager, "stale copy"):
        manager.hivewire(f"volume rm --node {other.name} {VOLUME}")
    manager.hivewire(f"volume move {VOLUME} {other.name}")


@contextmanager
def no_outage(_lab: Lab, _victim: Node) -> Generator[None]:
    yield


@contextmanager
def daemon_restart(_lab: Lab, victim: Node) -> Generator[None]:
    victim.stop_daemon()
    yield
    victim.start_daemon()


@contextmanager
def daemon_crash(_lab: Lab, victim: Node) -> Generator[None]:
    victim.stop_daemon(signal.SIGKILL)
    yield
    victim.start_daemon()


@contextmanager
def partition(_lab: Lab, victim: Node) -> Generator[None]:
    victim.disconnect()
    yield
    victim.reconnect()


@contextmanager
def power_cut(_lab: Lab, victim: Node) -> Generator[None]:
    victim.power_off()
    yield
    victim.power_on()


@contextmanager
def reboot(_lab: Lab, victim: Node) -> Generator[None]:
    victim.shut_down()
    yield
    victim.power_on()


@contextmanager
def blackout(lab: Lab, victim: Node) -> Generator[None]:
    """Cut the power of all nodes. The victim boots last."""
    for node in lab.nodes:
        node.power_off()
    for node in lab.nodes:
        if node is not victim:
            node.power_on()
    yield
    victim.power_on()


OPERATIONS: tuple[Operation, ...] = (update, redeploy, drain, crash, move, move)
OUTAGES: tuple[Outage, ...] = (
    no_outage, daemon_restart, daemon_crash, partition, partition, power_cut, reboot, blackout,
)  # fmt: skip


@dataclass(frozen=True)
class Round:
    """An operation and an outage.

    Attributes:
        outage_s: Duration of the outage.
        offset_s: Time from the start of the operation to the start of the outage. If it is
            negative, the outage starts first.
        victim: Name of the node that suffers the outage; empty for the node that has the volume.
    """

    operation: Operation
    outage: Outage = no_outage
    outage_s: float = 0.0
    offset_s: float = 0.0
    victim: str = ""


FIXED_ROUNDS = (
    Round(update),
    Round(drain, daemon_restart, outage_s=2, offset_s=-1),
    Round(redeploy, partition, outage_s=LONG_OUTAGE_S, offset_s=-1),
    Round(move),
    Round(update, reboot, outage_s=2),
    Round(update, power_cut, outage_s=2, offset_s=-1),
)


def random_round(lab: Lab, rng: random.Random) -> Round:
    outage = rng.choice(OUTAGES)
    outage_s = rng.choice((rng.uniform(1, 15), rng.uniform(1, 15), LONG_OUTAGE_S))
    return Round(
        rng.choice(OPERATIONS),
        outage,
        outage_s=0 if outage is no_outage else outage_s,
        offset_s=rng.uniform(-2, 6),
        victim=rng.choice(("", rng.choice(lab.nodes).name)),
    )


def nodes_with_volume(manager: Node, status: str) -> list[str]:
    rows = manager.hivewire("volume ls").splitlines()
    return [row.split()[2] for row in rows if VOLUME in row and status in row]


def play(lab: Lab, round_: Round, rng: random.Random) -> None:
    """Run a round. Its operation may fail only if there is an outage."""
    home = lab[lab["m1"].wait_running(SERVICE, 1)[0].node]
    victim = lab[round_.victim or home.name]
    manager = rng.choice([it for it in lab.nodes if it.name[0] == "m" and it is not victim])
    other = rng.choice([it for it in lab.nodes if it is not home])
    logger.info(
        "operation=%s home=%s other=%s outage=%s victim=%s outage_s=%.0f offset_s=%.1f",
        *(round_.operation.__name__, home.name, other.name, round_.outage.__name__),
        *(victim.name, round_.outage_s, round_.offset_s),
    )

    def operate() -> None:
        time.sleep(max(0, -round_.offset_s))
        round_.operation(manager, home, other)

    with ThreadPoolExecutor(1) as executor:
        operation = executor.submit(operate)
        time.sleep(max(0, round_.offset_s))
        with round_.outage(lab, victim):
            time.sleep(round_.outage_s)
    try:
        operation.result()
    except AssertionError as error:
        if round_.outage is no_outage:
            raise
        logger.info("operation failed: %s", error)


def is_recovered(lab: Lab) -> bool:
    """Undo the lasting effects of operations, and return whether all nodes respond."""
    manager = lab["m1"]
    with suppress(AssertionError):
        for node in lab.nodes:
            manager.api.call("GET", f"/hivewire/nodes/{node.name}/_ping")
        rows = manager.docker("node ls --format '{{.Hostname}} {{.Status}} {{.Availability}}'")
        for name in (row.split()[0] for row in rows.splitlines() if "Drain" in row):
            manager.docker(f"node update --availability active {name}")
        if not manager.docker("service ls --quiet"):
            manager.docker("stack deploy -c - shop", stdin=STACK_FILE)
        return rows.count("Ready Active") == len(lab.nodes)
    return False


def play_and_check(database: Database, round_: Round, rng: random.Random) -> None:
    lab = database.lab
    play(lab, round_, rng)
    ended_at = time.monotonic()
    wait_until("all nodes are back", partial(is_recovered, lab))
    wait_until("the update ends", partial(is_settled, lab["m1"]))
    database.assert_invariants()
    logger.info(
        "recovered_s=%.0f rows=%d servers=%d",
        *(time.monotonic() - ended_at, len(database.committed), len(database.servers)),
    )
    assert_recovered(lab)


def is_settled(manager: Node) -> bool:
    """Return whether one task runs, and no other task is about to replace it."""
    if '"updating"' in manager.docker(f"service inspect {SERVICE}"):
        return False
    expected = [it for it in manager.tasks(SERVICE) if it.desired_state in ("ready", "running")]
    return [it.state for it in expected] == ["running"]


@pytest.fixture
def database() -> Generator[Database]:
    with (
        running_lab(POSTGRES, managers=3, workers=2 if MINUTES else 1) as lab,
        running_database(lab) as running,
    ):
        yield running


@pytest.mark.promise("single-writer")
def test_postgres_keeps_its_rows_and_never_runs_twice(database: Database) -> None:
    logger.warning("HIVEWIRE_SEED=%d", SEED)
    rng = random.Random(SEED)
    for round_ in FIXED_ROUNDS:
        play_and_check(database, round_, rng)
    assert len(database.servers) > len(FIXED_ROUNDS)
    deadline = time.monotonic() + 60 * MINUTES
    while time.monotonic() < deadline:
        play_and_check(database, random_round(database.lab, rng), rng)


def test_observer_notices_two_servers_without_the_protection(database: Database) -> None:
    options = "--label-add hivewire.at-most-one=false --force"
    database.lab["m1"].docker(f"service update --detach {options} {SERVICE}")
    wait_until("two servers run", lambda: database.overlaps)
