"""Several task managers on fake gossip discover each other's tasks and coordinate drains."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

import pytest

from cluster.agent.task_manager import TaskManager
from cluster.model.assignment import Assignment, HttpsInfo
from cluster.model.ids import NodeId
from cluster.model.node import NodeState
from cluster.model.service import EndpointMode
from cluster.model.task import TaskState, is_ended
from dataplane.plan import Protocol
from dataplane.proxy.routes import ProtocolMode
from gossip.messages import MemberState
from tests.support.seeds import seeds
from tests.unit.agent.bench import Bench
from tests.unit.agent.objects import (
    A,
    B,
    C,
    assignment,
    desire,
    info,
    published,
    service,
    task,
)
from tests.unit.agent.several_nodes import backends, benches, on, told
from tests.unit.polling import wait_until
from tests.unit.virtual_time import virtual

S = TaskState
PUBLISHED = service(EndpointMode.VIP, published())


def sees(bench: Bench, addresses: set[str]) -> bool:
    return backends(bench) == addresses


def reaches(bench: Bench, remotes: int) -> bool:
    return len(bench.driver.plan.networks[0].remotes) == remotes


def answers_from(bench: Bench, tasks: int) -> bool:
    return len({bench.driver.connect_port(Protocol.TCP, 8080) for _ in range(tasks)}) == tasks


@virtual
async def test_every_node_reaches_every_task(tmp_path: Path) -> None:
    nodes = benches(tmp_path, A, B, C)
    async with AsyncExitStack() as stack:
        for number, (node, bench) in enumerate(nodes.items(), start=1):
            task_manager = await stack.enter_async_context(bench.task_manager())
            told(task_manager, assignment(on(node, number), services=(PUBLISHED,)))
        everywhere = {"10.0.1.11", "10.0.1.12", "10.0.1.13"}
        for bench in nodes.values():
            await wait_until(partial(sees, bench, everywhere))
            await wait_until(partial(answers_from, bench, 3))
            assert len(bench.driver.plan.networks[0].remotes) == 2
            assert len(bench.driver.plan.peers) == 2


@virtual
async def test_no_node_connects_to_a_task_that_was_sent_its_signal(tmp_path: Path) -> None:
    nodes = benches(tmp_path, A, B, C)
    nodes[B].driver.delay_s = 0.3
    async with AsyncExitStack() as stack:
        task_managers: dict[NodeId, TaskManager] = {}
        for number, (node, bench) in enumerate(nodes.items(), start=1):
            task_managers[node] = await stack.enter_async_context(bench.task_manager())
            told(task_managers[node], assignment(on(node, number), services=(PUBLISHED,)))
        await wait_until(lambda: all(len(backends(b)) == 3 for b in nodes.values()))

        one = on(A, 1)
        task_managers[A].set_assignment(
            desire(assignment(one, services=(PUBLISHED,)), S.SHUTDOWN, 1)
        )
        took_s = await wait_until(lambda: S.SHUTDOWN in nodes[A].states(one.id))
        assert all("10.0.1.11" not in backends(b) for b in nodes.values())
        assert 0.3 < took_s < 1.5
        assert task_managers[A].stats().drains_timed_out == 0
        for bench in (nodes[B], nodes[C]):
            await wait_until(partial(reaches, bench, 1))


@virtual
async def test_endpoints_are_removed_in_a_partition_and_restored_after_it(tmp_path: Path) -> None:
    nodes = benches(tmp_path, A, B)
    async with AsyncExitStack() as stack:
        for number, (node, bench) in enumerate(nodes.items(), start=1):
            task_manager = await stack.enter_async_context(bench.task_manager())
            told(task_manager, assignment(on(node, number)))
        await wait_until(lambda: len(backends(nodes[A])) == 2)
        before = nodes[A].driver.plan
        for _ in range(3):
            nodes[A].ether.set_state(B, MemberState.DEAD)
            await wait_until(lambda: backends(nodes[A]) == {"10.0.1.11"})
            await asyncio.sleep(30)
            nodes[A].ether.set_state(B, MemberState.ALIVE)
            await wait_until(lambda: nodes[A].driver.plan == before)


@pytest.mark.promise("https-backends")
@virtual
async def test_drain_and_its_end_wait_until_all_nodes_can_know(tmp_path: Path) -> None:
    """A node connects to backend ports only while all others admit it, whichever learns first."""
    bench, https = Bench(tmp_path, B, C), HttpsInfo(PUBLISHED.id, ("a.test",), "bytes", None)
    active = replace(info(), https=(replace(https, sources=("192.0.2.0/24",)),))
    own, *others = active.nodes
    drained = replace(own, is_drained=True, terminates_tls=False)
    excluded = replace(drained, is_tls_excluded=True)
    async with bench.task_manager() as task_manager:
        task_manager.set_assignment(Assignment())
        for node, wait_s, is_admitted, forwards in (
            (own, 30, True, False),
            (drained, 9, True, True),
            (drained, 2, False, True),
            (own, 9, True, True),
            (own, 2, True, False),
            (excluded, 1, False, True),
        ):
            task_manager.set_cluster_info(replace(active, nodes=(node, *others)))
            await asyncio.sleep(wait_s)
            assert (own.index in bench.driver.plan.tls_nodes) == is_admitted
            assert (bench.edges.ports[0].routes[0].mode is ProtocolMode.FORWARD) == forwards


TASKS = 6
ROUNDS = 25


@pytest.mark.parametrize("seed", seeds(12))
@virtual
async def test_node_converges_after_random_events(tmp_path: Path, seed: int) -> None:
    """Apply random assignments, exits, driver failures and restarts, then check the final state."""
    rng = Random(seed)
    numbers = count(1)
    bench = Bench(tmp_path, B)
    wanted = Assignment()
    for _ in range(3):
        async with bench.task_manager() as task_manager:
            told(task_manager, wanted)
            for _ in range(ROUNDS):
                wanted = _disturb(bench, task_manager, wanted, rng, numbers)
                await asyncio.sleep(rng.choice([0.0, 0.001, 0.02, 0.3, 3.0]))
    bench.driver.failure = ""
    async with bench.task_manager() as task_manager:
        told(task_manager, wanted)
        await asyncio.sleep(60)
        _check(bench, task_manager, wanted, await bench.runtime.adopt())
        await task_manager.leave()
        assert await bench.runtime.adopt() == []
        assert bench.driver.plan.sandboxes == ()


def _disturb(
    bench: Bench, task_manager: TaskManager, wanted: Assignment, rng: Random, numbers: Iterator[int]
) -> Assignment:
    match rng.randrange(5):
        case 0:
            bench.driver.failure = rng.choice(["", "", "broken"])
        case 1:
            running = [t for t, s in task_manager.statuses().items() if s.state is S.RUNNING]
            if running:
                bench.runtime.finish(rng.choice(sorted(running)), rng.randrange(2))
        case 2:
            kept = [t for t in wanted.tasks.values() if rng.random() < 0.8]
            wanted = assignment(*kept[-TASKS:], task(next(numbers)), services=(PUBLISHED,))
        case 3:
            chosen = [t.slot for t in wanted.tasks.values() if rng.random() < 0.3]
            wanted = desire(wanted, S.SHUTDOWN, *chosen)
        case _:
            bench.ether.set_state(
                B, rng.choice([MemberState.ALIVE, MemberState.SUSPECT, MemberState.DEAD])
            )
    task_manager.set_assignment(wanted)
    return wanted


def _check(
    bench: Bench, task_manager: TaskManager, wanted: Assignment, kept: Sequence[str]
) -> None:
    statuses = task_manager.statuses()
    assert statuses.keys() == wanted.tasks.keys()
    running = {t for t, status in statuses.items() if status.state is S.RUNNING}
    for task_id, made in wanted.tasks.items():
        is_settled = task_id in running or is_ended(statuses[task_id].state)
        assert is_settled, statuses[task_id]
        assert not (is_ended(made.desired_state) and task_id in running)
    assert {s.id for s in bench.driver.plan.sandboxes} == running
    addresses = {wanted.tasks[t].attachments[0].address for t in running}
    assert backends(bench) == addresses
    assert {t for t in wanted.tasks if t in bench.ether.said_by(A, "net1")} == running
    assert running <= set(kept)
    assert set(kept) <= set(wanted.tasks)
    _check_reports(bench)


def _check_reports(bench: Bench) -> None:
    last: dict[str, TaskState] = {}
    for task_id, status in bench.reports:
        assert status.state >= last.get(task_id, S.NEW), bench.states(task_id)
        last[task_id] = status.state


@virtual
async def test_address_is_free_for_the_next_task(tmp_path: Path) -> None:
    """The managers may give an ended task's addresses to another one at once."""
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        told(task_manager, assignment(task(1)))
        await wait_until(lambda: backends(bench) == {"10.0.1.11"})
        heir = replace(task(2), attachments=task(1).attachments, gateway_host=11)
        bench.runtime.finish(task(1).id, 1)
        await wait_until(lambda: S.FAILED in bench.states(task(1).id))
        task_manager.set_assignment(assignment(task(1), heir))
        await wait_until(lambda: S.RUNNING in bench.states(heir.id))
        await wait_until(partial(sees, bench, {"10.0.1.11"}))
        assert [s.id for s in bench.driver.plan.sandboxes] == [heir.id]


@virtual
async def test_restarting_peer_loses_traffic_after_two_minutes_without_managers(
    tmp_path: Path,
) -> None:
    nodes = benches(tmp_path, A, B)
    nodes[A].hosts_answer = True
    async with nodes[A].task_manager() as first, nodes[B].task_manager() as second:
        told(first, assignment(on(A, 1)))
        told(second, assignment(on(B, 2)))
        await wait_until(lambda: len(backends(nodes[A])) == 2)
        peers = (
            replace(it, state=NodeState.DISCONNECTED) if it.id == B else it for it in info().nodes
        )
        first.set_cluster_info(replace(info(), nodes=tuple(peers)))
        nodes[A].ether.set_state(B, MemberState.DEAD)
        await asyncio.sleep(119)
        assert len(backends(nodes[A])) == 2
        await asyncio.sleep(2)
        assert backends(nodes[A]) == {"10.0.1.11"}


async def serve_on_both(nodes: dict[NodeId, Bench], stack: AsyncExitStack) -> TaskManager:
    """Run one replica on A and one on B, and return A's task manager."""
    told(await stack.enter_async_context(nodes[B].task_manager()), assignment(on(B, 2)))
    task_manager = told(
        await stack.enter_async_context(nodes[A].task_manager()), assignment(on(A, 1))
    )
    await asyncio.sleep(60)
    assert len(backends(nodes[A])) == 2
    nodes[A].hosts_answer = True
    return task_manager


@virtual
async def test_unresponsive_node_is_avoided_until_it_answers(tmp_path: Path) -> None:
    nodes = benches(tmp_path, A, B)
    async with AsyncExitStack() as stack:
        await serve_on_both(nodes, stack)
        for unresponsive, replicas in (({B}, 1), (set[NodeId](), 2)):
            nodes[A].ether.unresponsive = unresponsive
            nodes[A].ether.wake()
            await asyncio.sleep(0.1)
            assert len(backends(nodes[A])) == replicas
            assert reaches(nodes[A], 1)


@virtual
async def test_routes_stay_while_a_returning_daemons_records_are_in_transit(tmp_path: Path) -> None:
    nodes = benches(tmp_path, A, B)
    ether = nodes[A].ether
    async with AsyncExitStack() as stack:
        await serve_on_both(nodes, stack)
        ether.set_state(B, MemberState.DEAD)
        await asyncio.sleep(20)
        ether.records = {key: it for key, it in ether.records.items() if B not in key}
        ether.set_state(B, MemberState.ALIVE)
        await asyncio.sleep(1)
        assert reaches(nodes[A], 1)
        await wait_until(partial(reaches, nodes[A], 0))


@virtual
async def test_overlapping_planned_restarts_keep_traffic(tmp_path: Path) -> None:
    nodes = benches(tmp_path, A, B)
    async with AsyncExitStack() as stack:
        task_manager = await serve_on_both(nodes, stack)
        listed = (
            replace(it, state=NodeState.DISCONNECTED) if it.id == B else it for it in info().nodes
        )
        task_manager.set_cluster_info(replace(info(), nodes=tuple(listed)))
        nodes[A].ether.set_state(B, MemberState.DEAD)
        await asyncio.sleep(20)
    nodes[A].ether.set_state(B, None)
    async with nodes[A].task_manager():
        await asyncio.sleep(60)
        assert len(backends(nodes[A])) == 2
        await asyncio.sleep(90)
        assert reaches(nodes[A], 0)
