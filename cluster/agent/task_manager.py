"""Runs the tasks that the managers assign to this node.

Each task has its own `TaskRunner`. Networking and gossip are shared, and handled by `plan_loop`.

Invariants: tasks keep running without managers, including across a daemon restart. If the agent
finds a running task that it has no record of, it stops that task only after a manager has sent the
node's task list. Secrets and configs are held only in memory. After a restart, tasks that need them
therefore wait until a manager resends them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Network
from pathlib import Path
from typing import Annotated

from cluster.agent.endpoints.host_probe import HostProbe
from cluster.agent.endpoints.publisher import Gossip
from cluster.agent.plan.access_plan import all_policies, network_checks, with_retained_policies
from cluster.agent.plan.https_routes import HttpsRoutes
from cluster.agent.plan.plan_loop import ApplyNames, BeforeApply, LocalState, PlanLoop, PlanStats
from cluster.agent.plan.port_conflicts import ProxySocket
from cluster.agent.state_file import AgentState, StateFile, record_uptime, was_down_briefly
from cluster.agent.tasks import local_restart
from cluster.agent.tasks.container_runner import ContainerRunner, LocalContainers
from cluster.agent.tasks.files import Contents
from cluster.agent.tasks.guest_runner import GuestRunner
from cluster.agent.tasks.health_monitor import HealthChecks
from cluster.agent.tasks.listener_watch import ListenerWatch
from cluster.agent.tasks.local_task import LocalTask, Port
from cluster.agent.tasks.run_spec import NodeFacts
from cluster.agent.tasks.runner import TaskRunner
from cluster.agent.tasks.table import TaskTable, may_overlap
from cluster.aio.task_group import TaskGroup
from cluster.aio.waiting import wait_for_event
from cluster.allocation.records import Phase
from cluster.model.assignment import Assignment, ClusterInfo
from cluster.model.ids import ClusterId, FileId, NodeId, ServiceId, TaskId
from cluster.model.standalone import RESTARTING, ProcessHistory
from cluster.model.task import (
    NODE_RESTARTED,
    NODE_SHUT_DOWN,
    HealthReport,
    Task,
    TaskState,
    TaskStatus,
    guest_state,
    is_standalone,
)
from cluster.model.templates import with_hostname
from cluster.runtime.base import Exec, ExecSpec, Runtime, TaskRuntimeError
from dataplane.addressing import gateway_address, gateway_subnet
from dataplane.dns.resolv_conf import ResolvConf
from dataplane.driver import Driver
from dataplane.plan import NodePlan

logger = logging.getLogger(__name__)

STARTS_MAX = 8
"""Maximum number of tasks that start concurrently."""
STEPS_PER_TURN_MAX = 8
"""Maximum number of task runners that begin a step in one turn of the event loop.

A step takes a few milliseconds at most, so a burst of tasks does not delay probes and heartbeats.
"""
CHECKS_MAX = 4
"""Maximum number of health checks that start concurrently, to limit load on a node with many tasks.
"""
SAVE_AFTER_S = 1.0
"""Minimum interval between writes of the state file, unless a task is waiting for one."""
SAVE_REMOTE_AFTER_S = 5.0
"""Delay before saving changes that concern only other nodes' tasks (see `_essentials`).

Every node sees each such change, in several steps. A daemon that stops in order saves them at once.
"""
UNKNOWN_GRACE_S = 10.0
"""Time between the stop signal and SIGKILL for a running task that is not assigned to this node."""
UNKNOWN_RETRY_S = 5.0
UNKNOWN_ATTEMPTS_MAX = 5


@dataclass(frozen=True, slots=True)
class TaskManagerStats:
    """The task counts by state, and the counters since the daemon started."""

    tasks: Mapping[TaskState, int]
    adopted: Annotated[
        int,
        "hivewire_worker_adopted_total",
        "Tasks that were already running when the daemon started.",
    ]
    drains: Annotated[
        int,
        "hivewire_worker_drains_total",
        "Tasks removed from load balancing before they were stopped.",
    ]
    drains_timed_out: Annotated[
        int,
        "hivewire_worker_drains_timed_out_total",
        "Tasks stopped before all nodes had confirmed their removal from load balancing.",
    ]
    plan: PlanStats
    guests: Mapping[str, int] = field(default_factory=dict[str, int])
    """The number of guests, by `guest_state`."""
    restarting: Annotated[
        int,
        "hivewire_worker_containers_restarting",
        "Standalone containers that have exited and wait for a restart by their policy.",
    ] = 0


class TaskManager:
    """Runs a node's assigned tasks and maintains its data plane.

    It is the `TaskContext` of its task runners, which documents the attributes that they use.
    """

    def __init__(  # noqa: PLR0915  (one statement per attribute)
        self,
        *,
        node_id: NodeId,
        architecture: str,
        runtime: Runtime,
        driver: Driver,
        gossip: Gossip,
        apply_names: ApplyNames,
        apply_routes: Callable[[HttpsRoutes, Contents], Awaitable[AbstractSet[int] | None]],
        report: Callable[[TaskId, TaskStatus], None],
        wait_until_committed: Callable[[TaskId], Awaitable[None]],
        state_directory: Path,
        boot_id: str,
        probe_host: HostProbe,
        now: Callable[[], float],
        proxy_ports: AbstractSet[ProxySocket] = frozenset(),
        on_yield: Callable[[], None] = lambda: None,
        before_apply: BeforeApply | None = None,
        on_event: Callable[[Task, str, Mapping[str, str]], None] = lambda _task, _action, _more: (
            None
        ),
    ) -> None:
        """Create the task manager and load its saved state. It starts nothing before `run`.

        Args:
            node_id: This node's ID.
            architecture: The host's architecture, as printed by `uname -m`.
            runtime: Runs the tasks' processes.
            driver: Applies plans to the data plane.
            gossip: This node's gossip peer, which the caller runs.
            apply_names: Loads a plan's names into the DNS server.
            apply_routes: Configures the HTTPS proxy with routes and the available secrets.
            report: Queues a task's new status for the managers. Must not block.
            wait_until_committed: Returns once the managers have committed a task's last report.
            state_directory: The directory for the state file, created if necessary.
            boot_id: Identifies the host's current boot.
            probe_host: Checks whether the host of a dead member still responds.
            now: Returns the Unix time in seconds.
            proxy_ports: The ports on which the previous daemon's HTTPS proxy listens.
            on_yield: Called when the set of published ports that host programs occupy changes.
            before_apply: See `BeforeApply`.
            on_event: Called with a task, one of Docker's container events, and its attributes.
        """
        self._node_id = node_id
        self._architecture = architecture
        self._resolv_conf = ResolvConf()
        self.runtime = runtime
        self._report = report
        self.wait_until_committed = wait_until_committed
        self.emit = on_event
        self.now = now
        self.starts = asyncio.Semaphore(STARTS_MAX)
        self._turns = asyncio.Semaphore(STEPS_PER_TURN_MAX)
        self._next_update: asyncio.Handle | None = None
        self._local: LocalState | None = None
        """The state that the plan loop has."""
        self.health_checks = HealthChecks(asyncio.Semaphore(CHECKS_MAX), now)
        self._directory = state_directory
        self._file = StateFile(state_directory)
        self.saved = self._file.load()
        """The contents of the state file."""
        self._boot_id = boot_id
        self.has_rebooted = self.saved.predates(boot_id)
        """Whether the host has rebooted since the state file was written."""
        self.was_down_briefly = was_down_briefly(state_directory, now())
        self.is_shutting_down = False
        self._tasks = TaskTable()
        self._info = self.saved.info
        self._received: Assignment | None = None
        """The last assignment from a manager, without secrets and configs."""
        self.contents: Contents = {}
        """The secrets and configs of that assignment."""
        self._unknown = set[str]()
        """Tasks that exist in the runtime but have not appeared in an assignment."""
        self._stopping_unknown = set[str]()
        """Unknown tasks that are being stopped and may still be running."""
        self._has_begun = False
        """Whether the runtime's existing tasks have been listed."""
        self._is_leaving = False
        self._group: TaskGroup | None = None
        self._unsaved = asyncio.Event()
        self._awaited = asyncio.Event()
        """Set when a task is waiting for the state file to be written."""
        self.save_error = ""
        self._emptied = asyncio.Event()
        self._adopted = 0
        self.network = PlanLoop(
            node_id,
            driver=driver,
            gossip=gossip,
            apply_names=apply_names,
            apply_routes=lambda edges: apply_routes(edges, self.contents),
            on_change=self._wake,
            remembered=self.saved.gossip_view,
            probe_host=probe_host,
            has_predecessor=self.saved.assignment is not None,
            proxy_ports=proxy_ports,
            on_yield=on_yield,
            before_apply=before_apply,
        )
        """Maintains the tasks' data plane and endpoints. Other classes only read its state."""
        self._listeners = ListenerWatch(self._tasks, driver, self.changed)
        self.drains = self.network.drains
        self.containers = LocalContainers(self._tasks, self)

    def saved_tasks(self) -> list[Task]:
        """Return the tasks in the state file, each with its saved status."""
        tasks = (self.saved.assignment or Assignment()).tasks.values()
        return [replace(it, status=self.saved.statuses.get(it.id, it.status)) for it in tasks]

    async def run(self) -> None:
        """Run the tasks until canceled. Call it only once.

        Tasks and their connections keep running after it returns.
        """
        try:
            async with TaskGroup() as group:
                self._group = group
                self._unknown.update(await self.runtime.adopt())
                self._has_begun = True
                if self.saved.assignment is not None:
                    self._take(self.saved.assignment)
                if self._received is not None:
                    self._take(self._received)
                group.create_task(self.network.run())
                group.create_task(self._listeners.run())
                group.create_task(self._save_changes())
                group.create_task(record_uptime(self._directory, self.now))
        finally:
            self._group = None
            if (state := self._unsaved_state()) is not None:
                try:
                    self._file.save(state)
                except OSError as error:
                    logger.warning("failed to save worker state: error=%s", error)

    def set_assignment(self, assignment: Assignment) -> None:
        """Apply a complete assignment from a manager. May be called before `run`.

        The assignment is ignored while the node is leaving the cluster.
        """
        if self._is_leaving:
            return
        self.contents = assignment.files
        assignment = with_retained_policies(assignment, self._received or self.saved.assignment)
        self._received = assignment = replace(assignment, files={})
        if self._group is not None and self._has_begun:
            self._take(assignment)

    def set_cluster_info(self, info: ClusterInfo) -> None:
        """Apply the cluster's node list, keys and settings. May be called before `run`."""
        self._info = info
        self._update()
        self._wake()

    async def leave(self) -> None:
        """Stop and remove all tasks, tear down the data plane, and wait until that is done.

        `run` must be running, and keeps running afterwards.
        """
        self.set_assignment(Assignment())
        self._is_leaving = True
        self._update()
        await self._emptied.wait()

    def shut_down(self) -> None:
        """Begin to drain and stop all tasks, and start no more. This needs no manager."""
        self.is_shutting_down = True
        for runner in self._tasks.runners.values():
            runner.local.interruption = runner.local.interruption or NODE_SHUT_DOWN
        self._awaited.set()
        self._wake()

    def cancel_shutdown(self) -> None:
        """Allow tasks to start again after `shut_down`. Tasks already stopping still stop."""
        self.is_shutting_down = False
        for local in (runner.local for runner in self._tasks.runners.values()):
            if not local.is_started and not local.is_adopting:
                local.interruption = ""
        self._wake()

    @property
    def has_processes(self) -> bool:
        """Whether any task may still be running, or is being started."""
        tasks = (runner.local for runner in self._tasks.runners.values())
        return not self._has_begun or any(it.may_have_process for it in tasks)

    @property
    def has_last_replica(self) -> bool:
        """Whether this node has the only serving replica of a service that could run elsewhere."""
        endpoints = (it for scope in self.network.reading.endpoints.values() for it in scope)
        served = {it.record.service for it in endpoints if it.record.phase is Phase.SERVING}
        return not served.issuperset(self._tasks.movable_services())

    def statuses(self) -> dict[TaskId, TaskStatus]:
        """Return the current status of every task on this node."""
        return self._tasks.statuses()

    def health(self, task_id: TaskId) -> HealthReport:
        """Return a local task's health status and its most recent health check results."""
        runner = self._tasks.runners.get(task_id)
        return HealthReport() if runner is None else runner.local.health

    async def execute(self, task_id: TaskId, spec: ExecSpec) -> Exec:
        """Start an exec process in a task on this node.

        Raises:
            TaskRuntimeError: If the task is not on this node, or the process cannot be started.
        """
        runner = self._tasks.runners.get(task_id)
        if runner is None:
            raise TaskRuntimeError(f"task {task_id} is not on this node")
        return await runner.execute(spec)

    def tunnel_key(self, task_id: str) -> bytes:
        """Return a WireGuard guest's private key, or empty bytes until a manager sends it."""
        content = self.contents.get(FileId(task_id))
        return b"" if content is None else content.data

    def assignment(self, only: Collection[TaskId] = ()) -> Assignment:
        """Return this node's assignment, with each task's latest status and expanded hostname.

        With `only`, all other tasks are omitted.
        """
        node, runners = self.node_facts(), self._tasks.runners
        found = (runners[it].local for it in sorted(only or runners) if it in runners)
        tasks = {
            it.task.id: replace(
                with_hostname(it.task, node.hostname, node.architecture), status=it.status
            )
            for it in found
        }
        return replace(self._tasks.assignment or Assignment(), tasks=tasks)

    @property
    def subnet(self) -> IPv4Network | None:
        """The subnet in which this node's tasks get addresses for egress and published ports.

        None if no manager has sent it yet.
        """
        nodes = () if self._info is None else self._info.nodes
        own = next((node for node in nodes if node.id == self._node_id), None)
        if self._info is None or own is None:
            return None
        return gateway_subnet(own.index, IPv4Network(self._info.gateway_pool))

    def stats(self) -> TaskManagerStats:
        """Return the task counts by state, and the drain and data plane counters."""
        guests = (it.local for it in self._tasks.runners.values() if it.local.task.guest)
        return TaskManagerStats(
            tasks=Counter(status.state for status in self._tasks.statuses().values()),
            adopted=self._adopted,
            drains=self.drains.finished,
            drains_timed_out=self.drains.timed_out,
            plan=self.network.stats(),
            guests=Counter(guest_state(replace(it.task, status=it.status)) for it in guests),
            restarting=sum(it.message == RESTARTING for it in self._tasks.statuses().values()),
        )

    # The methods of `TaskContext`.

    def declared_ports(self, task: TaskId) -> AbstractSet[Port]:
        """See `TaskContext`."""
        return self._tasks.declared_ports(task)

    def stop_delay_s(self, service: ServiceId) -> float:
        """See `TaskContext`."""
        return self._tasks.stop_delay_s(service)

    def is_saved(self, task: TaskId, run: int = 0) -> bool:
        """See `TaskContext`."""
        assignment, status = self.saved.assignment, self.saved.statuses.get(task)
        has_run = not run or (status is not None and status.run == run)
        return assignment is not None and task in assignment.tasks and has_run

    def may_restart(self, task: Task) -> bool:
        """See `TaskContext`."""
        return local_restart.is_allowed(task, self._tasks.service_of(task))

    def is_superseded(self, task: Task) -> bool:
        """See `TaskContext`."""
        return local_restart.is_superseded(task, self.network.reading.endpoints)

    def node_facts(self) -> NodeFacts:
        """See `TaskContext`."""
        info = self._info or ClusterInfo(ClusterId(""))
        own = next((node for node in info.nodes if node.id == self._node_id), None)
        if own is None:
            return NodeFacts()
        return NodeFacts(
            hostname=own.hostname,
            architecture=self._architecture,
            gateway=str(gateway_address(own.index, IPv4Network(info.gateway_pool))),
            resolvers=tuple(address for address, _ in self._resolv_conf.read()),
            search=self._resolv_conf.read_search(),
        )

    def may_overlap(self, task: Task) -> bool:
        """See `TaskContext`."""
        others = (runner.local for runner in self._tasks.runners.values())
        is_uncertain = self._received is None or bool(self._stopping_unknown)
        return may_overlap(task, others, is_uncertain=is_uncertain)

    def is_shutdown_near(self) -> bool:
        """See `TaskContext`."""
        nodes = () if self._info is None else self._info.nodes
        is_announced = any(it.id == self._node_id and it.is_shutting_down for it in nodes)
        return is_announced or self.is_shutting_down

    def changed(self, task_id: TaskId) -> None:
        """See `TaskContext`."""
        if task_id not in self._tasks.runners:
            return  # removed while a background coroutine was still watching it
        self._update_soon()  # first, so that the records are published before the report is sent
        status = self._tasks.to_report(task_id)
        if status is not None:
            self._report(task_id, status)
            if status.run and not self.is_saved(task_id, status.run):
                self._awaited.set()
        if self._tasks.runners[task_id].local.exit is not None:
            for runner in self._tasks.runners.values():  # see `may_overlap`
                if runner.local.status.state is TaskState.STARTING and not runner.local.is_started:
                    runner.wake()

    async def take_turn(self) -> None:
        """See `TaskContext`."""
        async with self._turns:
            await asyncio.sleep(0)  # callbacks run in order, so a scheduled update comes first

    def spawn(self, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """See `TaskContext`."""
        if self._group is None:
            raise RuntimeError("the task manager is not running")
        return self._group.create_task(coroutine)

    def _take(self, assignment: Assignment) -> None:
        """Reconcile the local tasks with `assignment`."""
        for task in self._tasks.take(assignment):
            self._begin(task)
        if any(not self.is_saved(task) for task in assignment.tasks):
            self._awaited.set()
        if all_policies(assignment) != all_policies(self.saved.assignment):
            self._awaited.set()  # a daemon that restarts without a manager applies the saved ones
        for task_id, status in self._tasks.ahead_of(assignment).items():
            self._report(task_id, status)
        if self._received is not None:
            for unknown in sorted(self._unknown):
                self.spawn(self._remove_unknown(unknown))
            self._stopping_unknown |= self._unknown
            self._unknown.clear()
        self._wake()
        self._update()

    def _begin(self, task: Task) -> None:
        saved = self.saved.statuses.get(task.id, task.status)
        status = max(saved, task.status, key=lambda s: (s.state, s.restarts))
        if saved.run != task.status.run:
            status = saved  # the runner begins the new run
        local = LocalTask(task, status, history=self.saved.histories.get(task.id, ProcessHistory()))
        local.is_adopting = task.id in self._unknown or status.state is TaskState.RUNNING
        local.interruption = self._interruption(local)
        self._unknown.discard(task.id)
        kind = ContainerRunner if is_standalone(task) else TaskRunner
        runner = (kind if task.guest is None else GuestRunner)(self, local)
        self._tasks.runners[task.id] = runner
        self.spawn(self._run(runner))

    def _interruption(self, local: LocalTask) -> str:
        if local.is_adopting:
            if saved := self.saved.interruptions.get(local.task.id):
                return saved
            if self.has_rebooted and not self.runtime.pid(local.task.id):
                return NODE_RESTARTED
        return NODE_SHUT_DOWN if self.is_shutting_down else ""

    async def _run(self, runner: TaskRunner | GuestRunner) -> None:
        local = runner.local
        if local.is_adopting:
            await self.take_turn()
            await runner.adopt()
            self._adopted += local.has_process
            self._update_soon()
        await runner.run()
        self._tasks.forget(local.task.id)
        self._update_soon()

    async def _remove_unknown(self, task_id: str) -> None:
        logger.warning("removing task that is not assigned to this node: task=%s", task_id)
        for _ in range(UNKNOWN_ATTEMPTS_MAX):
            try:
                await self.runtime.stop(task_id, signal="SIGTERM", grace_s=UNKNOWN_GRACE_S)
                self._stopping_unknown.discard(task_id)
                self._wake()
                await self.runtime.remove(task_id)
            except Exception:
                logger.exception("failed to remove unassigned task, retrying: task=%s", task_id)
                await asyncio.sleep(UNKNOWN_RETRY_S)
            else:
                return

    def _update_soon(self) -> None:
        """Schedule one `_update` for all changes in this turn of the event loop."""
        self._next_update = self._next_update or asyncio.get_running_loop().call_soon(self._update)

    def _update(self) -> None:
        """Pass the local state to the plan loop if it has changed, once all tasks are adopted."""
        self._next_update = None
        self._unsaved.set()
        self._check_emptied()
        assignment = self._tasks.assignment
        if assignment is None or self._info is None or self._tasks.is_adopting:
            return
        local = LocalState(
            assignment,
            self._info,
            self._tasks.sandboxes(),
            self._tasks.phases(),
            frozenset(self.contents),
            self._is_leaving,
            self._tasks.checked_hosts(),
        )
        if local != self._local:
            self.network.update(local)
            self._local = local

    def _wake(self) -> None:
        """Make the runners of all tasks that are not settled reevaluate their next step."""
        self._unsaved.set()
        self._check_emptied()
        for runner in self._tasks.runners.values():
            if not runner.local.is_settled:
                runner.wake()

    def _check_emptied(self) -> None:
        has_plan = self._info is not None and self.network.plan != NodePlan()
        if self._is_leaving and not self._tasks.runners and not has_plan:
            self._emptied.set()

    async def _save_changes(self) -> None:
        clock = asyncio.get_running_loop().time
        due_at: float | None = None
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(due_at):
                    await self._unsaved.wait()
            self._unsaved.clear()
            self._awaited.clear()
            state = self._unsaved_state()
            due_at = None if state is None else due_at or clock() + SAVE_REMOTE_AFTER_S
            is_due = due_at is not None and clock() >= due_at
            if state is not None and (is_due or _essentials(state) != _essentials(self.saved)):
                await self._save(state)
                due_at = due_at if self.save_error else None
            await wait_for_event(self._awaited, SAVE_AFTER_S)

    async def _save(self, state: AgentState) -> None:
        try:
            await asyncio.to_thread(self._file.save, state)
        except OSError as error:
            if str(error) != self.save_error:  # a full disk repeats the error every second
                logger.warning("failed to save worker state, retrying: error=%s", error)
            self.save_error = str(error)
        else:
            self.saved, self.save_error = state, ""
        self._wake()

    def _unsaved_state(self) -> AgentState | None:
        """Return the state to save, or None if the file is up to date."""
        if not self._has_begun:
            return None
        state = AgentState(
            self._received or self.saved.assignment,
            self._info,
            self._tasks.statuses(),
            self.network.gossip_view,
            boot_id=self._boot_id,
            interruptions=self._tasks.interruptions(),
            histories=self._tasks.histories(),
        )
        return None if state == self.saved else state


def _essentials(state: AgentState) -> object:
    """Return the parts of the state whose changes must be saved promptly, for comparison.

    The other nodes' records and the directory are omitted: a restarted daemon relies on them only
    while their sources are unreachable. It must know whose records to wait for, though, and which
    networks require source checks.
    """
    assignment, view = state.assignment, state.gossip_view
    return (
        replace(state, assignment=None, gossip_view=replace(view, records={})),
        assignment and (replace(assignment, directory={}), network_checks(assignment)),
        {scope: {it.owner for it in records} for scope, records in view.records.items()},
    )
