"""The kinds of problems, each with its severity, cause and remedy (pure).

`KINDS` is the only place that words a problem. Everything that reports health shows these texts.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from cluster.model.health import FaultKind
from cluster.model.node import Severity

WARNING, ERROR = Severity.WARNING, Severity.ERROR

KINDS: Mapping[str, tuple[Severity, str, str]] = {
    # The data plane and its sidecars.
    FaultKind.DATA_PLANE_FAILED: (
        ERROR,
        "cannot apply its network configuration, so its tasks may not start or be reachable",
        "Read the error in the daemon's log on {node}, and run `hivewire doctor` there",
    ),
    # Traffic between nodes and to replicas.
    #
    # HTTP and certificates.
    FaultKind.SERVER_ERRORS: (
        ERROR,
        "sees at least 5% of the HTTP requests to service {subject} fail with a 5xx status",
        (
            "Read `hivewire service logs {subject}`. For status 502 or 503, check "
            "`hivewire service ps {subject}` and the label hivewire.https.port"
        ),
    ),
    FaultKind.TLS_SECRET_EXPIRED: (
        ERROR,
        "serves an expired certificate for service {subject}",
        "Replace the secret in its label hivewire.https.tls: `hivewire secret update SECRET FILE`",
    ),
    # State files.
    #
    # The node's identity.
    FaultKind.NODE_CLONED: (
        ERROR,
        "has a clone, which was refused and starts nothing (original/clone: {subject})",
        "Shut the clone down, or run `hivewire swarm leave --force` on it and join it again",
    ),
    FaultKind.HOST_IS_COPY: (
        ERROR,
        "is a clone of the host at {subject}, so it starts nothing",
        (
            "Run `hivewire swarm leave --force` here, and join as a new node. If the other host is "
            "gone for good, run `hivewire node accept-host` instead"
        ),
    ),
    FaultKind.HOST_CHANGED: (
        ERROR,
        "last ran on another machine at {subject}, so this may be a clone, and starts nothing",
        (
            "If that machine is gone for good, run `hivewire node accept-host` here. Otherwise run "
            "`hivewire swarm leave --force`, and join as a new node"
        ),
    ),
    # The node's addresses and membership.
    FaultKind.MANAGER_LOCKED: (
        ERROR,
        "is a locked manager, so it does not vote and starts no tasks",
        "Run `hivewire swarm unlock` on {node}. `hivewire swarm unlock-key` prints the key",
    ),
    # The host.
    #
    # Problems that follow from the cluster state.
}
"""The severity, cause and remedy of each kind of problem.

The cause continues a sentence that begins with the problem's subject, which for a fault is the node
that reports it. In both texts, `{node}` is that node's name and `{subject}` is `Fault.subject`.
Neither text ends with a period.
"""


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that is wrong now. It is also a row of the dashboard's `problems` table."""

    kind: str
    """A key of `KINDS`."""
    severity: Severity
    subject: str
    """What has the problem, such as `node w1`, `service web`, `address 192.0.2.9` or `cluster`."""
    cause: str
    """The rest of a sentence that begins with `subject`."""
    remedy: str
    node: str = ""
    """The ID of the node that is the subject, if any."""
    services: tuple[str, ...] = ()
    """The IDs of the services that are affected."""


def problem(
    kind: str, about: str, node_id: str = "", services: tuple[str, ...] = (), /, **values: object
) -> Problem:
    """Return a problem whose subject is `about`, with `values` inserted into the kind's texts."""
    severity, cause, remedy = KINDS[kind]
    cause, remedy = cause.format_map(values), remedy.format_map(values)
    return Problem(str(kind), severity, about, cause, remedy, node_id, services)
