"""Concurrent requests have the results of some order, on any managers, and none starves."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from http import HTTPStatus
from itertools import combinations_with_replacement

import pytest

from cluster.state import changes as c
from cluster.state.snapshot import Snapshot
from cluster.store.committer import Decision
from tests.simulation.scenarios import conflicting_requests
from tests.simulation.scenarios.conflicting_requests import Group
from tests.simulation.simulator.api_requests import ApiRequest, connect, send
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.specs import service_spec
from tests.simulation.simulator.world import World

pytestmark = pytest.mark.promise("linearizable")
SETTLE_S = 0.1
"""Enough for the leader to allocate what a request has created."""
CREATIONS = 300

type Sending = tuple[Machine, ApiRequest]


def send_at_once(world: World, sendings: Sequence[Sending]) -> list[int]:
    """Send each request to its manager, and return the statuses."""
    statuses: list[int] = []

    async def send_all() -> None:
        async with AsyncExitStack() as stack:
            managers = dict.fromkeys(manager for manager, _ in sendings)
            clients = {it: await stack.enter_async_context(connect(it)) for it in managers}
            calls = (send(clients[manager], request) for manager, request in sendings)
            statuses.extend(await asyncio.gather(*calls))

    world.run(send_all())
    return statuses


def snapshot_of(manager: Machine) -> Snapshot:
    assert manager.node is not None
    return manager.node.snapshot()


def summary(snapshot: Snapshot) -> list[str]:
    """Describe the state without its IDs, versions and times."""
    assert snapshot.cluster is not None
    lines = [f"cluster {snapshot.cluster.spec.tls_constraints}"]
    lines += (f"user {it.name}" for it in snapshot.cluster.users)
    lines += (f"node {it.description.hostname} {it.spec}" for it in snapshot.nodes.values())
    lines += (f"network {it.spec.name} {it.subnet}" for it in snapshot.networks.values())
    lines += (f"file {it.name} {it.labels} {hash(it.data)}" for it in snapshot.files.values())
    for service in snapshot.services.values():
        spec = service.spec
        secrets = [snapshot.files[it.id].name for it in spec.task.secrets]
        lines.append(f"service {spec.name} {spec.labels} {spec.ports} {secrets}")
    return sorted(lines)


def restore(world: World, leader: Machine, saved: Snapshot) -> None:
    """Give the cluster the specs of an earlier snapshot."""

    def decide(state: Snapshot) -> Decision[None]:
        assert saved.cluster is not None
        changes: list[c.Change] = [
            *map(c.DeleteService, state.services),
            *map(c.DeleteFile, state.files),
            *map(c.DeleteNetwork, state.networks),
            c.PutCluster(saved.cluster),
            *map(c.PutNode, saved.nodes.values()),
            *map(c.PutNetwork, saved.networks.values()),
            *map(c.PutFile, saved.files.values()),
            *map(c.PutService, saved.services.values()),
        ]
        return changes, None

    assert leader.node is not None
    world.run(leader.node.transact(decide))
    time.sleep(SETTLE_S)


def check_pairs(world: World, group: Group) -> None:
    """Compare each pair of requests, sent at once, with its two orders."""
    leader, first, second = world.form_cluster(managers=3, workers=0)
    assert leader.is_leader
    for row in group.setup:
        assert send_at_once(world, [(leader, row(leader))])[0] < HTTPStatus.BAD_REQUEST
    time.sleep(SETTLE_S)
    saved = snapshot_of(leader)

    def outcome(names: Sequence[str], managers: Sequence[Machine], *steps: list[int]) -> object:
        """Return the statuses and the state. Each step has the indexes of requests to send."""
        restore(world, leader, saved)
        requests = [group.rows[name](leader) for name in names]
        statuses: dict[int, int] = {}
        for step in steps:
            sent = send_at_once(world, [(managers[it], requests[it]) for it in step])
            statuses.update(zip(step, sent, strict=True))
            time.sleep(SETTLE_S)
        return statuses, summary(snapshot_of(leader))

    anomalies: list[str] = []
    for pair in combinations_with_replacement(group.rows, 2):
        apart = (first, second)
        in_turn = [outcome(pair, apart, [0], [1]), outcome(pair, apart, [1], [0])]
        for managers in (apart, (first, first)):
            at_once = outcome(pair, managers, [0, 1])
            if at_once not in in_turn:
                anomalies.append(f"{pair} on {managers}: {at_once}")
    assert not anomalies, "\n".join(anomalies)


@simulated
def test_requests_for_ports_and_hostnames_take_effect_in_some_order(world: World) -> None:
    check_pairs(world, conflicting_requests.ports())


@simulated
def test_requests_for_networks_take_effect_in_some_order(world: World) -> None:
    check_pairs(world, conflicting_requests.networks())


@simulated
def test_requests_for_secrets_take_effect_in_some_order(world: World) -> None:
    check_pairs(world, conflicting_requests.secrets())


@simulated
def test_requests_for_nodes_and_settings_take_effect_in_some_order(world: World) -> None:
    check_pairs(world, conflicting_requests.cluster_settings())


@simulated
def test_concurrent_containers_get_different_names(world: World) -> None:
    body = {"Image": "host", "Cmd": ["sleep", "infinity"]}
    request = ApiRequest("POST", "/containers/create?name=box", body)
    for node in world.form_cluster(managers=1, workers=1):
        statuses = send_at_once(world, [(node, request)] * 2)
        assert sorted(statuses) == [HTTPStatus.CREATED, HTTPStatus.CONFLICT]


@simulated
def test_concurrent_creations_on_all_managers_succeed(world: World) -> None:
    managers = world.form_cluster(managers=3, workers=0)
    specs = (service_spec(f"web{it}", 0, port=10000 + it) for it in range(CREATIONS))
    sendings = [
        (managers[number % len(managers)], ApiRequest("POST", "/services/create", spec))
        for number, spec in enumerate(specs)
    ]
    index = snapshot_of(managers[0]).index
    assert set(send_at_once(world, sendings)) == {HTTPStatus.CREATED}
    time.sleep(SETTLE_S)
    assert len(snapshot_of(managers[0]).services) == CREATIONS
    assert snapshot_of(managers[0]).index - index < CREATIONS / 4, "requests must share commits"


@simulated
def test_distant_manager_commits_while_the_leader_keeps_writing(world: World) -> None:
    leader, _, distant = world.form_cluster(managers=3, workers=0)
    assert leader.is_leader

    async def keep_writing() -> None:
        async with connect(leader) as client:
            while True:
                await send(
                    client, ApiRequest("POST", "/configs/create", {"Name": "a", "Data": "eA=="})
                )
                await send(client, ApiRequest("DELETE", "/configs/a"))

    with world.impairment(distant, loss=0.0, delay_s=0.04):
        writer = world.start(keep_writing())
        started = world.loop.now
        distant.client.post("/services/create", body=service_spec("web", 0))
        assert world.loop.now - started < 2.0
        assert not writer.done()
        writer.cancel()
