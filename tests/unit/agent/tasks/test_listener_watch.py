"""A replica that stops listening loses its traffic, but keeps running."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from unittest import mock

import pytest

from cluster.agent.endpoints.open_ports import Port
from cluster.agent.task_manager import TaskManager
from cluster.agent.tasks.listener_watch import watched_sockets
from cluster.endpoint_records.records import (
    INGRESS_SCOPE,
    Phase,
    RecordPort,
    encode,
)
from cluster.model.assignment import Assignment
from cluster.model.container import ContainerOptions
from cluster.model.faults import Fault, FaultKind
from cluster.model.service import EndpointMode
from cluster.model.task import Task, TaskState
from dataplane.driver import Listener
from dataplane.plan import Protocol
from tests.unit.agent.bench import Bench, phase_of
from tests.unit.agent.objects import (
    NET,
    ONE,
    B,
    allocation,
    assignment,
    desire,
    info,
    published,
    record,
    replicas,
    service,
    signed,
    task,
)
from tests.unit.agent.several_nodes import backends
from tests.unit.virtual_time import virtual

HTTP, HTTPS, ADMIN = ("tcp", 80), ("tcp", 443), ("tcp", 9000)
NONE = frozenset[Port]()


def publishing(*targets: int, replica: Task = ONE) -> Assignment:
    ports = (replace(published(8000 + it), target_port=it) for it in targets)
    return assignment(replica, services=(service(EndpointMode.VIP, *ports),))


@asynccontextmanager
async def running(bench: Bench, told: Assignment) -> AsyncGenerator[TaskManager]:
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(told)
        await asyncio.sleep(7)
        yield task_manager


@pytest.mark.promise("readiness")
@virtual
async def test_replica_is_passed_over_while_its_listener_is_closed(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    bench.driver.listening = {HTTP}
    bench.ether.say(B, NET, task(2).id, signed(B, record(2)))
    async with running(bench, publishing(80)) as task_manager:
        pid, names = bench.status(ONE.id).pid, bench.driver.plan.networks[0].names
        bench.driver.listening = NONE
        await asyncio.sleep(6.1)
        assert backends(bench) == {"10.0.1.12"}
        assert bench.driver.plan.networks[0].names == names
        assert bench.driver.plan.ports[0].backends, "the port has no other replica"
        assert list(task_manager.network.faults()) == [Fault(FaultKind.NOT_LISTENING, ONE.id)]
        await asyncio.sleep(600)
        assert bench.status(ONE.id).message == "not listening on 80/tcp"
        bench.driver.listening = {HTTP}
        await asyncio.sleep(3.1)
        assert backends(bench) == {"10.0.1.11", "10.0.1.12"}
        assert (bench.status(ONE.id).message, bench.status(ONE.id).pid) == ("started", pid)
        assert not list(task_manager.network.faults())


@pytest.mark.parametrize(
    ("targets", "before", "after", "closed"),
    [
        ((80,), {HTTP, ADMIN}, {HTTP}, ""),
        ((80,), {HTTP, ADMIN}, {ADMIN}, "80/tcp"),
        ((80,), {ADMIN}, {ADMIN}, "80/tcp"),
        ((80, 443), {HTTP}, {HTTP}, ""),
        ((80, 443), {HTTP, HTTPS}, {HTTP}, "443/tcp"),
        ((), NONE, NONE, ""),
        ((), {HTTP, ADMIN}, {ADMIN}, ""),
        ((), {HTTP}, NONE, "any port"),
        ((), {("udp", 53)}, NONE, "any port"),
        ((), {("udp", 40000)}, NONE, ""),
    ],
)
@virtual
async def test_only_declared_ports_or_else_any_port_are_watched(
    tmp_path: Path, targets: tuple[int, ...], before: set[Port], after: set[Port], closed: str
) -> None:
    bench = Bench(tmp_path)
    bench.driver.listening = before
    async with running(bench, publishing(*targets)):
        bench.driver.listening = after
        await asyncio.sleep(33)
        assert bench.status(ONE.id).message.partition("not listening on ")[2] == closed
        has_port = any(("tcp", it) in after for it in targets)
        keeps_vip = has_port or not closed
        assert phase_of(bench) is (Phase.SERVING if keeps_vip else Phase.NOT_LISTENING)


def nodes_by_port(bench: Bench) -> list[list[int]]:
    return [[it.node_index for it in port.backends] for port in bench.driver.plan.ports]


@pytest.mark.promise("readiness")
@pytest.mark.parametrize("before", [{HTTP, ADMIN}, {HTTP}], ids=["closed", "never opened"])
@virtual
async def test_replica_is_passed_over_only_for_its_closed_port(
    tmp_path: Path, before: set[Port]
) -> None:
    bench, told = Bench(tmp_path, B), publishing(80, 9000)
    bench.driver.listening = before
    ports = tuple(RecordPort(Protocol.TCP, 8000 + it, it) for it in (80, 9000))
    gateway = ip_address("100.64.2.12")
    ingress = replace(record(2), address=None, vip=None, gateway_address=gateway, ports=ports)
    bench.ether.say(B, NET, task(2).id, signed(B, record(2)))
    bench.ether.say(B, INGRESS_SCOPE, task(2).id, signed(B, ingress))
    async with running(bench, told):
        bench.driver.listening = {HTTP}
        await asyncio.sleep(6.1)
        assert nodes_by_port(bench) == [[1, 2], [2]]
        assert backends(bench) == {"10.0.1.11", "10.0.1.12"}
    async with running(bench, told):
        assert nodes_by_port(bench) == [[1, 2], [2]]
        bench.driver.listening = {HTTP, ADMIN}
        await asyncio.sleep(3.1)
        assert nodes_by_port(bench) == [[1, 2], [1, 2]]

        proof = allocation(B, INGRESS_SCOPE, ingress)
        for bitmap, expected in (
            (b"\x02", [[1], [1, 2]]),
            (b"", [[1], [1]]),  # as from release 0.4.0
            (b"\xff" * 6, [[1, 2], [1, 2]]),
        ):
            value = encode(Phase.NOT_LISTENING, proof.body, proof.token, open_ports=bitmap)
            bench.ether.say(B, INGRESS_SCOPE, task(2).id, value)
            await asyncio.sleep(1)
            assert nodes_by_port(bench) == expected


@virtual
async def test_replica_without_ports_is_a_fault_only_while_another_listens(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    bench.driver.listening = {ADMIN}
    bench.ether.say(B, NET, task(2).id, signed(B, record(2)))
    async with running(bench, publishing()) as task_manager:
        bench.driver.listening = NONE
        await asyncio.sleep(10)
        assert not list(task_manager.network.faults())
        proof = allocation(B, NET, record(2))
        value = encode(Phase.SERVING, proof.body, proof.token, open_ports=b"\x01")
        bench.ether.say(B, NET, task(2).id, value)
        await asyncio.sleep(1)
        assert list(task_manager.network.faults()) == [Fault(FaultKind.NOT_LISTENING, ONE.id)]


@virtual
async def test_brief_socket_does_not_make_a_client_a_server(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.driver.listening = NONE
    async with running(bench, publishing()):
        for port in range(2000, 2030):
            bench.driver.listening = {("udp", port)}
            await asyncio.sleep(2.9)
        bench.driver.listening = NONE
        await asyncio.sleep(10)
        assert phase_of(bench) is Phase.SERVING


def test_socket_on_loopback_does_not_count() -> None:
    found = [Listener(*HTTP, ip_address(it)) for it in ("127.0.0.11", "::1")]
    assert not watched_sockets(found, {HTTP})
    assert not watched_sockets(found, NONE)


@virtual
async def test_router_and_new_target_port_and_brief_rebind_are_no_faults(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.driver.listening = NONE
    router = task(options=ContainerOptions(capabilities_added=("CAP_NET_ADMIN",)))
    async with running(bench, publishing(80, replica=router)) as task_manager:
        await asyncio.sleep(40)
        for listening, duration_s in (({HTTP}, 60), (NONE, 2.9), ({HTTP}, 10)):
            bench.driver.listening = listening
            await asyncio.sleep(duration_s)
        task_manager.set_assignment(publishing(443, replica=router))
        await asyncio.sleep(70)
    assert not [it for _, it in bench.reports if "not listening" in it.message]


@virtual
async def test_open_and_closed_listeners_are_remembered_across_restarts(tmp_path: Path) -> None:
    bench, told = Bench(tmp_path), publishing()
    bench.driver.listening = {HTTP}
    async with running(bench, told):
        pass
    bench.driver.listening = NONE
    async with running(bench, told):
        assert phase_of(bench) is Phase.NOT_LISTENING
    bench.reports.clear()
    async with bench.task_manager() as task_manager:
        await asyncio.sleep(0.5)
        assert phase_of(bench) is Phase.NOT_LISTENING
        running_copy = replace(task_manager.statuses()[ONE.id], message="started")
        task_manager.set_assignment(publishing(replica=replace(ONE, status=running_copy)))
        assert bench.status(ONE.id).message == "not listening on any port"
        task_manager.set_assignment(desire(told, TaskState.SHUTDOWN, 1))
        await asyncio.sleep(4)
        assert task_manager.stats().drains == 1


@pytest.mark.parametrize("listening", [{HTTP}, NONE], ids=["servers", "clients"])
@virtual
async def test_idle_tasks_are_listed_once_a_minute(tmp_path: Path, listening: set[Port]) -> None:
    bench, count = Bench(tmp_path), 5
    bench.driver.listening = listening
    async with running(bench, replicas(count)):
        await asyncio.sleep(30)
        driver, reports = bench.driver, len(bench.reports)
        with mock.patch.object(driver, "changed_listeners", wraps=driver.changed_listeners) as call:
            await asyncio.sleep(60)
        assert call.call_count <= 20
        assert sum(not it for each in call.call_args_list for it in each.args[0].values()) == count
        assert len(bench.reports) == reports
