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
- Waiting times start at timestamps of the managers, which a worker cannot choose.

Source: `docs/decisions/0058-one-account-of-health.md`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from cluster.control.problem_rules.nodes import (
    ingress_problems,
    local_problems,
    node_problems,
    overlap_problems,
)
from cluster.control.problem_rules.observations import Observations, unreachable_nodes
from cluster.control.problem_rules.services import (
    hostname_problems,
    service_problems,
    unmounted_volume_problems,
)
from cluster.control.slots import should_run
from cluster.model.faults import STORAGE_FAULTS, FaultKind, safe_identifier
from cluster.model.ids import ServiceId, TaskId
from cluster.model.node import Severity
from cluster.model.problems import Problem, problem
from cluster.model.task import Reason, guest_state
from cluster.state.snapshot import Snapshot

_OF_SERVICES = (FaultKind.SERVER_ERRORS, FaultKind.NO_RESPONSES, FaultKind.TLS_SECRET_EXPIRED)
_STORAGE_SYMPTOMS = (
    "replica-failed", "replica-restarted", "replica-unhealthy", "replica-slow", "replica-stuck",
    "service-down", "job-failed", "job-stuck",
)  # fmt: skip
_STORAGE_REASONS = (Reason.NONE, Reason.EXITED, Reason.UNHEALTHY)


def find_problems(
    snapshot: Snapshot, seen: Observations, *, of_services: bool = True
) -> list[Problem]:
    """Return all problems, errors first. `of_services=False` saves a pass over the tasks."""
    unreachable = unreachable_nodes(snapshot, seen.silent)
    found = list(local_problems(snapshot, seen, unreachable))
    for node in snapshot.nodes.values():
        found += node_problems(node, snapshot, seen, unreachable)
    found += overlap_problems(snapshot)
    if of_services:
        for service in snapshot.services.values():
            found += service_problems(service, snapshot, seen, unreachable)
        if not seen.is_partial:
            found += hostname_problems(snapshot)
            found += unmounted_volume_problems(snapshot)
    for key in snapshot.tasks.by_service.keys() - snapshot.services.keys():
        task = snapshot.tasks.get(TaskId(key))
        if task and task.guest and should_run(task):
            state = "lost" if task.node in unreachable else guest_state(task)
            if state in ("lost", "disconnected"):
                name = safe_identifier(task.service_name)
                found.append(problem(f"guest-{state}", f"guest {name}", "", (key,), guest=name))
    if seen.info is not None:
        found += ingress_problems(seen.info, snapshot, unreachable)
    found = _with_storage_remedies(found)
    wrong = (it for it in _merged(found, snapshot) if it.severity is not Severity.OK)
    return sorted(wrong, key=lambda it: (it.severity is not Severity.ERROR, it.subject))


def _merged(problems: Iterable[Problem], snapshot: Snapshot) -> Iterator[Problem]:
    """Turn the equal reports of several nodes about a service into one problem of that service."""
    reports: dict[object, list[Problem]] = {}
    for it in problems:
        if it.kind in _OF_SERVICES:
            reports.setdefault((it.kind, it.cause, it.services), []).append(it)
        else:
            yield it
    for first, *others in reports.values():
        service = snapshot.services.get(ServiceId(first.services[0])) if first.services else None
        if service is None or not others:
            yield from (first, *others)
        else:
            cause = f"is reported by {1 + len(others)} nodes, each of which {first.cause}"
            yield replace(first, subject=f"service {service.spec.name}", node="", cause=cause)


def _with_storage_remedies(problems: list[Problem]) -> list[Problem]:
    """Give a replica that fails on faulty storage the remedy of that storage.

    Its own remedy, such as a longer start period, would treat a symptom.
    """
    of_storage = (it for it in problems if it.kind in STORAGE_FAULTS)
    causes = {service: it for it in of_storage for service in it.services}
    explained: list[Problem] = []
    for it in problems:
        is_symptom = it.kind in _STORAGE_SYMPTOMS and it.reason in _STORAGE_REASONS
        cause = causes.get(it.services[0]) if is_symptom else None
        explained.append(it if cause is None else replace(it, remedy=cause.remedy))
    return explained
