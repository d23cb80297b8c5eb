"""Turns the cluster state and one node's observations into a list of problems (pure).

`doctor`, the dashboard, `top`, `service ls`, `node ls` and the metrics all call `find_problems`,
and have no diagnosis of their own. The rules are in `problem_rules`, and the texts in
`cluster.model.problems`.

Invariants:
- Normal progress, such as an update, a drain or a join, is no problem unless it stalls.
- An outage counts from the moment at which the last replica stopped serving, whatever has happened
  to the tasks since.
- A node's fault yields only a problem whose subject is that node, unless another node has the same
  fault with the same service.
- A consequence has the remedy of its cause, and no remedy needs a leader while there is none.
- Waiting times start at timestamps of the managers, which a worker cannot choose.

Source: `docs/design/control-plane.md`.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from cluster.control.problem_rules.causes import with_causes
from cluster.control.problem_rules.firewalls import firewall_problems
from cluster.control.problem_rules.nodes import (
    ingress_problems,
    local_problems,
    node_problems,
    overlap_problems,
    quorum_problems,
)
from cluster.control.problem_rules.observations import Observations, unreachable_nodes
from cluster.control.problem_rules.recoveries import (
    recovery_problems,
    restore_problems,
    stack_restore_problems,
)
from cluster.control.problem_rules.services import (
    hostname_problems,
    service_problems,
    unmounted_volume_problems,
)
from cluster.control.slots import should_run
from cluster.model.faults import quoted_name
from cluster.model.ids import ServiceId, TaskId
from cluster.model.node import Severity
from cluster.model.problems import AWAIT_LEADER, KINDS, Problem, problem
from cluster.model.task import guest_state
from cluster.state.snapshot import Snapshot


def find_problems(
    snapshot: Snapshot, seen: Observations, *, of_services: bool = True
) -> list[Problem]:
    """Return all problems, errors first. `of_services=False` saves a pass over the tasks."""
    unreachable = unreachable_nodes(snapshot, seen.silent)
    found = list(local_problems(snapshot, seen, unreachable))
    for node in snapshot.nodes.values():
        found += node_problems(node, snapshot, seen, unreachable)
    found += quorum_problems(snapshot, seen)
    found += overlap_problems(snapshot)
    found += restore_problems(snapshot, unreachable)
    found += stack_restore_problems(snapshot)
    if of_services:
        for service in snapshot.services.values():
            found += service_problems(service, snapshot, seen, unreachable)
        found += firewall_problems(snapshot, seen)
        if not seen.is_partial:
            found += hostname_problems(snapshot, seen)
            found += unmounted_volume_problems(snapshot)
            found += recovery_problems(snapshot)
    found += _guest_problems(snapshot, unreachable)
    if seen.info is not None:
        found += ingress_problems(seen.info, snapshot, unreachable)
    merged = _merged(found, snapshot)
    # Some faults are mere facts, such as that a node holds a floating address.
    wrong = [it for it in merged if it.severity is not Severity.OK]
    wrong.sort(key=lambda it: (it.severity is not Severity.ERROR, it.subject))
    return with_causes([_without_leader(it) for it in wrong] if seen.lacks_leader else wrong)


def _guest_problems(snapshot: Snapshot, unreachable: frozenset[str]) -> Iterator[Problem]:
    """Yield a problem for each guest that is disconnected, or whose node is unreachable."""
    # A guest has no service, and is indexed under the ID of its task.
    for key in snapshot.tasks.by_service.keys() - snapshot.services.keys():
        task = snapshot.tasks.get(TaskId(key))
        if task is None or task.guest is None or not should_run(task):
            continue
        state = "lost" if task.node in unreachable else guest_state(task)
        if state in ("lost", "disconnected"):
            name = quoted_name(task.service_name)
            found = problem(f"guest-{state}", f"guest {name}", "", (key,), guest=name)
            yield replace(found, origins=(task.node or "",))


def _merged(problems: Iterable[Problem], snapshot: Snapshot) -> Iterator[Problem]:
    """Turn the equal reports of several nodes about a service into one problem of that service.

    A single report stays a problem of its node, which may be at fault, or lie.
    """
    equal_reports: dict[object, list[Problem]] = {}
    for found in problems:
        if KINDS[found.kind].is_of_service:
            equal_reports.setdefault((found.kind, found.cause, found.services), []).append(found)
        else:
            yield found
    for reports in equal_reports.values():
        first = reports[0]
        service = snapshot.services.get(ServiceId(first.services[0])) if first.services else None
        if service is None or len(reports) == 1:
            yield from reports
        else:
            cause = f"is reported by {len(reports)} nodes, each of which {first.cause}"
            yield replace(first, subject=f"service {service.spec.name}", node="", cause=cause)


def _without_leader(found: Problem) -> Problem:
    """Return a problem with a remedy that works while the cluster accepts no changes."""
    if found.subject.startswith("node "):
        return replace(found, remedy=KINDS[found.kind].remedy_without_leader or found.remedy)
    return replace(found, remedy=AWAIT_LEADER)
