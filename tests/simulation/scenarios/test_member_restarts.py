"""The API does not show that a node restarts its cluster components."""

import asyncio
import itertools
import time
from collections.abc import Generator
from contextlib import contextmanager

import aiohttp
import pytest

from cluster.api.backend.starting import START_WAIT_S
from cluster.api.http.errors import NOT_A_MANAGER
from cluster.formats.engine_api.json_object import decode
from cluster.model.thresholds import CHANGE_TIMEOUT_S
from tests.e2e.lab import managers
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.specs import CONTAINER
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster, SimulatedNode


def connect(machine: Machine) -> aiohttp.ClientSession:
    connector = aiohttp.UnixConnector(str(machine.config.api_socket))
    return aiohttp.ClientSession("http://node", connector=connector, raise_for_status=True)


@contextmanager
def assert_active(machine: Machine) -> Generator[None]:
    """Query a node with one running container throughout the block."""

    async def poll(path: str) -> None:
        async with connect(machine) as client:
            while True:
                response = await client.get(path)
                body = await response.read()
                if path == "/_ping":
                    assert response.headers["Swarm"].startswith("active/")
                else:
                    assert decode(body).text("Swarm.LocalNodeState") == "active"
                    assert decode(body).get("ContainersRunning") == 1
                await asyncio.sleep(0.01)

    clients = [machine.world.start(poll(path)) for path in ("/_ping", "/info")]
    yield
    for client in clients:
        client.cancel()


@simulated
def test_node_stays_active_while_its_role_changes(world: World) -> None:
    cluster = SimulatedCluster.form(world, 1, 1)
    m1, w1 = cluster.nodes
    cluster.create_web(2)
    with assert_active(world.machines["w1"]):
        m1.docker("node promote w1")
        world.wait_until("w1 is a manager", lambda: w1.get("/info").flag("Swarm.ControlAvailable"))
        assert managers(w1.api) == {"m1", "w1"}
        m1.docker("node demote w1")
        world.wait_until("w1 is a worker", lambda: not world.machines["w1"].is_manager)
        assert len(w1.containers()) == 1


@simulated
def test_first_response_of_a_restarted_daemon_is_complete(world: World) -> None:
    cluster = SimulatedCluster.form(world, 2, 1)
    cluster.create_web(3)
    for node in cluster.nodes:
        before = node.get("/info").at("Swarm").raw()
        node.kill_daemon()
        node.start_daemon()
        assert node.get("/info").at("Swarm").raw() == before
        assert len(node.containers()) == 1


@simulated
def test_manager_without_quorum_delays_requests_only_at_first(world: World) -> None:
    m1, m2 = SimulatedCluster.form(world, 2, 0).nodes
    m2.power_off()
    m1.kill_daemon()
    m1.start_daemon()
    for limit_s in (21, 1):
        deadline = world.loop.now + limit_s
        assert m1.get("/info").text("Swarm.LocalNodeState") == "pending"
        assert world.loop.now < deadline


@simulated
def test_streams_continue_when_a_manager_changes_its_address(world: World) -> None:
    cluster = SimulatedCluster.form(world, 3, 0)
    cluster.create_web(1)
    m2 = cluster["m2"]
    m2.api.call("POST", "/containers/create?name=box", CONTAINER)

    async def follow(method: str, path: str) -> None:
        async with connect(world.machines["m2"]) as client:
            response = await client.request(method, path)
            world.fail(f"{path} has ended: {await response.read()!r}")

    world.start(follow("GET", "/services/web/logs?follow=1&stdout=1"))
    world.start(follow("POST", "/containers/box/wait?condition=next-exit"))
    time.sleep(1)
    m2.change_address(world.new_address())
    m2.wait_until_registered(cluster["m1"])
    time.sleep(5)


@simulated
def test_replayed_raft_log_causes_no_events(world: World) -> None:
    m1, m2, _ = SimulatedCluster.form(world, 3, 0).nodes
    for number in range(3):
        m1.docker(f"config create c{number} -", stdin="x")
    m2.kill_daemon()
    m2.start_daemon()
    time.sleep(5)
    now = world.machines["m2"].now()
    assert b'"create"' not in m2.api.call("GET", f"/events?since=1&until={now:.0f}")


@simulated
def test_stopped_container_starts_with_the_daemon_but_not_with_a_new_role(world: World) -> None:
    m1, w1 = SimulatedCluster.form(world, 1, 1).nodes
    spec = {**CONTAINER, "HostConfig": {"RestartPolicy": {"Name": "always"}}}
    w1.api.call("POST", "/containers/create?name=box", spec)
    w1.api.call("POST", "/containers/box/start")
    w1.api.call("POST", "/containers/box/stop")
    m1.docker("node promote w1")
    time.sleep(15)
    assert managers(w1.api) == {"m1", "w1"}
    assert not w1.containers()
    w1.kill_daemon()
    w1.start_daemon()
    world.wait_until("the container runs", w1.containers)


@simulated
def test_stop_and_restart_of_a_container_outlast_a_change_of_role(world: World) -> None:
    m1, w1 = SimulatedCluster.form(world, 1, 1).nodes
    spec = {**CONTAINER, "Cmd": ["sh", "-c", "trap '' TERM; sleep infinity"]}
    for name in ("stopped", "restarted"):
        w1.api.call("POST", f"/containers/create?name={name}", spec)
        w1.api.call("POST", f"/containers/{name}/start")
    started_at = w1.get("/containers/restarted/json").text("State.StartedAt")

    async def post(path: str) -> None:
        async with connect(world.machines["w1"]) as client:
            await client.post(path)

    stop = world.start(post("/containers/stopped/stop?t=10"))
    restart = world.start(post("/containers/restarted/restart?t=10"))
    time.sleep(1)
    m1.docker("node promote w1")
    world.wait_until("both requests have succeeded", lambda: stop.done() and restart.done())
    assert w1.get("/containers/stopped/json").text("State.Status") == "exited"
    restarted = w1.get("/containers/restarted/json")
    assert restarted.text("State.Status") == "running"
    assert restarted.text("State.StartedAt") != started_at


@simulated
def test_shutdown_continues_when_the_role_changes(world: World) -> None:
    cluster = SimulatedCluster.form(world, 1, 1)
    worker = world.machines["w1"]
    cluster["m1"].hivewire("service create --name web --mode global -p 8080:80 nginx")

    async def shut_down() -> None:
        async with connect(worker) as client:
            await client.post("/hivewire/shutdown")

    request = world.start(shut_down())
    cluster["m1"].docker("node promote w1")
    world.wait_until("the node is ready for shutdown", request.done)
    assert worker.is_manager
    assert not worker.runtime.running()


@simulated
def test_finished_shutdown_lasts_until_it_is_canceled(world: World) -> None:
    cluster = SimulatedCluster.form(world, 1, 1)
    m1, w1 = cluster.nodes
    m1.hivewire("service create --name web --mode global nginx")
    spec = {**CONTAINER, "HostConfig": {"RestartPolicy": {"Name": "always"}}}
    w1.api.call("POST", "/containers/create?name=box", spec)
    w1.api.call("POST", "/containers/box/start")
    w1.hivewire("node shutdown")
    started: list[str] = []
    world.start_observers.append(lambda _machine, task: started.append(task.name))

    for restart_member in (
        lambda: w1.change_address(world.new_address()),
        lambda: m1.docker("node promote w1"),
    ):
        restart_member()
        time.sleep(15)
        assert not started
        assert "node-shut-down" in [it.kind for it in world.machines["m1"].problems()]

    w1.hivewire("node shutdown --cancel")
    m1.docker("node demote w1")
    time.sleep(15)
    assert len(w1.containers()) == 2


@simulated
def test_shutdown_ends_with_the_membership(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, 1, 0).nodes
    m1.hivewire("node shutdown")
    m1.docker("swarm leave --force")
    m1.docker("swarm init")
    m1.docker("service create -d --name web nginx")
    m1.wait_running("web", 1)


@pytest.mark.promise("manager-keys")
@simulated
def test_ca_rotation_fails_no_open_request(world: World) -> None:
    """The links are slow, so each manager has an open request when it drops the old root."""
    machines = world.form_cluster(3, 0)

    async def keep_writing(manager: Machine) -> None:
        async with connect(manager) as client:
            for number in itertools.count():
                config = {"Name": f"{manager}-{number}", "Data": "eA=="}
                await client.post("/configs/create", json=config)

    def has_dropped_root(machine: Machine) -> bool:
        return "previous root CA is no longer trusted" in SimulatedNode(machine).read_log()

    with (
        world.impairment(machines[0], loss=0, delay_s=0.1),
        world.impairment(machines[1], loss=0, delay_s=0.1),
    ):
        for machine in machines:
            world.start(keep_writing(machine))
        SimulatedNode(machines[0]).hivewire("swarm ca --rotate --detach")
        world.wait_until("the old root is dropped", lambda: all(map(has_dropped_root, machines)))
        time.sleep(8)


@simulated
def test_manager_blames_no_node_before_its_gossip_has_started(world: World) -> None:
    """`/metrics` and an open dashboard do not wait for a starting node."""
    _, m2, _ = SimulatedCluster.form(world, 3, 0).nodes
    m2.hivewire("service create --name web --mode global nginx")
    time.sleep(CHANGE_TIMEOUT_S)
    manager = world.machines["m2"]
    m2.kill_daemon()
    manager.start_daemon()
    for _ in range(300):
        time.sleep(0.005)
        assert [it.text for it in manager.problems() if it.subject != "node m2"] == []


@simulated
def test_manager_that_is_being_demoted_does_not_report_a_lost_quorum(world: World) -> None:
    """Its open reads get no response from the leader once it has been removed from Raft."""
    m1, m2 = world.form_cluster(2, 0)
    api = SimulatedNode(m1).api

    async def demote_and_read(pause_s: float) -> None:
        async with connect(m1) as leader, connect(m2) as demoted:
            node = decode(await (await leader.get("/nodes/m2")).read())
            spec = node.fields("Spec") | {"Role": "worker"}
            await leader.post(f"/nodes/m2/update?version={node.get('Version.Index')}", json=spec)
            await asyncio.sleep(pause_s)
            response = await demoted.get("/nodes", raise_for_status=False)
            assert response.ok or NOT_A_MANAGER in await response.text(), await response.text()

    for delay_s, pause_s in itertools.product((0.0, 0.1), (0.0, 0.001, 0.002, 0.005, 0.05, 0.3)):
        with world.impairment(m2, loss=0, delay_s=delay_s):
            world.run(demote_and_read(pause_s))
        world.wait_until("m2 is a worker", lambda: not m2.is_manager)
        api.update("nodes", "m2", Role="manager")
        world.wait_until("m2 is a manager", lambda: managers(api) == {"m1", "m2"})
        time.sleep(START_WAIT_S)
