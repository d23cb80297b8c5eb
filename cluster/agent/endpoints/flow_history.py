"""Reads the connections of this node's tasks, and keeps those of tasks that have ended.

The kernel's records end with a sandbox, so they are copied just before it is removed. The copy is
in memory, and lasts until the managers delete the task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from pathlib import Path

from dataplane.dns.history import Lookups
from dataplane.flows import RECORDS_MAX, NodeFlows, SandboxFlows, fair_shares
from dataplane.kernel.flow_reader import FlowReader
from dataplane.kernel.names import NETNS_DIRECTORY
from dataplane.plan import NodePlan, Sandbox

COPY_TIMEOUT_S = 2.0
"""Maximum time for which the copies delay a plan. The managers report any that are missing."""


class FlowHistory:
    """The connections of the tasks that this node runs or has run."""

    def __init__(
        self,
        run_directory: Path,
        node: Path | None,
        lookups: Callable[[str], Awaitable[Lookups]],
        clock: Callable[[], float],
    ) -> None:
        self._directory = run_directory / NETNS_DIRECTORY
        self._node = node
        self._lookups = lookups
        self._clock = clock
        self._plan = NodePlan()
        self._ended: dict[str, SandboxFlows] = {}
        self._reading = asyncio.Lock()

    async def prepare(self, plan: NodePlan, assigned: Container[str]) -> None:
        """Copy the records of the sandboxes that `plan` is about to remove.

        Earlier copies are dropped unless their task is in `assigned`.
        """
        kept = {it.id for it in plan.sandboxes}
        if removed := [it for it in self._plan.sandboxes if it.id not in kept]:
            ended = {key: it for key, it in self._ended.items() if key in assigned}
            with suppress(TimeoutError):
                async with asyncio.timeout(COPY_TIMEOUT_S):
                    for sandbox in (it for it in removed if it.id in assigned):
                        ended |= await self._read(self._plan, sandbox, with_open=False)
            self._ended = fair_shares(ended, RECORDS_MAX)
        self._plan = plan

    async def read(self, *, with_open: bool) -> NodeFlows:
        """Return the records of all readable sandboxes. See `FlowReader.read` for `with_open`."""
        async with self._reading:
            plan, running = self._plan, dict[str, SandboxFlows]()
            for sandbox in plan.sandboxes:
                found = await self._read(plan, sandbox, with_open=with_open)
                running = fair_shares(running | found, RECORDS_MAX)
        return NodeFlows(self._clock(), fair_shares(self._ended | running, RECORDS_MAX))

    async def _read(
        self, plan: NodePlan, sandbox: Sandbox, *, with_open: bool
    ) -> dict[str, SandboxFlows]:
        reader = FlowReader(plan, sandbox, await self._lookups(sandbox.id), self._clock)
        with suppress(OSError, ValueError):
            read = asyncio.to_thread(reader.read, self._directory, self._node, with_open=with_open)
            return {sandbox.id: await read}
        return {}
