"""Prepares a node for a host shutdown, and reports a recent reboot to the managers.

The node announces the shutdown to the managers and then stops its tasks. Invariants:

- Tasks are stopped even if no manager is reachable, because every wait for other nodes has a
  timeout.
- The shutdown state is kept only in memory, so a restarted daemon registers as a normal node again.
  It outlasts a restart of the member within the daemon.

Source: `docs/design/node-lifecycle.md`.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, replace

from cluster.agent.task_manager import TaskManager
from cluster.model.errors import ClusterError, UnavailableError
from cluster.model.ids import NodeId
from cluster.model.node import NodeDescription, NodeState
from cluster.model.task import TaskState
from cluster.node.manager.runner import Manager
from cluster.node.member.agent import Agent

logger = logging.getLogger(__name__)

MANAGER_TIMEOUT_S = 5.0
"""Maximum wait for the managers to record that this node is shutting down or has stopped tasks.

It is long enough for the managers to elect a new leader first.
"""
JUST_REBOOTED_S = 180.0
"""How long a node tells the managers that its host has just rebooted.

During this time, the scheduler limits the number of replicas that it places on the node. The value
equals the time that the scheduler waits for missing nodes after a restart of the whole cluster.
"""
SUCCESSORS_MAX = 2
"""Maximum number of managers to which a leader tries to transfer leadership."""
RELAY_S = 0.3
"""Final delay before a host shuts down, so that the other nodes learn of the shutdown too."""
POLL_S = 0.05


@dataclass(slots=True)
class ShutdownState:
    """The progress of a shutdown, which the successive members of one daemon share."""

    has_begun: bool = False
    had_session: bool = False
    """Whether a manager was connected at the beginning. If so, its silence may be only a delay."""
    stops_tasks: bool = False

    def clear(self) -> None:
        """Let the next member start as a normal node."""
        self.has_begun = self.had_session = self.stops_tasks = False


class ShutdownCoordinator:
    """Performs a member's orderly shutdown, and tracks whether its host has just rebooted."""

    def __init__(
        self,
        node: NodeId,
        agent: Agent,
        manager: Callable[[], Manager | None],
        state: ShutdownState,
    ) -> None:
        """Apply `state` to an agent that does not run yet, so that no task starts in between."""
        self._state = state
        self._has_stopped = False
        self._node = node
        self._agent = agent
        self._manager = manager
        self._has_just_rebooted = agent.tasks.saver.has_rebooted
        if state.has_begun:
            agent.readiness.begin_stop()
        if state.stops_tasks:
            agent.tasks.shut_down()

    def annotate(self, description: NodeDescription) -> NodeDescription:
        """Return the node description with the shutdown and reboot flags set."""
        return replace(
            description,
            is_shutting_down=self._state.has_begun,
            has_just_rebooted=self._has_just_rebooted,
        )

    async def run(self) -> None:
        """Report a recent host reboot to the managers for `JUST_REBOOTED_S` seconds, then stop.

        The method itself keeps running until it is canceled.
        """
        try:
            if self._has_just_rebooted:
                await self._agent.has_session.wait()
                await asyncio.sleep(JUST_REBOOTED_S)
                self._has_just_rebooted = False
                self._agent.announce()
            await asyncio.Event().wait()
        finally:
            self._has_stopped = True  # `prepare` must not wait for an agent that has stopped

    async def prepare(self, move_timeout_s: float) -> None:
        """Tell the managers about the host shutdown, stop all tasks, and transfer Raft leadership.

        It is safe to call this more than once.

        Args:
            move_timeout_s: If this node runs the last serving replica of a service, the maximum
                wait for a replacement on another node before that replica is stopped.

        Raises:
            UnavailableError: If the shutdown was canceled meanwhile.
        """
        agent = self._agent
        hook_handover_s = agent.floating.hook_handover_s
        if not self._state.has_begun:
            logger.info("preparing for shutdown")
            self._state.has_begun = True
            self._state.had_session = self._has_session()
            agent.readiness.begin_stop()
            await agent.client.disconnect()  # the description is sent when a session begins
        if not await self._wait(self._is_announced, MANAGER_TIMEOUT_S):
            logger.warning(
                "no manager confirmed that this host is shutting down, continuing anyway"
            )
        if not await self._wait(lambda: not self._awaits_move(), move_timeout_s):
            logger.warning(
                (
                    "timed out waiting for replacements on other nodes, stopping this node's "
                    "replicas for shutdown: timeout_s=%g"
                ),
                move_timeout_s,
            )
        await self._divert_traffic(hook_handover_s)
        if agent.is_started:
            await self._stop_tasks(agent.tasks)
        await self._hand_over()
        await asyncio.sleep(RELAY_S)
        logger.info("ready for shutdown")

    async def cancel(self) -> None:
        """Cancel the preparation for a host shutdown, so that this node accepts tasks again.

        Tasks that are already stopping still stop, and the managers replace them.
        """
        if not self._state.has_begun:
            return
        logger.info("shutdown canceled")
        self._state.clear()
        self._agent.readiness.cancel_stop()
        self._agent.tasks.cancel_shutdown()
        await self._agent.client.disconnect()

    def _has_session(self) -> bool:
        return self._agent.client.stats().manager is not None

    def _is_announced(self) -> bool:
        return any(it.id == self._node and it.is_shutting_down for it in self._agent.info.nodes)

    def _remaining_nodes(self) -> list[NodeId]:
        """Return the other nodes that are ready and not shutting down."""
        return [
            node.id
            for node in self._agent.info.nodes
            if node.state is NodeState.READY and not node.is_shutting_down and node.id != self._node
        ]

    def _awaits_move(self) -> bool:
        tasks = self._agent.tasks
        has_manager = self._state.had_session or self._has_session() or self._is_announced()
        return bool(has_manager and self._remaining_nodes() and tasks.has_last_replica)

    async def _divert_traffic(self, hook_handover_s: float) -> None:
        await self._agent.divert_traffic()
        await self._agent.readiness.wait_since_stop(hook_handover_s)
        await self._wait(lambda: True, 0.0)  # raises if the shutdown was canceled meanwhile

    async def _stop_tasks(self, tasks: TaskManager) -> None:
        def is_reported() -> bool:
            is_running = any(it.state is TaskState.RUNNING for it in tasks.statuses().values())
            return not is_running and not self._agent.client.stats().statuses_waiting

        self._state.stops_tasks = True
        tasks.shut_down()
        # Each task's grace period bounds this wait.
        await self._wait(lambda: not tasks.has_processes, math.inf)
        if not await self._wait(is_reported, MANAGER_TIMEOUT_S):
            logger.warning("failed to report the stopped tasks: no manager confirmed them")

    async def _hand_over(self) -> None:
        manager = self._manager()
        if manager is None:
            return
        voters = manager.raft.members().keys() - self._agent.dead_nodes()
        successors = [it for it in self._remaining_nodes() if it in voters]
        for successor in successors[:SUCCESSORS_MAX]:
            if not manager.raft.is_leader:
                return
            try:
                await manager.raft.transfer_leadership(successor)
            except ClusterError as error:
                logger.warning("failed to hand over leadership: to=%s error=%s", successor, error)
            else:
                logger.info("leadership handed over: to=%s", successor)

    async def _wait(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Return whether the condition held in time. Raises UnavailableError if canceled."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_s
        while self._state.has_begun and not self._has_stopped:
            if (is_met := condition()) or clock() >= deadline:
                return is_met
            await asyncio.sleep(POLL_S)
        raise UnavailableError("failed to prepare for shutdown: it was canceled")
