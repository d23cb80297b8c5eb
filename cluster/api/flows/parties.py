"""Names the two ends of a connection (pure).

Invariant: an address is named after a task only if that task held it at the time in question.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from math import inf

from msgspec import Struct

from cluster.model.access import guest_caller
from cluster.model.ids import NetworkId
from cluster.model.task import Task, is_ended, is_standalone

SKEW_S = 2.0
"""Allowance for differences between clocks, and for the transit time of reports."""


class Kind(StrEnum):
    """The kinds of `Party`."""

    SERVICE = "service"
    CONTAINER = "container"
    GUEST = "guest"
    UNKNOWN = "unknown"
    """An address on an overlay network whose holder is not known."""
    INGRESS = "ingress"
    """The clients of published ports and HTTPS hostnames."""
    EXTERNAL = "external"


class Party(Struct, frozen=True, order=True, rename="pascal"):
    """The source or the destination of connections."""

    name: str
    kind: Kind


INGRESS = Party("(ingress)", Kind.INGRESS)


def party_of(task: Task) -> Party:
    """Return a task's party. Services and guests have the names that access policies use."""
    if task.guest is not None:
        return Party(guest_caller(task.service_name, task.node), Kind.GUEST)
    if is_standalone(task):
        return Party(task.service_name, Kind.CONTAINER)
    return Party(task.service_settings.job_of or task.service_name, Kind.SERVICE)


@dataclass(frozen=True, slots=True)
class Tenure:
    """The period in which a task held an overlay address, in Unix seconds."""

    network: NetworkId
    address: str
    party: Party
    first: float
    last: float


def tenures(task: Task, started_at: float | None = None) -> list[Tenure]:
    """Return a task's tenures. `started_at` is the creation time of its sandbox, if known."""
    if task.interfaces or (task.status.run and started_at is None):
        return []  # the container got its addresses at an unknown time
    # A task may have waited for a free address.
    first = max(task.meta.created_at, (started_at or 0) - SKEW_S)
    last = task.status.timestamp + SKEW_S if is_ended(task.status.state) else inf
    return [Tenure(it.network, it.address, party_of(task), first, last) for it in task.attachments]


class Holders:
    """The parties that have held each overlay address."""

    def __init__(self, known: Iterable[Tenure]) -> None:
        self._tenures = defaultdict[tuple[str, str], list[Tenure]](list)
        for tenure in known:
            self._tenures[tenure.network, tenure.address].append(tenure)

    def between(self, callee: Task, address: str, first: float, last: float) -> set[Party]:
        """Return the known holders of an address on a callee's networks, within a period."""
        return {
            tenure.party
            for attachment in callee.attachments
            for tenure in self._tenures.get((attachment.network, address), ())
            if tenure.first <= last and first <= tenure.last
        }
