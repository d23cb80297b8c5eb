"""Remembers the addresses of deleted tasks, so that their connections keep a caller's name.

A record at the callee lasts for days, but only a job's last few tasks are kept. Each manager has
its own history, in memory.
"""

from collections.abc import Iterator
from dataclasses import replace

from cluster.aio.waiting import wait_for_event
from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.flows.parties import Party, Tenure, tenures
from cluster.model.task import Task
from cluster.state.tasks import Tasks

TENURES_MAX = 16_384
"""Limit on the combinations of address and party. The oldest are forgotten first."""
WATCH_PERIOD_S = 5.0
"""Interval at which the watch is renewed, because the node may have become a manager."""


class AddressHistory:
    """The latest tenure of each party at each address, among the tasks that have been deleted."""

    def __init__(self, backend: ClusterStore) -> None:
        self._backend = backend
        self._tenures: dict[tuple[str, str, Party], Tenure] = {}

    def tenures(self) -> list[Tenure]:
        """Return the remembered tenures."""
        return list(self._tenures.values())

    async def run(self) -> None:
        """Follow the cluster state until canceled."""
        seen = self._backend.snapshot().tasks
        while True:
            with self._backend.watch() as changed:
                latest = self._backend.snapshot().tasks
                self.update(seen, latest, self._backend.now())
                seen = latest
                await wait_for_event(changed, WATCH_PERIOD_S)

    def update(self, old: Tasks, new: Tasks, now: float) -> None:
        """Remember the tasks that were deleted between two snapshots, by Unix time `now`."""
        for task in _deleted(old, new):
            for tenure in tenures(task):
                key = (tenure.network, tenure.address, tenure.party)
                self._tenures.pop(key, None)
                # A task can end and be deleted between two snapshots.
                self._tenures[key] = replace(tenure, last=min(tenure.last, now))
        while len(self._tenures) > TENURES_MAX:
            del self._tenures[next(iter(self._tenures))]


def _deleted(old: Tasks, new: Tasks) -> Iterator[Task]:
    if old is new:
        return
    for service, tasks in old.by_service.items():
        if new.by_service.get(service) is not tasks:  # snapshots share the unchanged groups
            yield from (task for task in tasks.values() if task.id not in new)
