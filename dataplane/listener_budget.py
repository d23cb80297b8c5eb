"""Limits the published ports that one process listens on, each of which takes a socket.

Invariants: listeners leave an eighth of the process's open file limit for its clients. They leave a
quarter of the host's ephemeral ports for the outbound connections of all programs, because Linux
skips a bound port when it selects a source port, for TCP even if the address family differs.

Source: getrlimit(2); `ip_local_port_range` in ip(7).
"""

import resource
from collections import defaultdict
from enum import StrEnum
from pathlib import Path

FILES_SHARE = 7 / 8
EPHEMERAL_SHARE = 3 / 4
_EPHEMERAL_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")


class Shortage(StrEnum):
    """The resource that does not suffice for a range of ports."""

    FILES = "too few open files are allowed: raise the hard limit (`ulimit -Hn`)"
    EPHEMERAL_PORTS = "too few ephemeral ports would remain: widen net.ipv4.ip_local_port_range"


def files_max() -> int:
    """Return the hard limit on open files, to which a listening process raises its soft limit."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[1]


class ListenerBudget:
    """Admits ranges of ports, each as a whole, until a resource runs out."""

    def __init__(self) -> None:
        """Read the limits of this process and of its network namespace."""
        self._files = int(files_max() * FILES_SHARE)
        first, last = map(int, _EPHEMERAL_PORTS.read_text().split())
        self._ephemeral = range(first, last + 1)
        self._taken = defaultdict[str, set[int]](set)
        """The ephemeral ports among the admitted ones, by protocol."""

    def has_room_for_any(self, count: int) -> bool:
        """Return whether an unused budget admits `count` sockets, whichever ports they have."""
        return count <= min(self._files, len(self._ephemeral) * EPHEMERAL_SHARE)

    def take(self, protocol: str, first: int, count: int) -> Shortage | None:
        """Admit `count` sockets for the ports from `first`, or return why they do not fit."""
        ephemeral, taken = self._ephemeral, self._taken[protocol]
        new = set(range(max(first, ephemeral.start), min(first + count, ephemeral.stop))) - taken
        if len(taken) + len(new) > len(ephemeral) * EPHEMERAL_SHARE:
            return Shortage.EPHEMERAL_PORTS
        if count > self._files:
            return Shortage.FILES
        self._files -= count
        taken |= new
        return None
