"""An object that makes a consumer raise affects neither other objects nor the daemon."""

import asyncio
import pkgutil
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from random import Random

import pytest

from cluster.control.liveness import LivenessInputs
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import Role
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.model.task import Task, TaskState, TaskStatus
from cluster.node.manager.leader import Leader
from cluster.state.changes import PutCluster, PutNode, PutService, PutTask
from tests.fakes.backend import START, MemoryBackend, make_node
from tests.unit.api.caller import container, serving
from tests.unit.dispatch.control_plane import Manager, World, running, session_of
from tests.unit.polling import wait_until

pytestmark = pytest.mark.promise("worker-input")

BAD, GOOD = ServiceId("b" * 25), ServiceId("g" * 25)
SPEC = TaskSpec("host")


def inject(monkeypatch: pytest.MonkeyPatch, function: str, bad: str = BAD) -> None:
    """Make a function of `cluster` raise for one object, and for the tasks of that service."""
    original = pkgutil.resolve_name(f"cluster.{function}")

    def faulty(*args: object, **kwargs: object) -> object:
        if any(bad in (it, getattr(it, "id", ""), getattr(it, "service", "")) for it in args):
            raise OverflowError("injected")
        return original(*args, **kwargs)

    monkeypatch.setattr(f"cluster.{function}", faulty)


@pytest.mark.parametrize(
    "function",
    [
        "control.orchestrator._decide_service",
        "control.orchestrator.due_at",
        "control.ipam.allocator._Endpoints.allocate",
        "control.ipam.allocator._allocate_task",
        "control.scheduler.assign._Scheduler._choose",
        "control.reaper._deletable",
        "state.tasks.TasksDraft.put",
    ],
)
async def test_leader_schedules_other_services_when_one_fails(
    function: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    world = World(tmp_path, lambda: START)

    def liveness_inputs(_: float) -> LivenessInputs:
        return LivenessInputs(START, {}, ())

    leader = Leader(
        replica=world.replica, proposer=world.proposer,
        liveness_inputs=liveness_inputs, clock=world.clock,
        rng=Random(1),
    )  # fmt: skip
    node = make_node(NodeId("w" * 25), "w1", Role.WORKER)
    services = (PutService(Service(it, ServiceSpec(it, SPEC))) for it in (BAD, GOOD))
    await world.propose(PutCluster(world.cluster), PutNode(node), *services)
    inject(monkeypatch, function)
    async with asyncio.TaskGroup() as group:
        leading = group.create_task(leader.run())
        await wait_until(lambda: "injected" in caplog.text)
        await wait_until(
            lambda: any(it.service == GOOD and it.node for it in world.snapshot().tasks.values())
        )
        leading.cancel()


async def test_session_delivers_tasks_when_one_allocation_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(tmp_path, lambda: datetime.now(UTC).timestamp(), heartbeat_period_s=1.0)
    manager, worker = Manager(world), world.certify(Role.WORKER)
    inject(monkeypatch, "endpoint_records.issue.Issuer.issue")
    async with running(manager):
        await world.add_node(worker, Role.WORKER)
        for it in (BAD, GOOD):
            task = Task(TaskId(it), it, it, SPEC, node=worker.node)
            await world.propose(PutTask(replace(task, status=TaskStatus(TaskState.ASSIGNED))))
        async with session_of(worker, [manager.at]) as (_, agent):
            await wait_until(lambda: bool(agent.assignments))
            assert set(agent.assignments[-1].tasks) == {TaskId(BAD), TaskId(GOOD)}


@pytest.mark.parametrize(
    ("path", "function"),
    [
        ("/tasks", "api.docker_json.task.TaskViews.of"),
        ("/services", "api.swarm.services.service_view"),
        ("/nodes", "api.swarm.nodes.node_view"),
        ("/networks", "api.swarm.networks.network_view"),
    ],
)
async def test_list_omits_and_logs_object_that_cannot_be_rendered(
    path: str, function: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(MemoryBackend()) as api:
        await api.post("/swarm/init", {})
        for name in ("one", "two"):
            await api.post("/services/create", {**container(), "Name": name}, 201)
        *others, last = await api.get(path)
        bad = last.get("ID") or last["Id"]
        inject(monkeypatch, function, bad)
        assert await api.get(path) == await api.get(path) == others
        assert sum(bad in message for message in caplog.messages) == 1
