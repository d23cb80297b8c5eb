"""Faults that only a node itself can observe, and the board on which it collects them (pure).

A component reports a fault with `FaultBoard.set`. The local `hivewire doctor` reads the board
directly, even outside a cluster. Heartbeats carry it to the managers, which store it in the node's
description. `cluster.model.problems` has the severity, cause and remedy of each kind.

A fault has no free text, because workers are untrusted. Each change costs a Raft write, so a
component reports only faults that have lasted for some seconds.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from itertools import groupby, islice

SUBJECT_LENGTH_MAX = 255
FAULTS_PER_KIND_MAX = 8
"""The limit is per kind, so that many faults of one kind cannot hide another kind."""
_UNSAFE = re.compile(r"[^A-Za-z0-9_.:/@-]")
"""Subjects appear in commands that an operator may paste into a shell."""


class FaultKind(StrEnum):
    """What a node has observed. Each kind has a row in `cluster.model.problems.KINDS`."""

    # The data plane and its sidecars.
    DATA_PLANE_FAILED = "data-plane-failed"

    # Traffic between nodes and to replicas.

    # HTTP and certificates.
    SERVER_ERRORS = "server-errors"
    TLS_SECRET_EXPIRED = "tls-secret-expired"  # noqa: S105

    # State files.

    # The node's identity.
    NODE_CLONED = "node-cloned"
    """The subject is `ORIGINAL/COPY`, the IP addresses of both hosts."""
    HOST_IS_COPY = "host-is-copy"
    HOST_CHANGED = "host-changed"

    # The node's addresses and membership.
    MANAGER_LOCKED = "manager-locked"

    # The host.


@dataclass(frozen=True, slots=True, order=True)
class Fault:
    """One observation of a node."""

    kind: FaultKind
    subject: str = ""
    """An identifier, such as a volume name or file name.

    The ID of a node, service or task is shown as its name. A fault whose subject is a service or
    one of its tasks is also listed with that service.
    """


FAULTS_MAX = FAULTS_PER_KIND_MAX * len(FaultKind)


def bounded_faults(faults: Iterable[Fault]) -> tuple[Fault, ...]:
    """Return the faults sorted and within the limits, with `_` for unsafe characters."""
    safe = {Fault(it.kind, _UNSAFE.sub("_", it.subject[:SUBJECT_LENGTH_MAX])) for it in faults}
    kinds = groupby(sorted(safe), key=lambda fault: fault.kind)
    return tuple(fault for _, group in kinds for fault in islice(group, FAULTS_PER_KIND_MAX))


class FaultBoard:
    """The current faults of one node. It lives as long as the daemon."""

    def __init__(self) -> None:
        self._by_source: dict[str, tuple[Fault, ...]] = {}

    def set(self, source: str, faults: Iterable[Fault]) -> None:
        """Replace the faults of one component, which must also clear them when it stops."""
        self._by_source[source] = tuple(faults)

    def current(self) -> tuple[Fault, ...]:
        """Return the faults of all components. See `bounded_faults`."""
        return bounded_faults(it for faults in tuple(self._by_source.values()) for it in faults)
