"""Links each problem to the one that causes it, so that a fault has one remedy (pure).

`RELATIONS` declares which kinds explain which. The checks of `doctor` take part under their names.

Invariants:
- No problem is removed, and none changes its severity, so a consequence cannot hide an outage.
- A problem is a consequence only if each of its `origins` has a cause.
- The relation has no cycles.

Source: `docs/decisions/0121-a-cause-is-reported-once.md`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace

from cluster.model.faults import STORAGE_FAULTS, FaultKind
from cluster.model.problems import BREAKS_LINKS, Problem
from cluster.model.task import Reason

LINK_CHECKS = ("gossip", "data", "encryption", "managers")
"""The checks of `doctor` that probe one port of another node, and can only suspect a firewall."""
SESSION_CHECK = "session"
"""Stands for the check `managers` if it is about the local node's session."""
_SILENT = ("node-down", "node-unreachable")
_ABSENT = (*_SILENT, "no-report", "daemon-stopped")
_LOST_WITH_NODE = (
    "replica-lost", "job-stuck", "guest-lost", "unschedulable", "volume-unavailable",
    "address-without-holder",
)  # fmt: skip
_STORAGE_SYMPTOMS = (
    "replica-failed", "replica-restarted", "replica-unhealthy", "replica-slow", "replica-stuck",
    "service-down", "no-ready-replica", "job-failed", "job-stuck",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Relation:
    """Declares that each kind in `causes` explains each kind in `consequences`."""

    causes: Collection[str]
    consequences: Collection[str]
    reasons: Collection[Reason] = tuple(Reason)
    """The reasons that a consequence may have."""
    cause_reasons: Collection[Reason] = tuple(Reason)
    is_by_service: bool = False
    """Whether the two must share a service. Otherwise, they must share their `origins`."""

    def places(self, problem: Problem) -> tuple[str, ...]:
        """Return the IDs by which a consequence is matched with its cause."""
        return problem.services if self.is_by_service else problem.origins


RELATIONS = (
    # Without a majority, only the remedy of `no-leader` works for the missing managers.
    Relation(["no-leader"], (*_ABSENT, "manager-unreachable", *LINK_CHECKS, SESSION_CHECK)),
    Relation(["no-manager"], (*_SILENT, *LINK_CHECKS)),
    Relation((*BREAKS_LINKS, "node-down"), LINK_CHECKS),
    Relation((*_SILENT, "daemon-stopped"), ["manager-unreachable"]),
    Relation((*_SILENT, "no-report"), _LOST_WITH_NODE),
    # The run may have ended without a report, and its log cannot be read.
    Relation(_ABSENT, ["job-overdue"]),
    # A check has measured the details, for which the problem's remedy refers to `doctor`.
    Relation([SESSION_CHECK], ["no-manager"]),
    Relation(["gossip"], ("node-unreachable", "managers")),
    Relation(["firewall"], [FaultKind.FIREWALL_BLOCKS]),
    Relation(["disk"], ["low-resources"], reasons=[Reason.DISK_FULL]),
    Relation(("conntrack", "neighbors"), ["low-resources"], reasons=[Reason.NONE]),
    Relation(
        ["low-resources"],
        ("image-unavailable", "replica-stuck", "job-stuck", "unschedulable"),
        reasons=(Reason.DISK_FULL, Reason.NO_NODE),
        cause_reasons=[Reason.DISK_FULL],
    ),
    # A replica's own remedy, such as a longer start period, would treat a symptom.
    Relation(
        STORAGE_FAULTS,
        _STORAGE_SYMPTOMS,
        reasons=(Reason.NONE, Reason.EXITED, Reason.UNHEALTHY, Reason.STORAGE),
        is_by_service=True,
    ),
)
"""If several relations explain a problem, the first one counts."""


def with_causes(problems: Sequence[Problem]) -> list[Problem]:
    """Return the problems in their order. Each consequence has `caused_by`, and its remedy."""
    direct: dict[int, int] = {}
    for relation in RELATIONS:
        for consequence, cause in _explained(relation, problems):
            direct.setdefault(consequence, cause)
    linked = list(problems)
    for consequence, cause in direct.items():
        root = cause
        while root in direct:
            root = direct[root]
        remedy = problems[root].remedy
        linked[consequence] = replace(problems[consequence], caused_by=root, remedy=remedy)
    return linked


def _explained(relation: Relation, problems: Sequence[Problem]) -> Iterator[tuple[int, int]]:
    """Yield the index of each problem that a relation explains, with the index of its cause."""
    cause_at: dict[str, int] = {}
    for index, problem in enumerate(problems):
        if problem.kind in relation.causes and problem.reason in relation.cause_reasons:
            for place in relation.places(problem):
                cause_at.setdefault(place, index)
    if not cause_at:
        return
    for index, problem in enumerate(problems):
        is_candidate = problem.kind in relation.consequences and problem.reason in relation.reasons
        places = relation.places(problem)
        if is_candidate and places and all(place in cause_at for place in places):
            yield index, cause_at[places[0]]
