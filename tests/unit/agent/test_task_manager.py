"""The task lifecycle, including failures of the daemon, the managers and the driver."""

import asyncio
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path
from unittest import mock

import pytest

from cluster.agent.endpoints import gossip_watcher
from cluster.agent.endpoints.drain_acks import APPLIED_KEY
from cluster.agent.endpoints.gossip_watcher import JOIN_S, JOIN_S_MAX
from cluster.agent.plan.port_conflicts import FREE_AFTER_S, POLL_INTERVAL_S
from cluster.agent.state_file import AgentState, StateFile
from cluster.agent.tasks.status_reporter import AWAITS_FILES
from cluster.endpoint_records.records import INGRESS_SCOPE, Phase
from cluster.linux.atomic_file import next_of
from cluster.model.assignment import Assignment, FileContent
from cluster.model.container import ContainerOptions, FileReference, HealthCheck, NodeNetwork
from cluster.model.errors import UnavailableError
from cluster.model.faults import Fault, FaultKind
from cluster.model.ids import FileId, NodeId
from cluster.model.labels import (
    ServiceSettings,
)
from cluster.model.service import EndpointMode, PublishMode
from cluster.model.task import Reason, TaskState, TaskStatus
from cluster.runtime.base import RunSpec, ignore
from dataplane.plan import NodePlan, Protocol
from gossip.messages import MemberState
from tests.fakes.runtime import MemoryRuntime
from tests.unit.agent.bench import Bench, backends, phase_of
from tests.unit.agent.objects import (
    NET,
    ONE,
    ONE_ADDRESS,
    TWO,
    VIP,
    A,
    B,
    C,
    assignment,
    desire,
    info,
    ingress_record,
    published,
    record,
    service,
    signed,
    task,
)
from tests.unit.polling import wait_until
from tests.unit.virtual_time import virtual

S = TaskState
LIFE = [S.ACCEPTED, S.PREPARING, S.READY, S.STARTING, S.RUNNING]


@virtual
async def test_task_runs_only_after_its_sandbox_exists(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        bench.driver.delay_s = 0.5
        await wait_until(lambda: S.PREPARING in bench.states(ONE.id))
        await asyncio.sleep(0.4)
        assert S.READY not in bench.states(ONE.id)
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))

        assert bench.states(ONE.id) == LIFE
        assert bench.driver.has_sandbox(ONE.id)
        assert bench.named[0] == bench.driver.plans[0]
        assert phase_of(bench) is Phase.SERVING
        assert bench.status(ONE.id).pid > 0


@virtual
async def test_task_on_the_host_network_needs_no_sandbox(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    one = task(1, networks=(), options=ContainerOptions(network=NodeNetwork.HOST))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(one))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        assert not bench.driver.has_sandbox(ONE.id)
        task_manager.set_assignment(desire(assignment(one), S.SHUTDOWN, 1))
        await wait_until(lambda: S.SHUTDOWN in bench.states(ONE.id))


@virtual
async def test_secrets_are_only_in_memory(tmp_path: Path) -> None:
    """After a restart, running tasks continue, and new tasks wait for a manager."""
    bench = Bench(tmp_path)
    old, new = FileId("old"), FileId("new")
    one, two = (
        replace(it, spec=replace(it.spec, secrets=(FileReference(secret, "key", "key"),)))
        for it, secret in ((ONE, old), (TWO, new))
    )
    told = assignment(one, two)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(replace(told, files={old: FileContent(b"hush")}))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        await wait_until(lambda: bench.status(TWO.id).message == AWAITS_FILES)
    assert b"key" in (tmp_path / "worker/state").read_bytes()
    assert b"hush" not in (tmp_path / "worker/state").read_bytes()

    async with bench.task_manager() as task_manager:
        await asyncio.sleep(5)
        assert bench.runtime.pid(ONE.id)
        assert not bench.runtime.pid(TWO.id)
        task_manager.set_assignment(replace(told, files={new: FileContent(b"hush")}))
        await wait_until(lambda: S.RUNNING in bench.states(TWO.id))
        assert S.FAILED not in bench.states(ONE.id)


@virtual
async def test_exit_is_reported_and_withdrawn_at_once(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        bench.runtime.finish(ONE.id, 3, "oops")
        took_s = await wait_until(lambda: phase_of(bench) is None)
        assert took_s < 0.005
        await wait_until(lambda: not bench.driver.has_sandbox(ONE.id))

    status = bench.status(ONE.id)
    assert (status.state, status.exit_code) == (S.FAILED, 3)
    assert status.error == "task: non-zero exit (3): oops"


@virtual
async def test_task_is_complete_after_exit_code_zero(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(task(1, command=("true",))))
        await wait_until(lambda: S.COMPLETE in bench.states(ONE.id))
    assert bench.states(ONE.id) == [*LIFE, S.COMPLETE]


@virtual
async def test_task_that_cannot_run_is_rejected(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(task(1, command=("nonsense",)), task(2)))
        await wait_until(lambda: S.RUNNING in bench.states(task(2).id))
        await wait_until(lambda: not bench.driver.has_sandbox(ONE.id))
    status = bench.status(ONE.id)
    assert status.state is S.REJECTED
    assert "executable file not found" in status.error


@virtual
async def test_thirty_tasks_share_few_plans(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    tasks = [task(n) for n in range(1, 31)]
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info(A))
        task_manager.set_assignment(assignment(*tasks))
        took_s = await wait_until(
            lambda: (
                task_manager.stats().tasks.get(S.RUNNING) == len(tasks)
                and len(backends(bench)) == len(tasks)
            )
        )
    assert took_s < 0.5
    assert len(bench.driver.plans) <= 6


@virtual
async def test_drain_waits_for_every_node_that_is_attached(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B, C)
    bench.ether.say(B, NET, APPLIED_KEY, b"")
    tasks = assignment(ONE)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        task_manager.set_assignment(desire(tasks, S.SHUTDOWN, 1))
        await wait_until(lambda: phase_of(bench) is Phase.DRAINING)
        await asyncio.sleep(0.5)
        assert bench.driver.connect(IPv4Address(VIP)) is None
        assert bench.driver.has_sandbox(ONE.id)
        assert S.SHUTDOWN not in bench.states(ONE.id)

        bench.ether.acknowledge(B, A, NET, ONE.id)
        took_s = await wait_until(lambda: S.SHUTDOWN in bench.states(ONE.id))
        assert took_s < 0.2
        assert phase_of(bench) is None
        await wait_until(lambda: not bench.driver.has_sandbox(ONE.id))
        assert (task_manager.stats().drains, task_manager.stats().drains_timed_out) == (1, 0)
        assert bench.status(ONE.id).exit_code == 128 + 15


@virtual
async def test_drain_times_out(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    bench.ether.say(B, NET, APPLIED_KEY, b"")
    tasks = assignment(ONE)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        task_manager.set_assignment(desire(tasks, S.SHUTDOWN, 1))
        took_s = await wait_until(lambda: S.SHUTDOWN in bench.states(ONE.id))
        assert 10.0 <= took_s < 10.3
        assert task_manager.stats().drains_timed_out == 1


@virtual
async def test_drain_waits_for_an_overloaded_node(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    bench.ether.say(B, NET, APPLIED_KEY, b"")
    tasks = assignment(ONE)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        task_manager.set_assignment(desire(tasks, S.SHUTDOWN, 1))
        await asyncio.sleep(8.0)
        assert S.SHUTDOWN not in bench.states(ONE.id)
        bench.ether.acknowledge(B, A, NET, ONE.id)
        assert await wait_until(lambda: S.SHUTDOWN in bench.states(ONE.id)) < 0.2


@virtual
async def test_drain_waits_longer_during_a_shutdown(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    bench.ether.say(B, NET, APPLIED_KEY, b"")
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        task_manager.shut_down()
        assert 20.0 <= await wait_until(lambda: not task_manager.has_processes) < 20.3


@virtual
async def test_drain_does_not_wait_for_dead_nodes(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    bench.ether.say(B, NET, APPLIED_KEY, b"")
    tasks = assignment(ONE)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        task_manager.set_assignment(desire(tasks, S.SHUTDOWN, 1))
        await asyncio.sleep(0.3)
        bench.ether.set_state(B, MemberState.DEAD)
        took_s = await wait_until(lambda: S.SHUTDOWN in bench.states(ONE.id))
        assert took_s < 0.2


@virtual
@pytest.mark.parametrize("outcome", [MemberState.DEAD, MemberState.ALIVE])
async def test_drain_waits_until_a_suspect_is_dead_or_back(
    tmp_path: Path, outcome: MemberState
) -> None:
    """The suspect's daemon may be restarting, while its kernel forwards with the last plan."""
    bench = Bench(tmp_path, B)
    bench.ether.say(B, NET, APPLIED_KEY, b"")
    tasks = assignment(ONE)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        task_manager.set_assignment(desire(tasks, S.SHUTDOWN, 1))
        await asyncio.sleep(0.3)
        bench.ether.set_state(B, MemberState.SUSPECT)
        await asyncio.sleep(3.0)
        assert phase_of(bench) is Phase.DRAINING
        assert S.SHUTDOWN not in bench.states(ONE.id)
        bench.ether.set_state(B, outcome)
        if outcome is MemberState.ALIVE:
            bench.ether.say(B, NET, APPLIED_KEY, None)  # B's new daemon has not published yet
            await asyncio.sleep(0.5)
            assert S.SHUTDOWN not in bench.states(ONE.id)
            bench.ether.say(B, NET, APPLIED_KEY, b"")
            bench.ether.acknowledge(B, A, NET, ONE.id)
        took_s = await wait_until(lambda: S.SHUTDOWN in bench.states(ONE.id))
        assert took_s < 0.2
        assert task_manager.stats().drains_timed_out == 0


@virtual
async def test_drain_times_out_for_a_suspected_node(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    bench.ether.say(B, NET, APPLIED_KEY, b"")
    bench.ether.set_state(B, MemberState.SUSPECT)
    tasks = assignment(ONE)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        task_manager.set_assignment(desire(tasks, S.SHUTDOWN, 1))
        took_s = await wait_until(lambda: S.SHUTDOWN in bench.states(ONE.id))
        assert 10.0 <= took_s < 10.3
        assert task_manager.stats().drains_timed_out == 1


@virtual
async def test_drain_of_a_published_port_waits_for_nodes_without_the_network(
    tmp_path: Path,
) -> None:
    bench = Bench(tmp_path, B)
    bench.ether.say(B, INGRESS_SCOPE, APPLIED_KEY, b"")
    tasks = assignment(ONE, services=(service(EndpointMode.VIP, published()),))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: bench.driver.connect_port(Protocol.TCP, 8080))
        task_manager.set_assignment(desire(tasks, S.SHUTDOWN, 1))
        await asyncio.sleep(0.5)
        assert S.SHUTDOWN not in bench.states(ONE.id)
        assert bench.driver.connect_port(Protocol.TCP, 8080) is None
        bench.ether.acknowledge(B, A, INGRESS_SCOPE, ONE.id)
        await wait_until(lambda: S.SHUTDOWN in bench.states(ONE.id))


@pytest.mark.promise("graceful-stop")
@virtual
async def test_node_acknowledges_the_drains_that_its_plan_implements(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    two = record(2)
    bench.ether.say(B, NET, two.task, signed(B, two))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: len(backends(bench)) == 2)

        bench.driver.delay_s = 0.1
        bench.ether.say(B, NET, two.task, signed(B, replace(two, phase=Phase.DRAINING)))
        await asyncio.sleep(0.05)
        assert bench.ether.notes[A] == {}
        said = dict(bench.ether.said_by(A, NET))
        await asyncio.sleep(0.1)
        assert bench.ether.has_acknowledged(A, B, NET, two.task)
        assert bench.ether.notes[A].keys() == {B}
        assert bench.ether.said_by(A, NET) == said, "other nodes have nothing to process"
        assert bench.driver.connect(IPv4Address(VIP)) == IPv4Address("10.0.1.11")
        assert [r.address for r in bench.driver.plan.networks[0].remotes] == [two.address]

        bench.ether.say(B, NET, two.task, None)
        await wait_until(lambda: bench.ether.notes[A] == {})
        assert bench.driver.plan.networks[0].remotes == ()


@virtual
async def test_drain_stops_when_the_process_exits(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    bench.ether.say(B, NET, APPLIED_KEY, b"")
    tasks = assignment(ONE)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        task_manager.set_assignment(desire(tasks, S.SHUTDOWN, 1))
        await asyncio.sleep(0.5)
        bench.runtime.finish(ONE.id, 0)
        took_s = await wait_until(lambda: S.SHUTDOWN in bench.states(ONE.id))
        assert took_s < 0.01


@virtual
async def test_deleted_task_is_disconnected_then_removed(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        task_manager.set_assignment(Assignment())
        await wait_until(lambda: [it.interfaces for it in bench.driver.plan.sandboxes] == [()])
        assert phase_of(bench) is None
        assert bench.driver.plan.sandboxes[0].gateway_address is None
        await wait_until(lambda: not task_manager.statuses())
        assert await bench.runtime.adopt() == []
        await wait_until(lambda: not bench.driver.plan.sandboxes)
        assert bench.peer.scopes == {INGRESS_SCOPE}


@virtual
async def test_failing_driver_is_reported_and_tried_again(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.driver.failure = "no such device"
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await asyncio.sleep(2.0)
        status = bench.status(ONE.id)
        assert status.state is S.PREPARING
        assert "no such device" in status.error
        assert task_manager.stats().plan.failures >= 3

        bench.driver.failure = ""
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        assert bench.status(ONE.id).error == ""

        for failure in ("no such device", ""):
            bench.driver.failure = failure
            await asyncio.sleep(60.0)
            task_manager.set_cluster_info(info())
            await asyncio.sleep(2.0)
            serving = task_manager.network.serving
            assert serving is not None
            assert serving.is_current == (not failure)
            faults = [Fault(FaultKind.DATA_PLANE_FAILED)] if failure else []
            assert list(task_manager.network.faults()) == faults


@virtual
async def test_failing_plan_is_retried_with_backoff(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.driver.failure = "no such device"
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await asyncio.sleep(100.0)
        assert task_manager.stats().plan.failures < 40

        bench.driver.failure = ""
        await asyncio.sleep(6.0)
        assert bench.status(ONE.id).state is S.RUNNING


@virtual
async def test_previous_plan_is_applied_again_after_a_failed_one(tmp_path: Path) -> None:
    """The failed plan may be in effect in part."""
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await asyncio.sleep(5.0)
        applied, bench.driver.failure = len(bench.driver.plans), "no such device"
        task_manager.set_cluster_info(replace(info(), data_path_port=7789))
        await asyncio.sleep(0.1)

        bench.driver.failure = ""
        task_manager.set_cluster_info(info())
        await asyncio.sleep(1.0)
        assert bench.driver.plans[applied:] == [bench.driver.plans[applied - 1]]
        assert task_manager.network.last_error(ONE.id) == ""


@virtual
async def test_status_is_reported_again_to_managers_that_missed_the_open_ports(
    tmp_path: Path,
) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await asyncio.sleep(5.0)
        serving = bench.status(ONE.id)
        for known, expected in ((serving, []), (replace(serving, is_opening=True), [serving])):
            bench.reports.clear()
            task_manager.set_assignment(assignment(replace(ONE, status=known)))
            assert [status for _, status in bench.reports] == expected


@virtual
async def test_broken_sandbox_fails_its_own_task_alone(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.driver.obstacles = {ONE.id: "no room for another cable"}
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info(A))
        task_manager.set_assignment(assignment(ONE, TWO))
        took_s = await wait_until(lambda: S.RUNNING in bench.states(TWO.id))
        assert took_s < 0.5
        await wait_until(lambda: "no room" in bench.status(ONE.id).error)
        assert bench.status(ONE.id).state is S.PREPARING
        took_s = await wait_until(lambda: S.REJECTED in bench.states(ONE.id))
        assert took_s < 5.0
        assert (
            "failed to set up the task's network: no room for another cable"
            in bench.status(ONE.id).error
        )
        assert bench.status(TWO.id).state is S.RUNNING
        await wait_until(lambda: task_manager.stats().plan.broken == 0)


@virtual
async def test_task_starts_when_its_sandbox_recovers_in_time(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.driver.obstacles = {ONE.id: "not yet"}
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: task_manager.stats().plan.broken == 1)
        bench.driver.obstacles = {}
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        assert bench.status(ONE.id).error == ""


@virtual
async def test_running_task_survives_a_broken_sandbox(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        bench.driver.obstacles = {ONE.id: "its namespace is gone"}
        task_manager.set_assignment(assignment(ONE, TWO))
        await wait_until(lambda: S.RUNNING in bench.states(TWO.id))
        await asyncio.sleep(120.0)
        assert bench.status(ONE.id).state is S.RUNNING
        assert task_manager.stats().plan.broken == 1
        assert task_manager.stats().plan.failures < 20  # exponential backoff


@virtual
async def test_running_tasks_survive_the_daemon(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    two = record(2)
    bench.ether.say(B, NET, two.task, signed(B, two))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        await wait_until(lambda: len(backends(bench)) == 2)
    plan = bench.driver.plan
    bench.driver.plans.clear()
    bench.reports.clear()
    bench.ether.records.pop((NET, A))
    bench.ether.set_state(B, None)

    async with bench.task_manager() as task_manager:
        # There is no manager, and gossip has not discovered any member yet.
        await wait_until(lambda: bench.driver.plans)
        assert bench.driver.plans[0] == plan
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        assert task_manager.stats().adopted == 1
        await asyncio.sleep(20)
        assert {p.networks for p in bench.driver.plans} == {plan.networks}
        bench.ether.set_state(B, MemberState.ALIVE)
        await asyncio.sleep(20)
        assert {p.networks for p in bench.driver.plans} == {plan.networks}
        bench.runtime.finish(ONE.id, 0)
        await wait_until(lambda: S.COMPLETE in bench.states(ONE.id))


@virtual
async def test_first_plan_is_no_older_than_the_kernel_state(tmp_path: Path) -> None:
    """Gossip changes since the state file was written must arrive before any plan is applied."""
    bench = Bench(tmp_path, B)
    two, three = record(2), record(3)
    bench.ether.say(B, NET, two.task, signed(B, two))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: len(backends(bench)) == 2)
        await asyncio.sleep(2)
    bench.driver.plans.clear()
    bench.named.clear()
    bench.ether.say(B, NET, two.task, None)
    bench.ether.say(B, NET, three.task, signed(B, three))
    bench.ether.set_state(B, None)
    async with bench.task_manager():
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        assert APPLIED_KEY in bench.ether.said_by(A, NET)
        assert bench.ether.notes[A] == {}
        await asyncio.sleep(0.5)
        assert bench.driver.plans == []
        assert bench.named[0].networks[0].names, "names are answered meanwhile, as remembered"
        bench.ether.partial.add((NET, B))  # the newest of its records come first
        bench.ether.set_state(B, MemberState.ALIVE)
        await asyncio.sleep(0.5)
        assert bench.driver.plans == []
        bench.ether.partial.clear()
        bench.ether.awaited.add(B)  # no gap is left, but later records may be missing
        bench.ether.wake()
        await asyncio.sleep(0.5)
        assert bench.driver.plans == []
        bench.ether.awaited.clear()
        bench.ether.wake()
        took_s = await wait_until(lambda: bench.driver.plans)
        assert took_s < 0.1
        assert backends(bench) == [ONE_ADDRESS, three.address]


@virtual
async def test_new_node_accepts_a_partial_record_set(
    tmp_path: Path,
) -> None:
    """The node has no cached records that a partial set could replace."""
    bench = Bench(tmp_path, B)
    two = record(2)
    bench.ether.say(B, NET, two.task, signed(B, two))
    bench.ether.partial.add((NET, B))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        took_s = await wait_until(lambda: bench.driver.plans and len(backends(bench)) == 2)
        assert took_s < 0.5


@virtual
async def test_task_keeps_its_sandbox_when_started_just_before_a_daemon_crash(
    tmp_path: Path,
) -> None:
    bench = Bench(tmp_path)
    state = tmp_path / "worker" / "state"
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        task_manager.set_assignment(assignment(ONE, TWO))
        await wait_until(lambda: task_manager.statuses()[TWO.id].state is S.RUNNING)
        on_disk = state.read_bytes()
    state.write_bytes(on_disk)  # a killed daemon writes nothing more
    bench.driver.plans.clear()
    async with bench.task_manager() as task_manager:
        await wait_until(lambda: bench.driver.plans)
        task_manager.set_assignment(assignment(ONE, TWO))
        await asyncio.sleep(5)
        sandboxes = [{s.id for s in plan.sandboxes} for plan in bench.driver.plans]
        assert sandboxes == [{ONE.id, TWO.id}] * len(sandboxes)


@virtual
async def test_task_does_not_start_before_it_is_saved(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        in_the_way = next_of(tmp_path / "worker" / "state")
        in_the_way.mkdir()
        task_manager.set_assignment(assignment(ONE, TWO))
        await wait_until(lambda: "failed to save the task" in task_manager.statuses()[TWO.id].error)
        await asyncio.sleep(5)
        assert bench.status(TWO.id).state is S.STARTING
        in_the_way.rmdir()
        await wait_until(lambda: task_manager.statuses()[TWO.id].state is S.RUNNING)
        assert bench.status(TWO.id).error == ""


@virtual
async def test_cached_members_expire_if_gossip_never_discovers_them(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    two = record(2)
    bench.ether.say(B, NET, two.task, signed(B, two))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: bench.driver.plan.networks)
        await wait_until(lambda: bench.driver.plan.networks[0].remotes)
    bench.ether.set_state(B, None)
    async with bench.task_manager():
        await asyncio.sleep(29)
        assert bench.driver.plan.networks[0].remotes
        await asyncio.sleep(2)
        assert bench.driver.plan.networks[0].remotes == ()


@virtual
async def test_exit_is_reported_when_it_happened_during_daemon_downtime(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
    bench.runtime.finish(ONE.id, 7)
    bench.ether.records.clear()
    async with bench.task_manager():
        await wait_until(lambda: S.FAILED in bench.states(ONE.id))
        await asyncio.sleep(0.1)
        assert phase_of(bench) is None
    assert bench.status(ONE.id).exit_code == 7


@virtual
async def test_task_fails_when_its_process_is_lost(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
    after = Bench(tmp_path)
    async with after.task_manager():
        await wait_until(lambda: S.FAILED in after.states(ONE.id))
    assert after.status(ONE.id).exit_code == 137
    assert "gone" in after.status(ONE.id).error


@virtual
async def test_unknown_processes_are_stopped_only_after_an_assignment_arrives(
    tmp_path: Path,
) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE, task(2)))
        await wait_until(lambda: task_manager.stats().tasks.get(S.RUNNING) == 2)
    plans = len(bench.driver.plans)
    (tmp_path / "worker" / "state").write_bytes(b"garbage")

    async with bench.task_manager() as task_manager:
        await asyncio.sleep(60)
        task_manager.set_cluster_info(info())
        await asyncio.sleep(60)
        assert len(bench.driver.plans) == plans
        assert len(await bench.runtime.adopt()) == 2
        # One of them is in the assignment, and keeps running unchanged.
        running = task(1, state=S.RUNNING)
        task_manager.set_assignment(assignment(running))
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        await wait_until(lambda: len(bench.driver.plan.sandboxes) == 1)
        assert S.FAILED not in bench.states(ONE.id)
        assert await bench.runtime.adopt() == [ONE.id]


@virtual
async def test_lost_report_is_repeated(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        bench.reports.clear()
        task_manager.set_assignment(deepcopy(assignment(ONE)))  # as a new session decodes it
        assert bench.states(ONE.id) == [S.RUNNING]


@virtual
async def test_task_is_held_back_until_it_may_run(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    tasks = assignment(task(1, desired=S.READY))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: S.READY in bench.states(ONE.id))
        await asyncio.sleep(5)
        assert bench.states(ONE.id)[-1] is S.READY
        assert phase_of(bench) is Phase.STARTING
        task_manager.set_assignment(desire(tasks, S.RUNNING, 1))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))


@virtual
async def test_dead_node_is_removed_from_the_plan_until_it_returns(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    two = record(2)
    bench.ether.say(B, NET, two.task, signed(B, two))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: bench.driver.plan.networks and bench.driver.plan.peers)
        before = bench.driver.plan.networks[0].remotes
        assert before
        bench.ether.set_state(B, MemberState.DEAD)
        await wait_until(lambda: not bench.driver.plan.networks[0].remotes)
        assert bench.driver.plan.peers == ()
        bench.ether.set_state(B, MemberState.ALIVE)
        await wait_until(lambda: bench.driver.plan.networks[0].remotes == before)
        bench.ether.set_state(B, MemberState.SUSPECT)
        await asyncio.sleep(1)
        assert bench.driver.plan.networks[0].remotes == before


@virtual
async def test_routes_to_a_dead_node_are_kept_while_its_host_responds(
    tmp_path: Path,
) -> None:
    bench = Bench(tmp_path, B)
    bench.hosts_answer = True
    two = record(2)
    bench.ether.say(B, NET, two.task, signed(B, two))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: len(backends(bench)) == 2)
        bench.ether.set_state(B, MemberState.DEAD)
        await wait_until(lambda: len(backends(bench)) == 1)
        await asyncio.sleep(60)
        assert [r.address for r in bench.driver.plan.networks[0].remotes] == [two.address]
        assert [p.index for p in bench.driver.plan.peers] == [2]
        bench.hosts_answer = False
        took_s = await wait_until(lambda: not bench.driver.plan.peers)
        assert took_s < 6.0
        assert bench.driver.plan.networks[0].remotes == ()
        bench.ether.set_state(B, MemberState.ALIVE)
        await wait_until(lambda: len(backends(bench)) == 2)
        bench.hosts_answer = True
        bench.ether.set_state(B, MemberState.DEAD)
        await asyncio.sleep(1)
        bench.ether.set_state(B, MemberState.LEFT)
        took_s = await wait_until(lambda: not bench.driver.plan.peers)
        assert took_s < 0.1


@virtual
async def test_isolated_node_keeps_its_last_backends(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B, C)
    for owner, number in ((B, 2), (C, 3)):
        offered = ingress_record(owner, number)
        value = signed(owner, offered)
        bench.ether.say(owner, INGRESS_SCOPE, offered.task, value)

    def nodes() -> list[int]:
        return [b.node_index for port in bench.driver.plan.ports for b in port.backends]

    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment())
        await wait_until(lambda: nodes() == [2, 3])
        bench.ether.set_state(B, MemberState.DEAD)
        await wait_until(lambda: nodes() == [3] and len(bench.driver.plan.peers) == 1)
        bench.ether.set_state(C, MemberState.DEAD)
        await wait_until(lambda: nodes() == [2, 3])
        await asyncio.sleep(60)
        assert nodes() == [2, 3]
        assert len(bench.driver.plan.peers) == 2
        bench.ether.set_state(C, MemberState.ALIVE)
        await wait_until(lambda: nodes() == [3])


@virtual
async def test_task_is_killed_after_its_stop_grace_period(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    stubborn = task(1, command=("sh", "-c", "trap '' TERM; sleep infinity"), stop_grace_s=3.0)
    tasks = assignment(stubborn)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: phase_of(bench) is Phase.SERVING)
        task_manager.set_assignment(desire(tasks, S.SHUTDOWN, 1))
        took_s = await wait_until(lambda: S.SHUTDOWN in bench.states(ONE.id))
        assert 3.0 <= took_s < 3.3
        assert bench.status(ONE.id).exit_code == 137


@virtual
async def test_leave_removes_all_tasks_and_the_data_plane(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE, task(2)))
        await wait_until(lambda: task_manager.stats().tasks.get(S.RUNNING) == 2)
        await task_manager.leave()
        assert bench.driver.plan == NodePlan()
        assert await bench.runtime.adopt() == []


async def bench_with_unrecorded_task(tmp_path: Path) -> Bench:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: task_manager.stats().tasks.get(S.RUNNING) == 1)
    for saved in tmp_path.rglob("state"):  # noqa: ASYNC240
        saved.unlink()
    return bench


@virtual
async def test_leave_removes_a_task_that_the_last_daemon_did_not_record(tmp_path: Path) -> None:
    bench = await bench_with_unrecorded_task(tmp_path)
    async with bench.task_manager() as task_manager:
        await asyncio.sleep(1)
        await task_manager.leave()
        assert await bench.runtime.adopt() == []


@virtual
async def test_leave_fails_while_an_unrecorded_task_cannot_be_stopped(tmp_path: Path) -> None:
    bench = await bench_with_unrecorded_task(tmp_path)
    with mock.patch.object(bench.runtime, "stop", side_effect=OSError("injected")):
        async with bench.task_manager() as task_manager:
            with pytest.raises(UnavailableError, match="failed to stop a task"):
                await task_manager.leave()
    async with bench.task_manager() as task_manager:
        await task_manager.leave()
        assert await bench.runtime.adopt() == []


@virtual
async def test_leaving_node_ignores_new_assignments(tmp_path: Path) -> None:
    # The managers react to the stopped task by assigning its successor to the same node.
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager, asyncio.TaskGroup() as group:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: task_manager.stats().tasks.get(S.RUNNING) == 1)
        leaving = group.create_task(task_manager.leave())
        await asyncio.sleep(0)
        task_manager.set_assignment(assignment(task(2)))
        async with asyncio.timeout(30.0):
            await leaving
        assert bench.driver.plan == NodePlan()
        assert await bench.runtime.adopt() == []


@virtual
async def test_leave_succeeds_on_an_empty_node(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        await asyncio.sleep(0)
        await task_manager.leave()
    assert bench.driver.plan == NodePlan()


@virtual
async def test_task_gets_no_traffic_before_it_listens(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.driver.listening = set()
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(
            assignment(ONE, services=(service(EndpointMode.VIP, published()),))
        )
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        await asyncio.sleep(1)
        assert phase_of(bench) is Phase.STARTING
        assert bench.driver.connect_port(Protocol.TCP, 8080) is None
        bench.driver.listening = {("tcp", 80)}
        await wait_until(lambda: bench.driver.connect_port(Protocol.TCP, 8080))
        assert phase_of(bench) is Phase.SERVING


@virtual
async def test_traffic_is_withheld_briefly_without_declared_ports(tmp_path: Path) -> None:
    """Other tasks may connect to it by name, but it may also never listen."""
    for listening, least_s, most_s in (
        ({("tcp", 5432)}, 0.0, 0.1),
        (set[tuple[str, int]](), 0.9, 1.2),
    ):
        bench = Bench(tmp_path / str(len(listening)))
        bench.driver.listening = listening
        async with bench.task_manager() as task_manager:
            task_manager.set_cluster_info(info())
            task_manager.set_assignment(assignment(ONE))
            await wait_until(lambda bench=bench: S.RUNNING in bench.states(ONE.id))
            took_s = await wait_until(lambda bench=bench: phase_of(bench) is Phase.SERVING)
            assert least_s <= took_s <= most_s
            assert "nothing listens" not in bench.status(ONE.id).message


@virtual
@pytest.mark.parametrize(
    ("open_port", "phase", "message"),
    [(80, Phase.SERVING, "nothing listens on "), (5432, Phase.NOT_LISTENING, "not listening on ")],
)
async def test_wait_for_ports_ends_once_one_listens(
    tmp_path: Path, open_port: int, phase: Phase, message: str
) -> None:
    """Another declared port may never open, for example that of a disabled dashboard."""
    bench = Bench(tmp_path)
    bench.driver.listening = {("tcp", open_port)}
    ports = (published(), replace(published(8443), target_port=443))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE, services=(service(EndpointMode.VIP, *ports),)))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        assert bench.status(ONE.id).is_opening  # the managers' rollout waits for it
        assert await wait_until(lambda: phase_of(bench) is phase) < 2
        status = bench.status(ONE.id)
        assert not status.is_opening
        assert message in status.message
        assert "443/tcp" in status.message


@virtual
async def test_port_check_tolerates_a_removed_sandbox(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.driver.listening = set()
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(
            assignment(ONE, services=(service(EndpointMode.VIP, published()),))
        )
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        await asyncio.sleep(3)
        task_manager.set_assignment(Assignment())
        await wait_until(lambda: not task_manager.statuses())
        await asyncio.sleep(60)
        task_manager.set_assignment(assignment(task(2)))
        await wait_until(lambda: S.RUNNING in bench.states(task(2).id))


class _Reluctant(MemoryRuntime):
    """A runtime whose tasks stop slowly."""

    async def stop(self, task_id: str, *, signal: str, grace_s: float, **_: object) -> None:
        await asyncio.sleep(5)
        await super().stop(task_id, signal=signal, grace_s=grace_s)


@virtual
async def test_task_never_serves_when_stopped_before_it_listens(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.runtime, bench.driver.listening = _Reluctant(), set()
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(
            assignment(ONE, services=(service(EndpointMode.VIP, published()),))
        )
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        task_manager.set_assignment(Assignment())
        bench.driver.listening = {("tcp", 80)}
        while task_manager.statuses():
            assert phase_of(bench) is not Phase.SERVING
            await asyncio.sleep(0.1)


class _Interrupted(MemoryRuntime):
    """A runtime that simulates a daemon crash just after a task has started."""

    async def start(self, run_spec: RunSpec, sandbox: Path | None) -> int:
        await super().start(run_spec, sandbox)
        await asyncio.sleep(1000)
        raise AssertionError("the wait should have been canceled")


@virtual
async def test_adopted_task_has_a_pid_after_a_crash_during_its_start(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.runtime = _Interrupted()
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: bench.runtime.pid(ONE.id))
    bench.reports.clear()
    async with bench.task_manager():
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        assert bench.status(ONE.id).pid == bench.runtime.pid(ONE.id)


@virtual
async def test_adopted_task_gets_traffic_once_it_listens(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.driver.listening = set()
    tasks = assignment(ONE, services=(service(EndpointMode.VIP, published()),))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        await wait_until(lambda: bench.states(ONE.id) == LIFE)
    bench.driver.plans.clear()
    async with bench.task_manager():
        await wait_until(lambda: bench.driver.plans)
        await asyncio.sleep(1)
        assert phase_of(bench) is Phase.STARTING
        bench.driver.listening = {("tcp", 80)}
        await wait_until(lambda: bench.driver.connect_port(Protocol.TCP, 8080))
    bench.driver.plans.clear()
    async with bench.task_manager():
        await wait_until(lambda: bench.driver.plans)
        assert bench.driver.plans[0].ports[0].backends


@virtual
async def test_adopted_serving_task_keeps_its_traffic(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.driver.listening = set()
    tasks = assignment(ONE, services=(service(EndpointMode.VIP, published()),))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(tasks)
        # the wait for its ports timed out
        await wait_until(lambda: phase_of(bench) is Phase.NOT_LISTENING)
        await asyncio.sleep(2)
    bench.started_at += 100.0
    bench.driver.plans.clear()
    async with bench.task_manager():
        await wait_until(lambda: bench.driver.plans)
        assert bench.driver.plans[0].ports[0].backends


@virtual
async def test_host_port_conflict_rejects_only_the_new_task(tmp_path: Path) -> None:
    port = published(9090, PublishMode.HOST)
    one, two = (replace(t, host_ports=(port,)) for t in (ONE, TWO))
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(one))
        await wait_until(lambda: bench.driver.plan.ports)
        bench.driver.taken = {("tcp", 9090)}
        await wait_until(lambda: not bench.driver.plan.ports)
        task_manager.set_assignment(assignment(one, two))
        await wait_until(lambda: bench.states(TWO.id)[-1:] == [S.REJECTED])
        assert bench.status(TWO.id).error == "port 9090/tcp is already in use"
        assert bench.status(TWO.id).reason is Reason.PORT
        assert bench.states(ONE.id) == LIFE

        bench.driver.taken = set()
        took_s = await wait_until(lambda: bench.driver.plan.ports)
        assert (
            took_s >= FREE_AFTER_S - POLL_INTERVAL_S
        )  # a program that is restarted gets its port back


@virtual
async def test_task_starts_once_remote_records_have_arrived(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await asyncio.sleep(0.2)
        assert bench.states(ONE.id)[-1] is S.STARTING
        bench.ether.say(B, NET, APPLIED_KEY, b"")
        assert await wait_until(lambda: S.RUNNING in bench.states(ONE.id)) < 0.2


@pytest.mark.parametrize("delay_s", [0.3, JOIN_S_MAX - 1])
@virtual
async def test_task_waits_for_the_records_of_every_node_in_its_network(
    tmp_path: Path, delay_s: float
) -> None:
    bench, late = Bench(tmp_path, B), NodeId("late")
    bench.ether.awaited.add(late)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        bench.ether.say(B, NET, APPLIED_KEY, b"")
        await asyncio.sleep(delay_s)
        assert bench.states(ONE.id)[-1] is S.STARTING
        bench.ether.awaited.clear()
        bench.ether.say(late, NET, APPLIED_KEY, b"")
        assert await wait_until(lambda: S.RUNNING in bench.states(ONE.id)) < 0.2


@pytest.mark.parametrize("apply_s", [JOIN_S, JOIN_S_MAX])
@virtual
async def test_task_waits_until_a_slow_driver_has_applied_the_remote_records(
    tmp_path: Path, apply_s: float
) -> None:
    bench, remote = Bench(tmp_path, B), record(2)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        await asyncio.sleep(10)
        bench.driver.delay_s = apply_s
        task_manager.set_assignment(assignment(ONE))
        await asyncio.sleep(0.2)
        bench.ether.say(B, NET, remote.task, signed(B, remote))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        assert backends(bench) == [IPv4Address("10.0.1.12")]


@virtual
async def test_task_waits_for_records_that_take_several_refreshes_to_verify(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gossip_watcher, "VERIFIED_PER_REFRESH_MAX", 1)
    bench = Bench(tmp_path, B)
    for remote in map(record, range(2, 52)):
        bench.ether.say(B, NET, remote.task, signed(B, remote))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        assert len(backends(bench)) >= 50


@virtual
async def test_task_stops_waiting_for_a_node_that_becomes_suspected(tmp_path: Path) -> None:
    bench = Bench(tmp_path, B)
    bench.ether.awaited.add(B)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await asyncio.sleep(1)
        bench.ether.states[B] = MemberState.SUSPECT  # without an event, like another node's report
        assert await wait_until(lambda: S.RUNNING in bench.states(ONE.id)) < 0.2


@pytest.mark.parametrize(
    ("awaited", "state", "wait_s"),
    [
        pytest.param(set[NodeId](), MemberState.ALIVE, JOIN_S, id="alone"),
        pytest.param(set[NodeId](), None, JOIN_S, id="no handshake yet"),
        pytest.param({B}, MemberState.SUSPECT, JOIN_S, id="failed"),
        pytest.param({B}, MemberState.ALIVE, JOIN_S_MAX, id="silent"),
    ],
)
@virtual
async def test_task_starts_after_a_timeout_without_remote_records(
    tmp_path: Path, awaited: set[NodeId], state: MemberState | None, wait_s: float
) -> None:
    bench = Bench(tmp_path, B)
    bench.ether.awaited = awaited
    bench.ether.set_state(B, state)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        took_s = await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
        assert took_s == pytest.approx(wait_s, rel=0.05)


@pytest.mark.promise("egress-policy")
@virtual
async def test_task_never_starts_if_its_service_was_removed_before_it_arrived(
    tmp_path: Path,
) -> None:
    """The node cannot know the policies of that service."""
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(replace(assignment(ONE), services={}, allocations={}))
        await asyncio.sleep(60)
        assert bench.states(ONE.id)[-1] is S.STARTING
        task_manager.set_assignment(assignment())
        await wait_until(lambda: not task_manager.statuses())
        assert S.RUNNING not in bench.states(ONE.id)


class PullingRuntime(MemoryRuntime):
    """A runtime that reports progress every 0.1 s during a 5 s pull."""

    async def prepare(self, run_spec: RunSpec, on_progress: Callable[[str], None] = ignore) -> None:
        for number in range(50):
            on_progress(f"{number} MB")
            await asyncio.sleep(0.1)
        await super().prepare(run_spec, on_progress)


@virtual
async def test_pull_progress_reports_are_rate_limited(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.runtime = PullingRuntime(clock_ns=lambda: 0)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
    said = [status.message for _, status in bench.reports if status.message.endswith("MB")]
    assert said == ["21 MB", "42 MB"]


@virtual
async def test_registry_login_is_kept_in_memory_only(tmp_path: Path) -> None:
    """After a restart, a running task continues, and one that must pull waits for a manager."""
    bench = Bench(tmp_path)
    told = assignment(*(replace(t, spec=replace(t.spec, registry_auth="hush")) for t in (ONE, TWO)))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(replace(told, tasks={ONE.id: told.tasks[ONE.id]}))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
    file = StateFile(tmp_path / "worker")
    file.save(replace(file.load(), assignment=told))
    assert not any(b"hush" in it.read_bytes() for it in (tmp_path / "worker").iterdir())

    async with bench.task_manager() as task_manager:
        await asyncio.sleep(5)
        assert bench.runtime.pid(ONE.id)
        assert bench.status(TWO.id).message == AWAITS_FILES
        task_manager.set_assignment(told)
        await wait_until(lambda: S.RUNNING in bench.states(TWO.id))


@pytest.mark.parametrize("is_state_lost", [False, True])
@virtual
async def test_at_most_one_task_waits_for_a_process_that_the_managers_forgot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_state_lost: bool
) -> None:
    stop = MemoryRuntime.stop

    async def slow_stop(
        self: MemoryRuntime, task_id: str, *, signal: str, grace_s: float, **_: object
    ) -> None:
        await asyncio.sleep(60)
        await stop(self, task_id, signal=signal, grace_s=grace_s)

    monkeypatch.setattr(MemoryRuntime, "stop", slow_stop)
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(ONE))
        await wait_until(lambda: S.RUNNING in bench.states(ONE.id))
    if is_state_lost:
        (tmp_path / "worker" / "state").unlink()
    successor = replace(TWO, slot=ONE.slot, service_settings=ServiceSettings(at_most_one=True))
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(successor))
        await asyncio.sleep(59)
        assert bench.status(TWO.id).state is S.STARTING
        await wait_until(lambda: S.RUNNING in bench.states(TWO.id))


@virtual
async def test_orphaned_task_is_reported_to_managers_restored_from_a_backup(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(replace(ONE, status=TaskStatus(S.ORPHANED))))
        await asyncio.sleep(1)
        task_manager.set_assignment(assignment(replace(ONE, status=TaskStatus(S.RUNNING))))
        await asyncio.sleep(1)
        assert bench.states(ONE.id)[-1] is S.SHUTDOWN


@virtual
async def test_saved_at_most_one_task_starts_only_with_a_manager(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    told = assignment(ONE, replace(TWO, service_settings=ServiceSettings(at_most_one=True)))
    StateFile(tmp_path / "worker").save(AgentState(told, info()))
    async with bench.task_manager() as task_manager:
        await asyncio.sleep(60)
        assert bench.runtime.pid(ONE.id)
        assert not bench.runtime.pid(TWO.id)
        task_manager.set_assignment(told)
        await wait_until(lambda: S.RUNNING in bench.states(TWO.id))


@virtual
async def test_task_starts_only_after_its_check_resolves_to_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench, checked = Bench(tmp_path), task(1, health=HealthCheck(test=("CMD", "true")))
    prepare = bench.runtime.prepare

    async def prepare_slowly(spec: RunSpec, report: Callable[[str], None]) -> None:
        await asyncio.sleep(2.0)  # the sandbox is ready first
        bench.driver.failure = "busy"
        await prepare(spec, report)

    monkeypatch.setattr(bench.runtime, "prepare", prepare_slowly)
    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(assignment(checked))
        await asyncio.sleep(4.0)
        assert "start" not in bench.events
        bench.driver.failure = ""
        await asyncio.sleep(20.0)
        assert bench.status(checked.id).state is TaskState.RUNNING
    assert any(it.own_names for plan in bench.named for it in plan.sandboxes)
    assert not bench.named[-1].sandboxes[0].own_names


@virtual
async def test_changed_member_list_is_saved_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # No amount of waiting ends the pause between two writes.
    monkeypatch.setattr("cluster.agent.state_saver.SAVE_AFTER_S", 1e9)
    own, other = info(A, B).nodes
    moved = replace(other, address="192.0.2.99")
    rekeyed = replace(moved, gossip_key=b"new")
    async with Bench(tmp_path).task_manager() as task_manager:
        for nodes in ((own,), (own, other), (own, moved), (own, rekeyed), (own,)):
            task_manager.set_cluster_info(replace(info(), nodes=nodes))
            await wait_until(lambda: task_manager.saver.saved.info == task_manager.node.info)
