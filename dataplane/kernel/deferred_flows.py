"""Tracked connections to delete later, when there is time (pure).

To forget, the kernel looks at all connections of the machine, once for each flow. So a change does
not wait for it, where each sandbox may have been connected to what went away, or may have asked for
what was not there yet. The latter come first: somebody is waiting for an answer.
"""

from __future__ import annotations

from collections.abc import Iterable

from dataplane.diff import Flow, FlushRemovedBackends, FlushUnbalanced, endpoints
from dataplane.state import NodeState

DEFERRED_MAX = 4096


class DeferredFlows:
    """Flows to be forgotten later, oldest first; of more than `DEFERRED_MAX` the oldest is not."""

    def __init__(self) -> None:
        self._flows: dict[tuple[str, Flow], None] = {}
        self._unbalanced: dict[str | None, FlushUnbalanced] = {}
        """At most one for each sandbox."""
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._flows) + len(self._unbalanced)

    def add(
        self, operations: Iterable[FlushRemovedBackends | FlushUnbalanced], state: NodeState
    ) -> None:
        """Owe these, and nothing more that is wrong where a node holds `state`.

        An address may have been given to another endpoint meanwhile: its connections stay.
        """
        for operation in operations:
            if isinstance(operation, FlushRemovedBackends):
                self._flows.update(((operation.sandbox, flow), None) for flow in operation.flows)
            else:
                self._add_unbalanced(operation)
        for name in self._unbalanced.keys() - state.sandboxes.keys() - {None}:
            del self._unbalanced[name]
        if not self._flows:
            return
        used = {address for _, address in endpoints(state)}
        self._flows = {
            (name, flow): None
            for name, flow in self._flows
            if name in state.sandboxes and flow.backend not in used
        }
        while len(self._flows) > DEFERRED_MAX:
            del self._flows[next(iter(self._flows))]
            self.dropped += 1

    def _add_unbalanced(self, operation: FlushUnbalanced) -> None:
        name = operation.sandbox
        before = self._unbalanced.get(name, FlushUnbalanced(name))
        vips, ports = before.vips | operation.vips, before.ports | operation.ports
        self._unbalanced[name] = FlushUnbalanced(name, vips, ports)

    def take(self) -> FlushRemovedBackends | FlushUnbalanced | None:
        """Return what to forget next, of endpoints that are gone a single flow; None: nothing."""
        if self._unbalanced:
            return self._unbalanced.pop(next(iter(self._unbalanced)))
        if not self._flows:
            return None
        name, flow = next(iter(self._flows))
        del self._flows[name, flow]
        return FlushRemovedBackends(name, (flow,))
