"""Generates the reference of problems from their declarations."""

import re
from collections.abc import Iterable, Iterator

from cluster.control.problem_rules.replicas import SLOW_START_S
from cluster.model.node import Severity
from cluster.model.problems import KINDS, REMEDIES
from cluster.model.problems.kind import Cause
from cluster.model.task import Reason
from cluster.model.thresholds import CHANGE_TIMEOUT_S, RECENT_S
from docs.generate.limit_rows import duration
from docs.generate.markdown import escape, table

_TIMEOUT = duration(CHANGE_TIMEOUT_S)
_SLOW = duration(SLOW_START_S)
_RECENT = duration(RECENT_S)
_INTRODUCTION = f"""
# Problems

`hivewire doctor` lists each problem with its cause and remedy. The dashboard, `hivewire top`,
`hivewire service ls`, `hivewire node ls` and the metric `hivewire_problems` show the same problems.

A manager knows the problems of the whole cluster. A worker knows its own, those of its tasks, and
which nodes are down. A problem that a node reports names that node, and the managers cannot verify
it. A node without a session cannot report, so run `hivewire doctor` on a node that is down, too.

A problem that another one explains is listed below that cause, and has its remedy instead of the
one in the tables. It keeps its severity. In the output of `doctor --format json`, it follows its
cause, and names it in `CausedBy`. While there is no leader, remedies that need one are withheld.

`doctor` exits with status 1 if it lists an error, and otherwise with 125 if the daemon cannot be
reached or does not respond within a minute.

An update, a drain or a join is no problem unless it stalls for {_TIMEOUT}. A replica may take
{_SLOW} to start while others serve. A restart or a rollback stays listed for {_RECENT}.

An outage counts from the moment at which the last replica stopped serving. After {_TIMEOUT}, it is
the error `service-down`, unless a replica has a more specific error. No grace period, start period
or further update extends that time. If the managers cannot tell when it began, because the
replica's node went Down or has rebooted, it is an error at once. A new service that has never
served has only the warning `replica-slow`, and its failing health checks are no error during its
start period.

Docker's client has no column for problems. `docker node inspect` shows them in the field
`Problems`, and the first one as the status message of a node that is Ready. The replica count in
`docker service ls` omits tasks that are stopping, unhealthy or not listening on a target port.

Each cause follows the name of a node, service, floating address or guest. Words in capitals stand
for values that vary.
"""
_CHECKS = """
## Checks

`doctor` also checks its host and probes the other nodes. These checks run only on request, so the
other views and the metrics do not show them. The column `NODE` names the node that was checked. If
no daemon is running, only the host is checked.

A result with the severity `ok` in this table is a note. The checks that another node has passed
share one line, which is named `path` once it includes the path MTU, and `link` until then.
"""
_CAUSES = """
## Causes

A problem or a failed check is a consequence if each node on which it arises has one of its causes.
A failed check that an error explains is not listed.
"""
_REASONS = """
## Reasons

The API shows a code for a task's error in `Status.Reason`, next to `Status.Err`. Scripts should use
the code, because the error can quote paths and output. The reasons below have their own remedy,
which replaces that of the problem. Any other non-zero exit has the reason `exited`.

A running task that does not accept connections has `Status.TargetPorts`: `opening` while its node
waits for it to listen, and `closed` after that.
"""


def _text(template: str) -> str:
    return escape(re.sub(r"\{(\w+)\}", lambda match: match[1].upper(), template))


def _codes(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in sorted(set(names)))


def _check_rows() -> Iterator[tuple[str, ...]]:
    for kind in sorted(KINDS.values(), key=lambda it: it.check):
        if kind.check and (kind.severity is not Severity.OK or kind.remedy):
            remedy = kind.remedy or ("Part of the finding" if kind.summary else "")
            yield f"`{kind.check}`", kind.severity, _text(kind.summary or kind.text), _text(remedy)


def _cause_rows() -> Iterator[tuple[str, ...]]:
    explained: dict[Cause, list[str]] = {}
    for kind in KINDS.values():
        for cause in kind.causes:
            explained.setdefault(cause, []).append(kind.name)
    for cause, names in explained.items():
        causes = _codes(KINDS[name].name if name in KINDS else name for name in cause.names)
        conditions = ["It affects the same service"] if cause.is_by_service else []
        if len(cause.own_reasons) < len(Reason):
            conditions.append(f"The cause's reason is {_reasons(cause.own_reasons)}")
        if len(cause.reasons) < len(Reason):
            conditions.append(f"The consequence's reason is {_reasons(cause.reasons)}")
        yield causes, _codes(names), ". ".join(conditions)


def _reasons(reasons: Iterable[Reason]) -> str:
    return " or ".join("absent" if it is Reason.NONE else f"`{it}`" for it in reasons)


def blocks() -> Iterator[str]:
    """Yield the blocks of the page."""
    yield _INTRODUCTION
    for heading, selected in (("Errors", Severity.ERROR), ("Warnings", Severity.WARNING)):
        yield f"## {heading}"
        yield table(
            ("Kind", "Cause", "Remedy"),
            (
                (f"`{code}`", _text(kind.text), _text(kind.remedy))
                for code, kind in sorted(KINDS.items())
                if kind.severity is selected and not kind.check
            ),
        )
    yield _CHECKS
    yield table(("Check", "Severity", "Finding", "Remedy"), _check_rows())
    yield _CAUSES
    yield table(("Causes", "Consequences", "Condition"), sorted(_cause_rows()))
    yield _REASONS
    rows = ((f"`{reason}`", _text(remedy)) for reason, remedy in sorted(REMEDIES.items()))
    yield table(("Reason", "Remedy"), rows)
