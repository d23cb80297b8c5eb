"""Queues of encoded updates that wait to ride in packets, by rank and times sent (pure).

Within a rank the update sent least often goes first, then the oldest. An update leaves the queue
when its budget of packets is spent, or when a newer one of the same name takes its place. Tiers
(times sent -> deque) make each step O(1): sorting at every send made a partition of 1,000 nodes a
hundred times slower in a prototype.

Invariants:
    own updates go before relayed ones, however many of these there are;
    all queues together hold at most `QUEUE_MAX` updates.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Hashable
from dataclasses import dataclass
from enum import IntEnum

QUEUE_MAX = 4096
"""Updates over all scopes; the oldest relayed one is dropped, and anti-entropy repairs that."""
_MISFITS_MAX = 8
"""Updates too large for the room left that one call looks past."""
_SLACK = 64


class Priority(IntEnum):
    """What goes first."""

    OWN_SUSPECT = 0
    """A claim this node makes."""
    OWN_RECORD = 1
    RELAYED_MEMBERSHIP = 2
    RELAYED_RECORD = 3


@dataclass(slots=True)
class _Item:
    name: Hashable
    data: bytes
    left: int
    """Packets it may still ride in; 0 when it is spent or replaced."""
    sent: int = 0


class _Tiers:
    """The updates of one rank in one scope."""

    def __init__(self) -> None:
        self._tiers: list[deque[_Item]] = [deque()]
        self._names: dict[Hashable, _Item] = {}

    def __len__(self) -> int:
        return len(self._names)

    @property
    def has_unsent(self) -> bool:
        return any(item.left for item in self._tiers[0])

    def put(self, name: Hashable, data: bytes, packets: int) -> None:
        old = self._names.get(name)
        if old is not None:
            old.left = 0
        item = self._names[name] = _Item(name, data, packets)
        self._tiers[0].append(item)
        if sum(map(len, self._tiers)) > 2 * len(self._names) + _SLACK:
            self._tiers = [deque(item for item in tier if item.left) for tier in self._tiers]

    def drop_oldest(self) -> bool:
        for tier in reversed(self._tiers):
            while tier:
                item = tier.popleft()
                if item.left:
                    del self._names[item.name]
                    return True
        return False

    def take(self, capacity_bytes: int, out: list[bytes]) -> int:
        """Append to `out` what fits into `capacity_bytes` bytes; return the room left."""
        taken: list[_Item] = []
        misfits = 0
        for tier in self._tiers:
            if not tier:
                continue
            if capacity_bytes <= 0 or misfits >= _MISFITS_MAX:
                break
            passed: list[_Item] = []
            while tier and capacity_bytes > 0 and misfits < _MISFITS_MAX:
                item = tier.popleft()
                if not item.left:
                    continue
                if len(item.data) > capacity_bytes:
                    passed.append(item)
                    misfits += 1
                    continue
                capacity_bytes -= len(item.data)
                out.append(item.data)
                taken.append(item)
            if passed:
                tier.extendleft(reversed(passed))
        for item in taken:
            self._put_back(item)
        return capacity_bytes

    def _put_back(self, item: _Item) -> None:
        item.left -= 1
        item.sent += 1
        if not item.left:
            del self._names[item.name]
            return
        while len(self._tiers) <= item.sent:
            self._tiers.append(deque())
        self._tiers[item.sent].append(item)


class Queues:
    """All updates a node has to pass on, by scope."""

    __slots__ = ("_by_priority", "dropped")

    def __init__(self) -> None:
        self.dropped = 0
        self._by_priority: tuple[dict[str, _Tiers], ...] = tuple({} for _ in Priority)

    @property
    def is_empty(self) -> bool:
        """Whether nothing waits."""
        return not any(self._by_priority)

    def __len__(self) -> int:
        return sum(len(tiers) for scopes in self._by_priority for tiers in scopes.values())

    def put(
        self, scope: str, priority: Priority, name: Hashable, data: bytes, *, packets: int
    ) -> None:
        """Queue an update, in place of one of the same name, to ride in `packets` packets."""
        if packets <= 0:
            return
        if len(self) >= QUEUE_MAX:
            self._drop_one()
        self._by_priority[priority].setdefault(scope, _Tiers()).put(name, data, packets)

    def take(self, capacity_bytes: int, scopes: Container[str]) -> list[bytes]:
        """Return updates of `scopes` for one packet, at most `capacity_bytes` bytes."""
        out: list[bytes] = []
        for priority in self._by_priority:
            for scope in list(priority):
                if capacity_bytes > 0 and scope in scopes:
                    tiers = priority[scope]
                    capacity_bytes = tiers.take(capacity_bytes, out)
                    if not tiers:
                        del priority[scope]
        return out

    def has(self, scope: str) -> bool:
        """Tell whether updates of `scope` wait."""
        return any(scope in priority for priority in self._by_priority)

    def count(self, scope: str) -> int:
        """Return how many updates of `scope` wait."""
        return sum(len(priority[scope]) for priority in self._by_priority if scope in priority)

    def has_unsent(self, scope: str) -> bool:
        """Tell whether updates of `scope` wait that have not been sent at all."""
        return any(
            priority[scope].has_unsent for priority in self._by_priority if scope in priority
        )

    def forget(self, scope: str) -> None:
        """Drop the updates of a scope."""
        for priority in self._by_priority:
            priority.pop(scope, None)

    def _drop_one(self) -> None:
        for priority in reversed(self._by_priority):
            for scope in list(priority):
                is_dropped = priority[scope].drop_oldest()
                if not priority[scope]:
                    del priority[scope]
                if is_dropped:
                    self.dropped += 1
                    return
