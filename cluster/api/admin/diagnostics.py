"""The `/hivewire/doctor` and `/hivewire/gossip` routes, which show this node's own findings.

They are available on both managers and workers. The gossip state comes from local memory without
contacting a manager, so that an operator can compare nodes that disagree.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from aiohttp import web

from cluster.api.backend.interfaces import StoreAndLocal
from cluster.api.backend.local_node import LocalGossip, LocalNode
from cluster.api.backend.node_context import LocalState
from cluster.api.dashboard.overview import ClusterView
from cluster.api.docker_json.fields import Json
from cluster.api.docker_json.formats import timestamp
from cluster.api.http.access import is_read_only
from cluster.api.http.allowlist import HEADLINE, visible
from cluster.api.http.errors import NOT_PART_OF_SWARM, NodeRoleError
from cluster.api.http.reader_slots import SCANS
from cluster.api.http.request import json_response
from cluster.api.http.routes import RouteTable
from cluster.control.problem_rules.causes import LINK_CHECKS, SESSION_CHECK, with_causes
from cluster.model.errors import NotFoundError, UnavailableError
from cluster.model.node import Finding, Severity
from cluster.model.problems import BREAKS_LINKS, Problem
from cluster.model.syntax.host_port import host_port

if TYPE_CHECKING:
    from gossip.peer import LogView, MemberView, StoredView

DOCTOR_PATH = "/hivewire/doctor"
GOSSIP_PATH = "/hivewire/gossip"
_REMEDY = 'use "swarm init" or "swarm join" to create or join one'
_PARTIAL = (
    "this node knows only its own problems and which nodes are down: run `hivewire doctor` on a "
    "manager for the whole cluster"
)

routes = RouteTable()


@routes.get(DOCTOR_PATH)
async def run_diagnostics(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Run the node's diagnostic checks, and list the problems that it knows."""
    with SCANS.of(request).held(request):
        found = await backend.run_diagnostics()
    view, hostname = ClusterView(backend), backend.engine_info().hostname
    problems = view.problems()
    if is_read_only(request):
        problems = [
            replace(problem, cause=str(visible(problem.cause, HEADLINE, problem.reason)))
            for problem in problems
        ]
    names = {str(key): node.description.hostname for key, node in view.snapshot.nodes.items()}
    if backend.membership().node and not view.snapshot.index:
        found = [*found, Finding(hostname, "scope", Severity.OK, _PARTIAL)]
    return json_response(list(report(found, problems, hostname, names)))


def report(
    checked: Sequence[Finding], problems: Sequence[Problem], hostname: str, names: Mapping[str, str]
) -> Iterator[Json]:
    """Yield the API's findings: the checks and the problems, each followed by its consequences.

    A consequence has no remedy, and the name of its cause in `CausedBy`. A failed check that an
    error explains is left out, because it would add only a wrong remedy.

    Args:
        checked: The results of the active checks.
        problems: The problems that this node knows.
        hostname: This node's hostname.
        names: The hostname of each node, by ID.
    """
    yield from (_finding_view(it) for it in checked if it.severity is Severity.OK)
    failed = [it for it in checked if it.severity is not Severity.OK]
    findings = list(failed)
    candidates = [_as_problem(it, hostname, names, problems) for it in failed]
    peers = tuple(node for it in candidates if it.kind in LINK_CHECKS for node in it.origins)
    for problem in problems:
        node = names.get(problem.node, hostname) if problem.subject.startswith("node ") else ""
        findings.append(
            Finding(node, problem.kind, problem.severity, f"{problem.text}. {problem.remedy}")
        )
        breaks_all_links = node == hostname and problem.kind in BREAKS_LINKS
        origins = problem.origins + peers if breaks_all_links else problem.origins
        candidates.append(replace(problem, origins=origins, caused_by=None))

    linked = with_causes(candidates)
    below: dict[int, list[Finding]] = {}
    for index, problem in enumerate(linked):
        if problem.caused_by is None:
            continue
        is_redundant = index < len(failed) and linked[problem.caused_by].severity is Severity.ERROR
        if not is_redundant:
            consequence = replace(findings[index], text=problem.text)
            below.setdefault(problem.caused_by, []).append(consequence)
    for index, finding in enumerate(findings):
        if linked[index].caused_by is None:
            yield _finding_view(finding)
            yield from (_finding_view(it, finding.check) for it in below.get(index, ()))


def _as_problem(
    failed: Finding, hostname: str, names: Mapping[str, str], problems: Sequence[Problem]
) -> Problem:
    """Return a failed check in the form in which it can be a cause or a consequence."""
    kind = failed.check
    nodes = [key for key, name in names.items() if name == failed.node] or [failed.node]
    if (failed.check, failed.node) == ("managers", hostname):
        kind = SESSION_CHECK
        # A session also depends on the managers that do not respond.
        nodes += (node for it in problems if it.kind == "no-manager" for node in it.origins)
    subject = f"node {failed.node}"
    return Problem(kind, failed.severity, subject, "fails this check", "", origins=tuple(nodes))


def _finding_view(finding: Finding, cause: str = "") -> Json:
    return {
        "Node": finding.node,
        "Check": finding.check,
        "Severity": finding.severity,
        "Text": finding.text,
        "CausedBy": cause,
    }


@routes.get(f"{GOSSIP_PATH}/members")
async def members(backend: LocalNode, _request: web.Request) -> web.Response:
    """List the gossip members known to the node.

    The node itself comes first.
    """
    local = _local(backend)
    return json_response([_member(view, local) for view in local.peer.members()])


@routes.get(f"{GOSSIP_PATH}/tables")
async def tables(backend: LocalNode, _request: web.Request) -> web.Response:
    """Summarize the node's gossip logs.

    Respond with the version, size and record count of each gossip table on this node.

    Nodes publish records, such as task addresses, to each other through gossip. The response
    has one entry for each publishing node in each table. A table usually corresponds to one
    network.
    """
    local = _local(backend)
    return json_response([_log(view, local) for view in local.peer.logs()])


@routes.get(f"{GOSSIP_PATH}/tables/{{scope}}")
async def records(backend: LocalNode, request: web.Request) -> web.Response:
    """List the gossip records of one network.

    The path parameter `scope` selects the table, usually by the ID or name of its network.

    Raises:
        NotFoundError: If this node has no such table.
    """
    local = _local(backend)
    scope_or_name = request.match_info["scope"]
    for scope in {view.scope for view in local.peer.logs()}:
        if scope_or_name in (scope, local.names.get(scope)):
            return json_response([_record(view, local) for view in local.peer.stored(scope)])
    raise NotFoundError(f"gossip table {scope_or_name!r} not found on this node")


def _local(backend: LocalNode) -> LocalGossip:
    if (agent := backend.agent()) is not None:
        return agent.gossip()
    if backend.membership().state is LocalState.INACTIVE:
        raise NodeRoleError(f"{NOT_PART_OF_SWARM}: {_REMEDY}")
    raise UnavailableError(
        "this node has not received the cluster configuration from a manager yet; try again"
    )


def _member(view: MemberView, local: LocalGossip) -> Json:
    ends_at, source = view.suspicion_ends_at, view.reporter or view.node_id
    return {
        "ID": view.node_id,
        "Name": local.names.get(view.node_id, ""),
        "Self": view.node_id == local.peer.node_id,
        "State": view.state.name.lower(),
        "Since": timestamp(local.peer.unix_s(view.since)),
        "From": source,
        "FromName": local.names.get(source, ""),
        "SuspicionEnds": None if ends_at is None else timestamp(local.peer.unix_s(ends_at)),
        "Address": host_port(view.address, view.port),
        "DataAddress": view.data_address,
        "Incarnation": f"{view.incarnation:016x}",
        "RoundTripSeconds": view.round_trip_s,
        "RelayOnly": view.is_relay_only,
    }


def _log(view: LogView, local: LocalGossip) -> Json:
    return {
        "Scope": view.scope,
        "ScopeName": local.names.get(view.scope, view.scope),
        "Owner": view.owner,
        "OwnerName": local.names.get(view.owner, ""),
        "Incarnation": f"{view.incarnation:016x}",
        "Subscription": view.subscription,
        "Version": view.version,
        "CollectedVersion": view.gc,
        "Records": view.records,
        "Tombstones": view.tombstones,
        "SizeBytes": view.size_bytes,
        "Visible": view.is_visible,
        "Written": timestamp(view.written_at),
    }


def _record(view: StoredView, local: LocalGossip) -> Json:
    return {
        "Owner": view.owner,
        "OwnerName": local.names.get(view.owner, ""),
        "Key": view.key,
        "Version": view.version,
        "SizeBytes": view.size_bytes or 0,
        "Deleted": view.size_bytes is None,
        "Visible": view.is_visible,
        "Written": timestamp(view.written_at),
    }
