"""The routes of `hivewire network flows`: one for users, and one that managers call on nodes."""

import asyncio
from collections.abc import Sequence

from aiohttp import web

from cluster.api.backend.interfaces import StoreAndRemote
from cluster.api.backend.local_node import LocalNode, require_agent
from cluster.api.flows.address_history import AddressHistory
from cluster.api.flows.parties import Kind, Party, Tenure
from cluster.api.flows.summary import Report, Summary, summarize
from cluster.api.http.lookup import find_service
from cluster.api.http.node_client import NodeApi
from cluster.api.http.reader_slots import SCANS
from cluster.api.http.request import json_response, query_flag
from cluster.api.http.routes import RouteTable
from cluster.model.errors import ClusterError
from cluster.model.ids import NodeId
from cluster.model.label_names import STACK_LABEL
from cluster.model.node import Node, NodeState
from cluster.state.snapshot import Snapshot
from dataplane.flows import NodeFlows, is_oversized

FLOWS_PATH = "/hivewire/flows"
RECORDS_PATH = "/hivewire/flow-records"
NODE_TIMEOUT_S = 10.0
NODES_MAX = 16
"""Maximum number of nodes that one request asks at a time."""

ADDRESS_HISTORY = web.AppKey("address_history", AddressHistory)
routes = RouteTable()


@routes.get(FLOWS_PATH)
@routes.get("/hivewire/ui/flows")  # the dashboard uses only relative URLs
async def list_flows(backend: StoreAndRemote, request: web.Request) -> web.Response:
    """List the connections of all tasks, and the labels that would admit them.

    `service` selects a service or a stack. With `open`, nodes also look for long-lived connections.

    Raises:
        NotFoundError: If there is no such service or stack.
    """
    name = request.query.get("service")
    selected = _selected(backend.snapshot(), name) if name else None
    with SCANS.of(request).held(request):
        past = request.app[ADDRESS_HISTORY].tenures()
        summary = await collect(backend, past, with_open=query_flag(request, "open"))
    if selected is None:
        return json_response(summary)
    parties = {Party(it, Kind.SERVICE) for it in selected}
    flows = [it for it in summary.flows if parties & {it.source, it.destination}]
    suggestions = [it for it in summary.suggestions if it.service in selected]
    return json_response(Summary(flows, summary.warnings, suggestions))


def _selected(snapshot: Snapshot, name: str) -> set[str]:
    """Return the names of a stack's services, or else that of the service with this name or ID."""
    found = [it for it in snapshot.services.values() if it.spec.labels.get(STACK_LABEL) == name]
    return {it.spec.identity for it in found or [find_service(snapshot, name)]}


@routes.get(RECORDS_PATH)
async def list_records(backend: LocalNode, request: web.Request) -> web.Response:
    """List the connections that this node's tasks have recorded."""
    read = require_agent(backend).view().flows
    return json_response(await read(query_flag(request, "open")))


async def collect(backend: StoreAndRemote, past: Sequence[Tenure], *, with_open: bool) -> Summary:
    """Ask the nodes that have tasks for their records, and add them up."""
    reports: dict[NodeId, Report | None] = {}
    slots = asyncio.Semaphore(NODES_MAX)

    async def ask(node: Node) -> None:
        try:
            async with slots, asyncio.timeout(NODE_TIMEOUT_S):
                path = f"{RECORDS_PATH}?open={with_open:d}"
                flows = await NodeApi(backend, node).get(path, NodeFlows)
            if not is_oversized(flows):
                reports[node.id] = Report(flows, backend.now())
        except ClusterError, OSError:
            pass  # the summary names the node

    snapshot = backend.snapshot()
    async with asyncio.TaskGroup() as group:
        for node in (it for it in snapshot.nodes.values() if snapshot.tasks.by_node.get(it.id)):
            reports[node.id] = None
            if node.state is not NodeState.DOWN:
                group.create_task(ask(node))
    return await asyncio.to_thread(summarize, backend.snapshot(), reports, backend.now(), past)
