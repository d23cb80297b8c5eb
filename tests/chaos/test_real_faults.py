"""Real daemons under random faults, while clients of all managers read and write.

`docs/development/testing.md` lists the faults, the checks and the settings.
"""

import itertools
import json
import logging
import os
import random
import shutil
import statistics
import sys
import threading
import time
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from cluster.formats.local_cluster import Layout, LocalNode
from cluster.runtime.supervision.shim_lock import shim_pid
from deploy.demo.api import Api
from deploy.demo.traffic import Load
from tests.chaos import watch
from tests.chaos.allocations import Allocations
from tests.chaos.clocks import settable_clocks
from tests.chaos.disks import own_disks
from tests.chaos.faults import (
    ClockSet,
    DiskFull,
    Fault,
    Faults,
    Frozen,
    Killed,
    Partition,
    PowerLoss,
    choose,
    unaffected_nodes,
)
from tests.chaos.register import REQUEST_ERRORS, Register, check_history
from tests.e2e import lab
from tests.support.deadlines import DEADLINE_S
from tests.support.prerequisites import LOCAL_CLUSTER, program, requires

logger = logging.getLogger(__name__)

MINUTES = float(os.environ.get("HIVEWIRE_MINUTES", "0"))
SEED = int(os.environ.get("HIVEWIRE_SEED") or (random.getrandbits(32) if MINUTES else 1))
MANAGERS = int(os.environ.get("HIVEWIRE_MANAGERS", "3"))
WORKERS = int(os.environ.get("HIVEWIRE_WORKERS", "2"))
REPLICAS = 4
REPLICAS_MAX = watch.ANSWERS_KEPT // 2
WATCHED_PER_S = 30
"""Total probe rate of all `watch` tasks, limited so that they do not overload the host."""
FAULT_S = (1.0, 25.0)
HEALED_S_MAX = (60.0 if MINUTES else 2 * DEADLINE_S) * max(1.0, (MANAGERS + WORKERS) / 8)
"""Recovery timeout. It grows with the cluster size, because all nodes share one host.

The short run shares the host with other tests too, so its timeout only detects a hang.
"""
FAULT_FREE_S = 2.0 if MINUTES else 1.0
REQUEST_S = 0.5
"""A request that starts within this time before the next fault may be affected by it."""
READ_PAUSE_S, WRITE_PAUSE_S, ALLOCATE_PAUSE_S, REQUEST_PAUSE_S = 0.15, 0.4, 1.5, 0.1
"""Mean pauses of each client."""
PADDING_BYTES = 32 * 1024
"""Padding of writes while a disk is full, which makes the Raft log use its reserved space."""
FIRST_ROUNDS: list[tuple[list[Fault], float]] = [
    (
        [
            Partition(("m1",), ("m2", "m3"), is_symmetric=True),
            ClockSet("m2", 3000),
            Frozen("w1"),
            Killed("w2", tasks=False),
        ],
        3.0,
    ),
    ([DiskFull("m1"), PowerLoss()], 1.0),
]
"""Fixed rounds that cover every fault type, with durations in seconds. The first leader is m1."""

pytestmark = [
    pytest.mark.promise("linearizable"),
    requires(LOCAL_CLUSTER, program("nft"), program("cc")),
    pytest.mark.timeout(600 + 60 * MINUTES),
]


class DesiredState(NamedTuple):
    """The part of the cluster's desired state that the test changes."""

    replicas: int
    drained: str
    """Hostname of the drained node, or an empty string if there is none."""


@dataclass
class World:
    """The cluster under test and its expected desired state."""

    layout: Layout
    faults: Faults
    seen: Path
    """Directory in which the `watch` tasks write their observations."""
    expected: set[DesiredState]
    """The acknowledged desired state, plus any requested state whose outcome is unknown."""

    def api(self, node: LocalNode | str) -> Api:
        name = node if isinstance(node, str) else node.name
        return Api(self.layout.socket(self.layout.node(name)))

    @property
    def managers(self) -> list[LocalNode]:
        return [node for node in self.layout.nodes if node.is_manager]

    def tasks(self) -> dict[str, set[str]]:
        """Return the IDs of the tasks on each node that have a live shim, bypassing the daemon."""
        return {
            node.name: {path.name for path in self.layout.tasks(node).iterdir() if shim_pid(path)}
            for node in self.layout.nodes
        }


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Generator[World]:
    directory = lab.short_directory()
    logs = tmp_path_factory.mktemp("logs")
    seen = directory.with_name(directory.name + "-seen")
    seen.mkdir(mode=0o700)
    directory.mkdir(mode=0o700)
    planned = Layout(directory, MANAGERS, WORKERS)
    # Mark the directory as a previous cluster's, so that it need not be empty.
    planned.supervisor_log.touch()
    try:
        with (
            settable_clocks(planned, logs),
            own_disks(planned, logs) as disks,
            lab.local_cluster(directory, MANAGERS, WORKERS, is_host_writable=True) as layout,
        ):
            made = World(layout, Faults(layout, disks), seen, {DesiredState(REPLICAS, "")})
            api = made.api("m1")
            lab.create_web(api, replicas=REPLICAS, port=8080, user="0")
            pause_s = (MANAGERS + WORKERS) / WATCHED_PER_S
            command = [sys.executable, "-I", "-S", watch.__file__, str(seen), str(pause_s)]
            spec: dict[str, object] = {
                "Name": "watch",
                "TaskTemplate": {
                    "ContainerSpec": {"Image": "host", "Command": command, "User": "0"},
                    "Networks": [{"Target": "shop"}],
                },
                "Mode": {"Global": {}},
            }
            api.call("POST", "/services/create", spec)
            lab.wait_until("the cluster converges", lambda: not find_problem(made))
            yield made
            for node in layout.nodes:
                shutil.copy(layout.log(node), logs)
            logger.info("the daemons' logs are in %s", logs)
    finally:
        shutil.rmtree(seen, ignore_errors=True)


def desired_state(api: Api) -> DesiredState:
    """Return the desired state that the cluster reports."""
    service = json.loads(api.call("GET", "/services/web"))
    nodes = json.loads(api.call("GET", "/nodes"))
    drained = (n["Description"]["Hostname"] for n in nodes if n["Spec"]["Availability"] == "drain")
    return DesiredState(service["Spec"]["Mode"]["Replicated"]["Replicas"], " ".join(drained))


def find_problem(world: World) -> str:
    """Describe the first deviation from a converged cluster, or return an empty string."""
    if reported := next(filter(None, (_problem_reported_by(world, m) for m in world.managers)), ""):
        return reported
    replicas, drained = now = desired_state(world.api("m1"))
    if now not in world.expected:
        return f"desired state is {now}, expected one of {world.expected}"
    update = json.loads(world.api("m1").call("GET", "/services/web")).get("UpdateStatus", {})
    if update.get("State") == "updating":
        return f"the update is still in progress: {update}"
    web = {task.id for task in world.api("m1").running("web")}
    watchers = {task.id for task in world.api("m1").running("watch")}
    places = len(world.layout.nodes) - bool(drained)
    if len(web) != replicas or len(watchers) != places:
        return f"{len(web)} of {replicas} replicas, {len(watchers)} watchers"
    present = sorted(itertools.chain(*world.tasks().values()))
    if present != sorted(web | watchers):
        return f"tasks are {present}, expected {sorted(web | watchers)}"
    return next(filter(None, (_problem_on_node(world, n, web) for n in world.layout.nodes)), "")


def _problem_reported_by(world: World, manager: LocalNode) -> str:
    nodes = json.loads(world.api(manager).call("GET", "/nodes"))
    states = {n["Description"]["Hostname"]: n["Status"]["State"] for n in nodes}
    if states != dict.fromkeys((n.name for n in world.layout.nodes), "ready"):
        return f"{manager.name} has nodes {states}"
    standing = [n["ManagerStatus"] for n in nodes if "ManagerStatus" in n]
    leaders = sum(status.get("Leader", False) for status in standing)
    if leaders != 1 or any(status["Reachability"] != "reachable" for status in standing):
        return f"{manager.name} has managers {standing}"
    log = world.layout.log(manager).read_text().rpartition("control port open")[2]
    # The node's agent also logs the first words, when another manager rejects it for this reason.
    isolated = "lost contact with the leader, closing node sessions"
    if isolated in log.rpartition("contact with the leader restored")[2]:
        return f"{manager.name} accepts no sessions: it has lost contact with the leader"
    return ""


def _problem_on_node(world: World, node: LocalNode, web: set[str]) -> str:
    members = json.loads(world.api(node).call("GET", "/hivewire/gossip/members"))
    alive = {m["Name"] for m in members if m["State"] == "alive"}
    if alive != {n.name for n in world.layout.nodes}:
        return f"{node.name} considers only {sorted(alive)} alive"
    answered = {lab.responding_task(world.layout, node) for _ in range(2 * len(web))}
    if answered != web:
        return f"{sorted(answered)} respond at {node.name}, expected {sorted(web)}"
    for task in world.tasks()[node.name] - web:
        seen = json.loads((world.seen / task).read_text())
        behind = {name.rpartition(".")[2] for name in seen["answers"]}
        if len(seen["addresses"]) != len(web) or behind != web:
            return f"a task on {node.name} sees {seen}, expected {sorted(web)}"
    return ""


def request_change(world: World, rng: random.Random) -> str:
    """Request a random change, and return its description or an empty string if none was chosen.

    A cluster without a leader may reject the request. An acknowledged change must persist, whereas
    an unacknowledged one may or may not take effect.
    """
    (now,) = world.expected
    replicas, node = rng.randint(1, REPLICAS_MAX), rng.choice(world.layout.nodes).name
    number = rng.getrandbits(32)
    drain = DesiredState(now.replicas, "" if now.drained else node)
    changes = {"scale": DesiredState(replicas, now.drained), "update": now, "drain": drain}
    kind = rng.choice(("nothing",) * len(changes) + tuple(changes))
    if kind == "nothing":
        return ""
    expected = changes[kind]
    world.expected = {now, expected}
    for manager in rng.sample(world.managers, MANAGERS):
        api = world.api(manager)
        try:
            match kind:
                case "scale":
                    api.scale("web", expected.replicas)
                case "update":
                    force(api, number)
                case _:
                    availability = "drain" if expected.drained else "active"
                    name = expected.drained or now.drained
                    api.update("nodes", name, Availability=availability)
        except REQUEST_ERRORS:
            continue
        world.expected = {expected}
        return f"{kind}: {expected}"
    return f"{kind}: {expected}, refused"


def force(api: Api, number: int) -> None:
    """Replace all tasks of `web`, like `service update --force`."""
    template = json.loads(api.call("GET", "/services/web"))["Spec"]["TaskTemplate"]
    brisk = {"Parallelism": 2, "Monitor": 10**9}
    api.update(
        "services", "web", TaskTemplate={**template, "ForceUpdate": number}, UpdateConfig=brisk
    )


def test_clock_offset_affects_only_one_daemon(world: World) -> None:
    def days_ahead(node: str) -> int:
        reported = json.loads(world.api(node).call("GET", "/info"))["SystemTime"]
        return round((datetime.fromisoformat(reported) - datetime.now(UTC)).total_seconds() / 86400)

    with world.faults.begin([ClockSet("w1", 86400)]):
        assert (days_ahead("w1"), days_ahead("m1")) == (1, 0)
    assert days_ahead("w1") == 0


def test_cluster_converges_after_random_faults(world: World) -> None:
    logger.warning("HIVEWIRE_SEED=%d", SEED)
    load, register = Load(world.layout), Register(world.layout)
    managers = [node.name for node in world.managers]
    allocations = [Allocations(world.api(m), m, random.Random(f"{SEED} {m}")) for m in managers]
    steps: list[tuple[Callable[[], None], float]] = [
        *((partial(register.read, manager), READ_PAUSE_S) for manager in managers),
        *((partial(register.write, manager), WRITE_PAUSE_S) for manager in managers),
        *((client.step, ALLOCATE_PAUSE_S) for client in allocations),
    ]
    fault_free_periods: list[tuple[float, float]] = []
    healed_s: list[float] = []
    with ThreadPoolExecutor(len(steps) + 1) as pool:
        clients = [pool.submit(repeat, step, pause_s, load.stopping) for step, pause_s in steps]
        clients.append(pool.submit(load.run, REQUEST_PAUSE_S))
        try:
            for number, (faults, duration_s, change_rng) in enumerate(rounds(world)):
                logger.info("round %d, %.1f s: %s", number, duration_s, faults)
                is_full = any(isinstance(fault, DiskFull) for fault in faults)
                register.padding_bytes = PADDING_BYTES if is_full else 0
                healed_s.append(one_round(world, faults, duration_s, change_rng))
                fault_free_periods.append(fault_free_period(register, managers))
                assert not failures_without_fault(load, fault_free_periods)
                if any(client.done() for client in clients):
                    break
        finally:
            load.stopping.set()
    check_history(register)
    for ended in clients:
        ended.result()
    for client in allocations:
        client.check()
    changes = sum(client.acknowledged for client in allocations)
    assert changes
    assert not failures_without_fault(load, fault_free_periods)
    logger.info("%d creations and removals, none lost, no duplicate allocation", changes)
    logger.info(
        "%d of %d requests failed, none in fault-free periods", len(load.failures), load.count
    )
    logger.info(
        "healed in %.1f s (median), %.1f at most", statistics.median(healed_s), max(healed_s)
    )
    for node in world.layout.nodes:
        assert "Traceback" not in world.layout.log(node).read_text(), node.name


def repeat(step: Callable[[], None], pause_s: float, stopping: threading.Event) -> None:
    while not stopping.wait(random.uniform(0, 2 * pause_s)):
        step()


def rounds(world: World) -> Generator[tuple[list[Fault], float, random.Random | None]]:
    """Yield each round's faults, duration in seconds, and optional RNG for `request_change`."""
    for faults, duration_s in FIRST_ROUNDS:
        yield faults, duration_s, None
    managers = [node.name for node in world.managers]
    workers = [node.name for node in world.layout.nodes if not node.is_manager]
    rng, deadline = random.Random(SEED), time.monotonic() + 60 * MINUTES
    while time.monotonic() < deadline:
        yield choose(rng, managers, workers), rng.uniform(*FAULT_S), rng


def one_round(
    world: World, faults: list[Fault], duration_s: float, change_rng: random.Random | None
) -> float:
    """Inject and revert faults, check unaffected nodes, and return the seconds to recover."""
    before = world.tasks()
    with world.faults.begin(faults):
        begun = time.monotonic()
        change = request_change(world, change_rng) if change_rng else ""
        logger.info("requested change: %s", change or "nothing")
        time.sleep(max(0.0, begun + duration_s - time.monotonic()))
    ended = time.monotonic()
    while last := problem_or_error(world):
        assert time.monotonic() < ended + HEALED_S_MAX, last
        time.sleep(0.25)
    healed_s = time.monotonic() - ended
    logger.info("healed after %.1f s", healed_s)
    world.expected = {desired_state(world.api("m1"))}
    if not change:
        after = world.tasks()
        lost = {n: before[n] - after[n] for n in unaffected_nodes(world.layout, faults)}
        assert not any(lost.values()), lost
    return healed_s


def fault_free_period(register: Register, managers: list[str]) -> tuple[float, float]:
    """Wait without faults until every manager has accepted a write.

    Returns:
        The start and end of the fault-free period, in monotonic seconds.
    """
    since = time.monotonic()
    time.sleep(FAULT_FREE_S)  # gives the clients a minimum period without faults
    lab.wait_until(
        "every manager accepts writes",
        lambda: {c.manager for c in register.acknowledged() if c.ended_at > since} == set(managers),
    )
    return since, time.monotonic()


def problem_or_error(world: World) -> str:
    """Return the result of `find_problem`, or the error that prevented the check."""
    try:
        return find_problem(world)
    except (*REQUEST_ERRORS, ValueError) as error:
        return repr(error)


def failures_without_fault(load: Load, fault_free_periods: list[tuple[float, float]]) -> list[str]:
    """Return the failed requests that started during a fault-free period."""
    return [
        f"{begun - since:+.1f} s, {error}"
        for begun, error in load.failures
        for since, until in fault_free_periods
        if since <= begun < until - REQUEST_S
    ]
