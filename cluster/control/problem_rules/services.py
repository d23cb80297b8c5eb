"""The problems of services: outages, failed replicas and jobs, updates and certificates."""

import shlex
from collections.abc import Iterable, Iterator
from dataclasses import replace

from cluster.control.certificates.acme_certificates import managers_without_dns_hook
from cluster.control.outages import estimated_outage
from cluster.control.problem_rules.observations import Observations, elapsed_s
from cluster.control.problem_rules.replicas import (
    SLOW_START_S,
    Diagnosis,
    Replica,
    current_replicas,
    filled_count,
    replica_problems,
)
from cluster.control.slot_updates import EligibleNodes
from cluster.control.slots import (
    creation_time,
    exited_replicas,
    is_in_service,
    keeps_service_up,
    should_run,
    slots_of,
)
from cluster.control.volumes.hidden_data import is_unmounted
from cluster.model.container import MountKind
from cluster.model.faults import Fault, FaultKind, quoted_name
from cluster.model.node import Severity, node_name
from cluster.model.problems import (
    KEPT_FILE,
    KINDS,
    REMEDIES,
    UNHEALTHY_REMEDY,
    Problem,
    problem,
    task_remedy,
)
from cluster.model.service import Outage, Service, ServiceMode, UpdateState
from cluster.model.stack.purpose import Purpose
from cluster.model.task import (
    Reason,
    Task,
    TaskState,
    is_ended,
    is_stopping,
    is_unhealthy,
    replica_name,
)
from cluster.model.thresholds import CHANGE_TIMEOUT_S, RECENT_S
from cluster.state.https import acme_certificates
from cluster.state.sites import sites
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group
from cluster.state.volumes import all_bindings

_UPDATES = {
    UpdateState.PAUSED: "update-paused",
    UpdateState.ROLLBACK_PAUSED: "update-paused",
    UpdateState.ROLLBACK_STARTED: "rolled-back",
    UpdateState.ROLLBACK_COMPLETED: "rolled-back",
}


def _of_service(
    kind: str, service: Service, reason: Reason = Reason.NONE, /, **values: object
) -> Problem:
    name = service.spec.name
    found = problem(kind, f"service {name}", "", (service.id,), service=name, **values)
    remedy = task_remedy(reason, name) if reason in REMEDIES else found.remedy
    return replace(found, cause=found.cause.removesuffix(": "), remedy=remedy, reason=reason)


def service_problems(
    service: Service, snapshot: Snapshot, seen: Observations, unreachable: frozenset[str]
) -> Iterator[Problem]:
    """Yield a service's problems. Replicas that have the same kind of problem share one."""
    spec = service.spec
    yield from _kept_file_problems(service, snapshot)
    if spec.is_scheduled:
        yield from _run_problems(service, snapshot, seen.now, unreachable)
        return
    replicas = snapshot.tasks.by_service.get(service.id, NO_TASKS).derive(current_replicas)
    by_kind: dict[str, list[Diagnosis]] = {}
    outage = _overdue_outage(service, snapshot, seen.now, unreachable)
    for found in replica_problems(
        service, replicas, snapshot, seen, unreachable, is_down=bool(outage)
    ):
        by_kind.setdefault(found.kind, []).append(found)
    unready = _unready_tasks(service, replicas, unreachable) if outage else []
    yield from _readiness_problems(service, unready, snapshot)
    if outage and outage.has_served and not unready:
        by_kind.pop("replica-slow", None)  # only a first start may be merely slow
        if not _is_outage_explained(by_kind, replicas, snapshot):
            yield _outage_problem(service, snapshot, unreachable)
    for first, *others in by_kind.values():
        replica = _located(first.task, snapshot)
        more = f" and {len(others)} more" if others else ""
        of_kind = _of_service(
            first.kind, service, first.reason, replica=replica + more, error=first.error
        )
        if first.reason is Reason.UNHEALTHY and is_unhealthy(first.task.status):
            # A longer start period would replace the task, and so interrupt its recovery.
            of_kind = replace(of_kind, remedy=UNHEALTHY_REMEDY.format(service=spec.name))
        yield replace(of_kind, origins=tuple(_origin(it.task) for it in (first, *others)))
    if seen.is_partial:
        return
    yield from _setting_problems(service, snapshot, seen.now)
    if spec.purpose is Purpose.UNKNOWN and (exited := exited_replicas(snapshot, service)):
        yield _of_service("purpose-unknown", service, replica=replica_name(exited[0]))
    # The last resort, for a gap that neither a recent change nor a replica's problem explains.
    is_settled = elapsed_s(service.meta.updated_at, seen.now) > CHANGE_TIMEOUT_S
    missing = spec.replicas - filled_count(spec, replicas)
    if spec.mode is ServiceMode.REPLICATED and missing > 0 and is_settled and not by_kind:
        yield _of_service("replicas-missing", service, count=missing)


def _kept_file_problems(service: Service, snapshot: Snapshot) -> Iterator[Problem]:
    """Yield one problem if the latest start of any replica has not updated a shipped file."""
    if task := snapshot.tasks.by_service.get(service.id, NO_TASKS).derive(_with_kept_file):
        path = task.status.kept_file
        copy = shlex.quote(f"{task.id}:{path}")
        yield _of_service(
            KEPT_FILE, service, replica=_located(task, snapshot), path=path, copy=copy
        )


def _with_kept_file(tasks: Group) -> Task | None:
    if not any(it.status.kept_file for it in tasks.values()):
        return None
    started = (it for it in tasks.values() if it.status.kept_file or _has_started(it))
    latest = (slot.newest for slot in slots_of(started).values())
    return next((it for it in latest if it.status.kept_file), None)


def _has_started(task: Task) -> bool:
    return TaskState.RUNNING <= task.status.state <= TaskState.FAILED and not task.standby_for


def _origin(task: Task) -> str:
    """Return the ID of a task's node, or else of the node that last ran its replica, or ""."""
    return task.node or (task.history and task.history.last_good_node) or ""


def _located(task: Task, snapshot: Snapshot) -> str:
    """Return a replica's name with that of its node, such as `web.1 on w1`."""
    node = snapshot.nodes.get(task.node) if task.node else None
    return replica_name(task) + (f" on {quoted_name(node_name(node))}" if node else "")


def _overdue_outage(
    service: Service, snapshot: Snapshot, now: float, unreachable: frozenset[str]
) -> Outage | None:
    """Return a service's outage, if that has lasted longer than is normal during a change."""
    tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS)
    reachable = (task for task in tasks.values() if task.node not in unreachable)
    if any(keeps_service_up(task, service.spec) for task in reachable):
        return None
    outage = service.outage or tasks.derive(estimated_outage)
    return outage if outage and elapsed_s(outage.since, now) > CHANGE_TIMEOUT_S else None


def _unready_tasks(
    service: Service, replicas: Iterable[Replica], unreachable: frozenset[str]
) -> list[Task]:
    """Return the tasks that only `hivewire.ready` withholds, given that a service has an outage."""
    if not service.spec.settings.ready_command:
        return []
    tasks = (replica.task for replica in replicas)
    return [task for task in tasks if is_in_service(task) and task.node not in unreachable]


def _readiness_problems(
    service: Service, unready: list[Task], snapshot: Snapshot
) -> Iterator[Problem]:
    """Yield one problem for all `unready` tasks, if any, with the output of one of them."""
    if not unready:
        return
    task = min(unready, key=lambda it: (not it.status.ready_error, it.slot))
    error = task.status.ready_error or "no result yet"
    yield _of_service("no-ready-replica", service, replica=_located(task, snapshot), error=error)


def _is_outage_explained(
    kinds: Iterable[str], replicas: Iterable[Replica], snapshot: Snapshot
) -> bool:
    """Return whether a replica has an error, given the kinds of the replicas' diagnoses."""
    for replica in replicas:
        task = replica.task
        node = snapshot.nodes.get(task.node) if task.node else None
        if node and Fault(FaultKind.NOT_LISTENING, task.id) in node.description.faults:
            return True
    return any(KINDS[kind].severity is Severity.ERROR for kind in kinds)


def _outage_problem(service: Service, snapshot: Snapshot, unreachable: frozenset[str]) -> Problem:
    """Return the problem of a service whose replicas neither serve nor have an error."""
    spec = service.spec
    tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
    reachable = (task for task in tasks if task.node not in unreachable)
    unfinished = [task for task in reachable if not is_ended(task.status.state)]
    stopping = [task for task in unfinished if not should_run(task) or is_stopping(task.status)]
    reason = Reason.NONE
    if spec.mode.is_global and not EligibleNodes(snapshot).usable(spec.task.placement):
        cause = "all nodes are drained, down or excluded by its constraints"
        reason = Reason.NO_NODE
    elif stopping:
        task = stopping[0]
        grace = f"its grace period is {task.spec.stop_grace_s:g}s"
        cause = f"{_located(task, snapshot)} is still stopping, and {grace}"
    elif unfinished:
        task = unfinished[0]
        cause = f"{_located(task, snapshot)} has yet to start, listen or become healthy"
        cause += f": {task.status.error}" if task.status.error else ""
        reason = task.status.reason
    else:
        cause = "it has no task that can start"
    return _of_service("service-down", service, reason, error=cause)


def hostname_problems(snapshot: Snapshot, seen: Observations) -> Iterator[Problem]:
    """Yield a problem for each service that no client can reach at one of its HTTPS hostnames."""
    for site in sites(snapshot):
        tls_error = seen.tls_errors.get(site.primary.service.id) if site.primary else None
        for member in site.members:
            if error := member.problem or tls_error:
                yield _of_service("hostname-not-served", member.service, error=error)


def unmounted_volume_problems(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield one problem for each copy of a volume that its service no longer mounts."""
    services = {it.spec.name: it for it in snapshot.services.values()}
    copies = {(it.volume, it.node, it.service): it for it in all_bindings(snapshot)}
    for binding in copies.values():
        service = services.get(binding.service)
        node = snapshot.nodes.get(binding.node)
        if service and node and is_unmounted(binding, service, snapshot):
            yield _of_service(
                "volume-not-mounted",
                service,
                replica=binding.owner,
                volume=shlex.quote(binding.volume),
                type=MountKind.BIND if "/" in binding.volume else MountKind.VOLUME,
                node=quoted_name(node_name(node)),
                node_id=node.id,
            )


def _run_problems(
    job: Service, snapshot: Snapshot, now: float, unreachable: frozenset[str]
) -> Iterator[Problem]:
    """Yield the problems of a scheduled job's last run and of its current one."""
    runs = job.runs
    if runs.result is not None and runs.result.error:
        yield _of_service("job-failed", job, error=runs.result.error)
    if runs.task is None or (task := snapshot.tasks.get(runs.task)) is None:
        return
    is_waiting = task.status.state < TaskState.RUNNING
    timeout_s = CHANGE_TIMEOUT_S if task.status.error else SLOW_START_S
    if task.node in unreachable:
        lost = _of_service("job-stuck", job, error="its node is not responding")
        yield replace(lost, origins=(_origin(task),))
    elif is_waiting and elapsed_s(creation_time(task), now) > timeout_s:
        waiting = _of_service("job-stuck", job, task.status.reason, error=task.status.error)
        yield replace(waiting, origins=(_origin(task),))
    elif runs.has_overrun:
        yield replace(_of_service("job-overdue", job), origins=(_origin(task),))


def _setting_problems(service: Service, snapshot: Snapshot, now: float) -> Iterator[Problem]:
    """Yield the problems of a service's update and certificates."""
    status = service.update_status
    if status is not None and status.state in _UPDATES:
        is_over = status.state is UpdateState.ROLLBACK_COMPLETED
        if not is_over or elapsed_s(status.completed_at, now) < RECENT_S:
            yield _of_service(_UPDATES[status.state], service)
    for certificate in acme_certificates(service.spec.https, snapshot, now):
        kind = f"certificate-{certificate.state(now)}"
        if kind in KINDS:  # the other states are no problem
            yield _of_service(kind, service, hostname=certificate.name, error=certificate.error)
    https = service.spec.https
    if https and https.dns_validated_names and (lacking := managers_without_dns_hook(snapshot)):
        managers = ", ".join(map(quoted_name, lacking))
        yield _of_service("acme-dns-hook-missing", service, managers=managers)
