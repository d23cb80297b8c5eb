"""The table of all tasks, which a change copies only the touched groups of (pure).

There are tens of thousands of tasks, and most transactions change one. The table keeps them in
groups: by service, by node, and by id to find one. A changed table has new groups where the changed
tasks are, and shares all others with the table before; so whoever remembers a group sees by
identity that nothing in it has changed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, ValuesView
from typing import Any, Generic, TypeVar

from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.task import Task, TaskState

_BUCKET_DIGITS = 2
"""Digits of a task's id that choose its bucket: 1,296 buckets for random ids."""
_K = TypeVar("_K", bound=Hashable)
_T = TypeVar("_T")


class Group(dict[TaskId, Task]):
    """Tasks that have something in common, in the order in which they came to it.

    Invariant: it does not change any more once its table is in a snapshot.
    """

    __slots__ = ("_derived",)
    _derived: dict[object, Any]

    def derive(self, function: Callable[[Group], _T]) -> _T:
        """Return `function(self)`, which follows from these tasks alone: it is called only once."""
        try:
            return self._derived[function]  # type: ignore[no-any-return]
        except AttributeError:
            self._derived = {}
        except KeyError:
            pass
        found = self._derived[function] = function(self)
        return found


NO_TASKS = Group()


class Tasks(Mapping[TaskId, Task]):
    """All tasks; iterated service by service."""

    __slots__ = ("buckets", "by_node", "by_service")

    def __init__(
        self,
        buckets: Mapping[str, Group],
        by_service: Mapping[ServiceId, Group],
        by_node: Mapping[NodeId | None, Group],
    ) -> None:
        self.buckets = buckets
        """By the end of their ids, to find one."""
        self.by_service = by_service
        self.by_node = by_node
        """Those that their node has been given; under None those that wait for one."""

    def __getitem__(self, task_id: TaskId) -> Task:
        return self.buckets[_bucket(task_id)][task_id]

    def __iter__(self) -> Iterator[TaskId]:
        for group in self.by_service.values():
            yield from group

    def __len__(self) -> int:
        return sum(map(len, self.by_service.values()))

    def values(self) -> ValuesView[Task]:
        """Return the tasks themselves."""
        return _Values(self)


class _Values(ValuesView[Task]):
    """Goes through the groups, where the base class looks each task up by its id."""

    def __init__(self, tasks: Tasks) -> None:
        super().__init__(tasks)
        self._groups = tasks.by_service

    def __iter__(self) -> Iterator[Task]:
        for group in self._groups.values():
            yield from group.values()


def tasks_of(tasks: Iterable[Task]) -> Tasks:
    """Return a table of `tasks`, whose ids differ."""
    buckets: defaultdict[str, Group] = defaultdict(Group)
    by_service: defaultdict[ServiceId, Group] = defaultdict(Group)
    by_node: defaultdict[NodeId | None, Group] = defaultdict(Group)
    for task in tasks:
        buckets[_bucket(task.id)][task.id] = task
        by_service[task.service][task.id] = task
        by_node[_assigned_node(task)][task.id] = task
    return Tasks(dict(buckets), dict(by_service), dict(by_node))


class TasksDraft:
    """The next table in the making."""

    def __init__(self, base: Tasks) -> None:
        self._base = base
        self._buckets = _Groups(base.buckets)
        self._by_service = _Groups(base.by_service)
        self._by_node = _Groups(base.by_node)

    def tasks(self) -> Tasks:
        """Return what it has become; the very same table when nothing was changed."""
        if not self._buckets.is_changed:
            return self._base
        return Tasks(self._buckets.all, self._by_service.all, self._by_node.all)

    def get(self, task_id: TaskId) -> Task | None:
        """Return a task as it is now."""
        return self._buckets.all.get(_bucket(task_id), NO_TASKS).get(task_id)

    def put(self, task: Task) -> None:
        """Add a task, or replace the one with its id, which has the same service."""
        old = self.get(task.id)
        if old is not None and _assigned_node(old) != _assigned_node(task):
            self._by_node.remove(_assigned_node(old), task.id)
        self._buckets.put(_bucket(task.id), task)
        self._by_service.put(task.service, task)
        self._by_node.put(_assigned_node(task), task)

    def remove(self, task: Task) -> None:
        """Forget a task."""
        self._buckets.remove(_bucket(task.id), task.id)
        self._by_service.remove(task.service, task.id)
        self._by_node.remove(_assigned_node(task), task.id)


class _Groups(Generic[_K]):
    """Groups in the making: copies a group, and the table of groups, when it first changes it."""

    def __init__(self, base: Mapping[_K, Group]) -> None:
        self.all = base
        self._own: dict[_K, Group] = {}
        """The groups that were copied."""
        self._table: dict[_K, Group] = {}
        """`all`, once it was copied."""

    @property
    def is_changed(self) -> bool:
        """Whether it differs from the base."""
        return self.all is self._table

    def put(self, key: _K, task: Task) -> None:
        """Add or replace a task in the group `key`."""
        self._changeable(key)[task.id] = task

    def remove(self, key: _K, task_id: TaskId) -> None:
        """Take a task out of the group `key`."""
        group = self._changeable(key)
        del group[task_id]
        if not group:
            del self._table[key], self._own[key]

    def _changeable(self, key: _K) -> Group:
        group = self._own.get(key)
        if group is None:
            if not self.is_changed:
                self.all = self._table = dict(self.all)
            group = self._own[key] = self._table[key] = Group(self._table.get(key, NO_TASKS))
        return group


def _bucket(task_id: TaskId) -> str:
    return task_id[-_BUCKET_DIGITS:]


def _assigned_node(task: Task) -> NodeId | None:
    """Return the node that runs, or ran, `task`.

    A global service's task has its node from the start, but is nothing to run before the scheduler
    has seen it.
    """
    return task.node if task.status.state >= TaskState.ASSIGNED else None
