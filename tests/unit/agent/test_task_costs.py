"""How the task manager's work grows with the number of tasks on its node."""

import asyncio
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.agent.plan.local_state import LocalState
from cluster.agent.plan.plan_loop import PlanLoop
from cluster.agent.state_file import AgentState, StateFile
from cluster.agent.tasks import state_machine
from cluster.agent.tasks.local_task import LocalTask
from cluster.endpoint_records.records import Phase
from cluster.model.assignment import Assignment, DirectoryEntry
from cluster.model.ids import ServiceId
from cluster.model.task import NODE_SHUT_DOWN, TaskState, TaskStatus
from cluster.runtime.base import Exit
from tests.support.operations import count_calls
from tests.unit.agent.bench import Bench
from tests.unit.agent.objects import (
    NET,
    B,
    desire,
    info,
    record,
    replicas,
    signed,
    task,
)
from tests.unit.polling import wait_until
from tests.unit.virtual_time import virtual

SIZES = (20, 40)
SHARED_FACTS = ("has_sandbox", "has_names", "has_files", "is_remembered", "may_overlap")


class Work:
    """Counts the runners' steps and the updates of the plan's inputs, by event loop turn."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.steps, self.updates = Counter[int](), Counter[int]()
        self._turn = 0
        next_step, update = state_machine.next_step, PlanLoop.update

        def count_step(view: state_machine.TaskView) -> state_machine.Step:
            self._count(self.steps)
            return next_step(view)

        def count_update(loop: PlanLoop, local: LocalState) -> None:
            self._count(self.updates)
            update(loop, local)

        monkeypatch.setattr(state_machine, "next_step", count_step)
        monkeypatch.setattr(PlanLoop, "update", count_update)

    def _count(self, counter: Counter[int]) -> None:
        counter[self._turn] += 1
        asyncio.get_running_loop().call_soon(self._end_turn, self._turn)

    def _end_turn(self, turn: int) -> None:
        self._turn = max(self._turn, turn + 1)


async def reach(bench: Bench, told: Assignment, state: TaskState) -> None:
    await wait_until(lambda: all(state in bench.states(it) for it in told.tasks))
    await asyncio.sleep(5)


@pytest.mark.promise("incremental-work")
@virtual
async def test_burst_of_tasks_does_not_lengthen_a_turn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    work, longest = Work(monkeypatch), list[tuple[int, int]]()
    for size in SIZES:
        bench, told = Bench(tmp_path / str(size)), replicas(size)
        async with bench.task_manager() as task_manager:
            task_manager.set_cluster_info(info())
            task_manager.set_assignment(told)
            await reach(bench, told, TaskState.RUNNING)
        async with bench.task_manager() as task_manager:
            await wait_until(lambda: task_manager.network.plan is not None)
            task_manager.set_assignment(desire(told, TaskState.SHUTDOWN, *range(1, size + 1)))
            await reach(bench, told, TaskState.SHUTDOWN)
        longest.append((max(work.steps.values()), max(work.updates.values())))
    assert max(steps for steps, _ in longest) < min(SIZES)
    assert max(updates for _, updates in longest) <= 2


@pytest.mark.promise("incremental-work")
@virtual
async def test_one_more_task_costs_the_others_no_step_and_no_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    work, costs = Work(monkeypatch), list[tuple[int, int, int]]()
    for size in (2, 12):
        bench, told = Bench(tmp_path / str(size)), replicas(size)
        async with bench.task_manager() as task_manager:
            task_manager.set_cluster_info(info())
            task_manager.set_assignment(told)
            await reach(bench, told, TaskState.RUNNING)
            work.steps.clear()
            reported = len(bench.reports)
            more = replicas(size + 1)
            task_manager.set_assignment(replace(more, tasks=more.tasks | told.tasks))
            await reach(bench, more, TaskState.RUNNING)
            with count_calls() as calls:
                task_manager.assignment([task(1).id])
            costs.append((work.steps.total(), len(bench.reports) - reported, calls.total))
    (steps, *others), (more_steps, *more_others) = costs
    assert more_steps < steps + 10  # the thread that saves the state varies the number of wakeups
    assert more_others == others


@virtual
async def test_remote_service_costs_the_local_tasks_only_a_scan(tmp_path: Path) -> None:
    costs = list[int]()
    for size in (2, 22):
        bench, told = Bench(tmp_path / str(size)), replicas(size)
        async with bench.task_manager() as task_manager:
            task_manager.set_cluster_info(info())
            task_manager.set_assignment(told)
            await reach(bench, told, TaskState.RUNNING)
            with count_calls() as calls:
                task_manager.set_assignment(with_entry(told, DirectoryEntry("db")))
                await asyncio.sleep(0)
                await asyncio.sleep(0)
            costs.append(calls.total)
            await asyncio.sleep(0.1)
            assert "db" in {it.name for it in bench.driver.plan.networks[0].names}
    assert costs[1] - costs[0] < 20 * 45


def with_entry(told: Assignment, entry: DirectoryEntry) -> Assignment:
    return replace(told, directory={NET: {ServiceId(entry.name): entry}})


@virtual
async def test_remote_changes_are_saved_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saves = list[AgentState]()

    def save(_: StateFile, state: AgentState) -> None:
        saves.append(state)

    monkeypatch.setattr(StateFile, "save", save)
    bench, told = Bench(tmp_path, B), replicas(1)

    async def publish(number: int, phase: Phase) -> None:
        bench.ether.say(B, NET, task(number).id, signed(B, record(number, phase)))
        await asyncio.sleep(1.2)

    async with bench.task_manager() as task_manager:
        task_manager.set_cluster_info(info())
        task_manager.set_assignment(told)
        await reach(bench, told, TaskState.RUNNING)
        await asyncio.sleep(10)
        saves.clear()
        await publish(2, Phase.SERVING)
        assert len(saves) == 1, "a restarted daemon must wait for this node's records"

        task_manager.set_assignment(with_entry(told, DirectoryEntry("db")))
        await publish(3, Phase.STARTING)
        await publish(3, Phase.SERVING)
        await asyncio.sleep(5)
        assert len(saves) == 2
        assert saves[-1].gossip_view == task_manager.network.gossip_view

        task_manager.set_assignment(with_entry(told, DirectoryEntry("db", is_restricted=True)))
        await asyncio.sleep(1.2)
        assert len(saves) == 3, "source checks must survive a crash"
        await publish(3, Phase.DRAINING)
    assert saves[-1].gossip_view == task_manager.network.gossip_view


@given(st.fixed_dictionaries(dict.fromkeys(SHARED_FACTS, st.booleans())), st.data())
def test_settled_task_only_waits(facts: dict[str, Any], data: st.DataObject) -> None:
    """Waking only the other runners therefore has the same effect as waking all."""
    for state in TaskState:
        desired = data.draw(st.sampled_from((TaskState.RUNNING, TaskState.SHUTDOWN)))
        own: dict[str, Any] = {
            "is_deleted": data.draw(st.booleans()),
            "is_started": not data.draw(st.booleans()),
            "exit": data.draw(st.sampled_from((None, Exit(1)))),
            "interruption": data.draw(st.sampled_from(("", NODE_SHUT_DOWN))),
        }
        local = LocalTask(task(desired=desired), TaskStatus(state), **own)
        view = state_machine.TaskView(state, desired, may_restart=bool(own["exit"]), **own, **facts)
        assert not local.is_settled or state_machine.next_step(view) == state_machine.Wait()
