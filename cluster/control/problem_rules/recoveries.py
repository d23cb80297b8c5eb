"""The problems that a recovery leaves to the operator."""

import shlex
from collections.abc import Iterator

from cluster.control.recovery.conflicts import open_conflicts
from cluster.control.recovery.keys import is_backup_key_unconfirmed
from cluster.control.recovery.review import held_nodes, is_waiting
from cluster.control.restores.steps import absent_nodes
from cluster.model.faults import quoted_name
from cluster.model.label_names import STACK_LABEL
from cluster.model.node import Availability, node_name
from cluster.model.problems import Problem, problem
from cluster.state.snapshot import Snapshot


def restore_problems(snapshot: Snapshot, unreachable: frozenset[str]) -> Iterator[Problem]:
    """Yield the steps that remain after a restore which no node has reached in time."""
    if snapshot.cluster is None or is_waiting(snapshot):
        return
    if is_backup_key_unconfirmed(snapshot.cluster):
        yield problem("backup-key-unconfirmed", "the cluster")
    for node in held_nodes(snapshot):
        if node.spec.availability is Availability.PAUSE and node.id not in unreachable:
            name = quoted_name(node_name(node))
            yield problem("node-held", f"node {name}", node.id, node_id=node.id)


def stack_restore_problems(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield a problem for each obstacle because of which a restore keeps its stack stopped."""
    for restore in (it for it in snapshot.restores.values() if it.is_replacing):
        stack = restore.stack
        services = tuple(
            service.id
            for service in snapshot.services.values()
            if service.spec.labels.get(STACK_LABEL) == stack
        )
        about = (f"stack {stack}", "", services)
        absent = absent_nodes(snapshot, restore)
        for node in absent:
            name = quoted_name(node_name(node))
            yield problem("restore-waiting", *about, stack=stack, node=name, node_id=node.id)
        if restore.error and not absent:
            yield problem("restore-failed", *about, stack=stack, error=restore.error)


def recovery_problems(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield a problem for each replica that had its data in another copy before the recovery."""
    for lost, current in open_conflicts(snapshot):
        services = tuple(it.id for it in snapshot.services.values() if it.spec.name == lost.service)
        yield problem(
            "volume-diverged",
            f"service {lost.service}",
            "",
            services,
            service=lost.service,
            replica=lost.owner,
            volume=shlex.quote(lost.volume),
            node=quoted_name(lost.node_name),
            node_id=lost.node,
            current=shlex.quote(current.volume),
            current_node_id=current.node,
        )
