"""Adds up the records of tasks by source, destination, port and verdict (pure).

A connection on an overlay network is counted at its destination, and one that leaves the cluster at
its source, so none is counted twice.

Invariant: a node's report affects only the rows that have one of its own tasks at one end.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum

from msgspec import Struct

from cluster.api.flows.parties import INGRESS, Holders, Kind, Party, Tenure, party_of, tenures
from cluster.api.flows.suggestions import Call, Suggestion, suggest
from cluster.model.ids import NodeId, TaskId
from cluster.model.node import node_name
from cluster.model.task import Task, TaskState, replica_name
from cluster.state.snapshot import Snapshot
from dataplane.flows import Event, NodeFlows, Record, SandboxFlows

SCAN_PORTS_MIN = 100
"""Number of ports from which the connections between two parties are shown as one row."""
_PROTOCOLS = {1: "icmp", 6: "tcp", 17: "udp", 58: "icmp", 132: "sctp"}


class Verdict(StrEnum):
    """The decision of the access and egress policies."""

    ALLOWED = "allowed"
    DENIED = "denied"


class Flow(Struct, frozen=True, order=True, rename="pascal"):
    """The connections from one party to another."""

    source: Party
    destination: Party
    port: str
    """Such as `80/tcp` or `icmp`. It is `dns` for lookups, and `N ports` for a scan."""
    verdict: Verdict
    connections: int
    last_used_at: float


class Summary(Struct, frozen=True, rename="pascal"):
    """The response of `GET /hivewire/flows`."""

    flows: list[Flow]
    warnings: list[str]
    """The reasons why `flows` may be incomplete."""
    suggestions: list[Suggestion]


@dataclass(frozen=True, slots=True)
class Report:
    """A node's untrusted response."""

    flows: NodeFlows
    received_at: float

    def local_time(self, at: float) -> float:
        """Convert a time by the node's clock to a past time by the manager's."""
        return max(0, self.received_at - max(0, self.flows.now - at))


def summarize(
    snapshot: Snapshot,
    reports: Mapping[NodeId, Report | None],
    now: float,
    past: Iterable[Tenure] = (),
) -> Summary:
    """Return the cluster's flows.

    Args:
        snapshot: The cluster state.
        reports: The response of each node, or None if it sent none.
        now: The current Unix time.
        past: The tenures of tasks that have been deleted.
    """
    observed = [
        (task, sandbox, report)
        for node, report in reports.items()
        if report is not None
        for key, sandbox in report.flows.sandboxes.items()
        if (task := snapshot.tasks.get(TaskId(key))) is not None and task.node == node
    ]
    started_at = {str(task.id): report.local_time(it.started_at) for task, it, report in observed}
    holders = Holders(
        tenure
        for task in snapshot.tasks.values()
        for tenure in tenures(task, started_at.get(task.id))
    )
    past_holders = Holders(past)
    pairs = defaultdict[tuple[Party, Party, Verdict], list[Call]](list)
    flows, allowed = list[Flow](), list[Call]()
    for task, sandbox, report in observed:
        for call in _calls(task, sandbox, report, holders, past_holders):
            if call.record.event is Event.RESOLVED:
                allowed.append(call)
                continue
            is_allowed = call.record.event in (Event.ACCEPTED, Event.OPENED)
            verdict = Verdict.ALLOWED if is_allowed else Verdict.DENIED
            pairs[call.source, call.destination, verdict].append(call)
    warnings = list(_gaps(snapshot, reports, {task.id: it for task, it, _ in observed}))
    for (source, destination, verdict), calls in pairs.items():
        by_port = defaultdict[str, list[Call]](list)
        for call in calls:
            by_port[_port(call.record)].append(call)
        if len(by_port) >= SCAN_PORTS_MIN and source != INGRESS:
            warnings.append(
                f"{source.name} tried {len(by_port)} ports of {destination.name}, which looks like "
                "a port scan and is left out of the suggestions"
            )
            by_port = defaultdict(list, {f"{len(by_port)} ports": calls})
        elif verdict is Verdict.ALLOWED:
            allowed += calls
        for port, group in by_port.items():
            count, last_at = sum(it.count for it in group), max(it.at for it in group)
            flows.append(Flow(source, destination, port, verdict, count, last_at))
    suggestions = suggest(snapshot, allowed, started_at, now)
    return Summary(sorted(flows), sorted(set(warnings)), suggestions)


def _calls(
    task: Task, sandbox: SandboxFlows, report: Report, holders: Holders, past_holders: Holders
) -> Iterator[Call]:
    own, since = party_of(task), report.local_time(sandbox.started_at)
    for it in sandbox.records:
        count, at = it.count, report.local_time(it.last_at)
        if it.event not in (Event.ACCEPTED, Event.REFUSED):
            yield Call(own, Party((it.peer, *it.names)[-1], Kind.EXTERNAL), it, count, at)
            continue
        source = Party(it.peer, Kind.UNKNOWN) if it.peer else INGRESS
        last = holders.between(task, it.peer, at, at) or past_holders.between(task, it.peer, at, at)
        if len(last) == 1:
            # Deleted tasks do not count here: over time, nearly every address has had one.
            if count > 1 and holders.between(task, it.peer, since, at) - last:
                # Only the last connection is certain not to be an earlier holder's.
                yield Call(source, own, it, count - 1, at)
                count = 1
            (source,) = last
        yield Call(source, own, it, count, at)


def _gaps(
    snapshot: Snapshot,
    reports: Mapping[NodeId, Report | None],
    found: Mapping[TaskId, SandboxFlows],
) -> Iterator[str]:
    for node in snapshot.nodes.values():
        if node.id in reports and reports[node.id] is None:
            yield f"node {node_name(node)} did not respond, so its tasks' connections are missing"
    for task in snapshot.tasks.values():
        if task.id in found and found[task.id].is_full:
            yield f"the records of {replica_name(task)} are full, so some connections are missing"
        is_expected = task.status.state is TaskState.RUNNING and task.attachments
        if is_expected and task.id not in found and task.node and reports.get(task.node):
            yield f"the records of {replica_name(task)} cannot be read"


def _port(record: Record) -> str:
    if record.event is Event.UNRESOLVED:
        return "dns"
    protocol = _PROTOCOLS.get(record.protocol, f"ip-{record.protocol}")
    return f"{record.port}/{protocol}" if record.port else protocol
