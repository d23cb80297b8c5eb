"""Links each problem to the one that causes it, so that a fault has one remedy (pure).

`Kind.causes` declares what can explain a kind. For example, `unschedulable` lists `node-down`. A
replica that only nodes a and b could run is a consequence if both are down, and then has the remedy
for a. If b is up but full, the replica keeps its own remedy.

Invariants:
- No problem is removed, and none changes its severity, so a consequence cannot hide an outage.
- A problem is a consequence only if each of its `origins` has a cause.
- The causes have no cycles.

Source: `docs/design/control-plane.md`.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from cluster.model.problems import KINDS, Problem
from cluster.model.problems.kind import Cause


def with_causes(problems: Sequence[Problem]) -> list[Problem]:
    """Return the problems in their order. Each consequence has `caused_by`, and its remedy."""
    direct = dict(_direct_causes(problems))
    linked = list(problems)
    for consequence, cause in direct.items():
        root = cause
        while root in direct:
            root = direct[root]
        remedy = problems[root].remedy
        linked[consequence] = replace(problems[consequence], caused_by=root, remedy=remedy)
    return linked


def _direct_causes(problems: Sequence[Problem]) -> Iterator[tuple[int, int]]:
    """Yield the index of each problem that another one explains, with the index of that one."""
    causes = {cause for problem in problems for cause in KINDS[problem.kind].causes}
    found = {cause: _first_by_place(cause, problems) for cause in causes}
    for index, problem in enumerate(problems):
        for cause in KINDS[problem.kind].causes:
            places = _places(cause, problem)
            is_candidate = places and problem.reason in cause.reasons
            if is_candidate and all(place in found[cause] for place in places):
                yield index, found[cause][places[0]]
                break


def _first_by_place(cause: Cause, problems: Sequence[Problem]) -> dict[str, int]:
    """Return the index of the first problem that `cause` selects, for each node or service."""
    first: dict[str, int] = {}
    for index, problem in enumerate(problems):
        is_named = problem.kind in cause.names or problem.check in cause.names
        if is_named and problem.reason in cause.own_reasons:
            for place in _places(cause, problem):
                first.setdefault(place, index)
    return first


def _places(cause: Cause, problem: Problem) -> tuple[str, ...]:
    """Return the IDs by which a consequence is matched with its cause."""
    return problem.services if cause.is_by_service else problem.origins
