"""The routes of a diagnosis: one that a manager serves to users, and one that runs probes.

Both require the admin role, because the probes open connections with a task's identity.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial

import msgspec
from aiohttp import web

from cluster.api.admin.doctor import DOCTOR_PATH
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.diagnose import steps
from cluster.api.diagnose.case import Case, display_name, parse_target_untrusted, resolve_case
from cluster.api.diagnose.evidence import Evidence, needs_doctor, suspects
from cluster.api.diagnose.messages import DoctorFinding, ProbeRequest, ProbeResult, Step, StepResult
from cluster.api.diagnose.probes import run_probes
from cluster.api.http.node_client import NodeApi
from cluster.api.http.request import json_response, read_typed_body_untrusted
from cluster.api.http.routes import PerServer, RouteTable
from cluster.model.errors import (
    ClusterError,
    ConflictError,
    NotFoundError,
    UnavailableError,
)
from cluster.model.ids import TaskId
from cluster.model.node import NodeState
from cluster.model.task import Task
from dataplane.driver import vip_target
from dataplane.kernel.netns import run_in_namespace

DIAGNOSE_PATH = "/hivewire/diagnose"
PROBE_PATH = "/hivewire/probes"
NODE_TIMEOUT_S = 30.0
"""Maximum wait for one node's probes or `doctor` report."""
PROBES_MAX = 2
"""Maximum number of probe requests that a node runs at once. Each occupies a thread."""
INSPECTED_NODES_MAX = 8
"""Maximum number of nodes on which the own sockets and MTU of one suspect replica are inspected."""
RESPONSE_BYTES_MAX = 512 * 1024
"""Maximum size of a node's response, which the manager validates in its event loop."""

_PROBES = PerServer(lambda: asyncio.Semaphore(PROBES_MAX))
routes = RouteTable()


class _Question(msgspec.Struct, rename="pascal"):
    source: str
    destination: str


@routes.post(DIAGNOSE_PATH)
async def diagnose(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Find out why a task cannot reach a destination.

    Check the path from `Source` to `Destination`, and respond with the `Steps`.

    This uses the manager's own copy of the state, so that it also works without a quorum.

    Raises:
        NodeRoleError: If this node is not a manager.
        ClusterError: If the request is invalid, or the source is not running or cannot be
            probed.
    """
    question = await read_typed_body_untrusted(request, _Question, "request body")
    target = parse_target_untrusted(question.destination)
    case = resolve_case(backend.snapshot(), question.source, target)
    report = {
        "Source": display_name(case.source),
        "Node": case.node_name(case.source),
        "Steps": msgspec.to_builtins(await _steps(backend, case)),
    }
    return json_response(report)


@routes.post(PROBE_PATH + "/{task}")
async def probe(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Run the probes of a `ProbeRequest` in a local task's namespace.

    Raises:
        InvalidArgumentError: If the request is malformed.
        NotFoundError: If the task has no network namespace on this node.
        ConflictError: If the probes cannot be run.
    """
    probes = await read_typed_body_untrusted(request, ProbeRequest, "request body")
    task = TaskId(request.match_info["task"])
    agent = backend.agent()
    if agent is None or (namespace := agent.local_tasks().sandbox(task)) is None:
        raise NotFoundError(f"task {task} has no network namespace on this node")
    view = agent.view()
    try:
        async with _PROBES.of(request):
            run = partial(run_probes, probes)
            result = await asyncio.to_thread(run_in_namespace, namespace, run)
        installed = await view.meter.backends([probes.vip] if probes.vip else [], task)
    except (OSError, ValueError) as error:
        raise ConflictError(f"failed to probe from task {task}: {error}") from error
    backends = tuple(sorted(it for copy in installed.get(probes.vip, ()) for it in copy))
    return json_response(msgspec.to_builtins(msgspec.structs.replace(result, backends=backends)))


async def _steps(backend: StoreLocalAndRemote, case: Case) -> list[Step]:
    first = steps.check_network(case)
    if first.result is not StepResult.OK:
        return [first]
    if case.source.guest is not None:
        return steps.explain_without_probes(case)
    target, network = case.target, case.network
    request = ProbeRequest(
        name="" if target.is_address else target.host,
        ping=(*case.replicas, *case.neighbors),
        connect=(
            *map(case.dialed, case.replicas),
            *([target.host] if target.is_address else []),
        ),
        port=target.port,
        protocol=target.protocol,
        vip=vip_target(network.id, case.vip) if network and case.vip else "",
    )
    source = await _probe_from(backend, case, case.source, request)
    replicas: dict[str, ProbeResult] = {}
    findings: list[DoctorFinding] = []

    async def inspect(address: str, task: Task) -> None:
        own = ProbeRequest(
            ping=(case.address_of(case.source),) if task.node != case.source.node else (),
            connect=(case.dialed(address),),
            port=target.port,
            protocol=target.protocol,
        )
        with suppress(ClusterError):
            replicas[address] = await _probe_from(backend, case, task, own)

    async def consult_doctor() -> None:
        with suppress(ClusterError):
            node = _node_of(backend, case, case.source)
            findings.extend(await _response(node, node.get(DOCTOR_PATH, list[DoctorFinding])))

    async with asyncio.TaskGroup() as group:
        for address in suspects(case, source)[:INSPECTED_NODES_MAX]:
            group.create_task(inspect(address, case.replicas[address]))
        if needs_doctor(case, source):
            group.create_task(consult_doctor())
    return steps.explain(case, Evidence(source, replicas, findings))


async def _probe_from(
    backend: StoreLocalAndRemote, case: Case, task: Task, request: ProbeRequest
) -> ProbeResult:
    node = _node_of(backend, case, task)
    return await _response(node, node.call(f"{PROBE_PATH}/{task.id}", request, ProbeResult))


def _node_of(backend: StoreLocalAndRemote, case: Case, task: Task) -> NodeApi:
    node = case.node(task.node)
    if node is None or node.state is NodeState.DOWN:
        raise UnavailableError(f"the node of {display_name(task)} is down")
    return NodeApi(backend, node, RESPONSE_BYTES_MAX)


async def _response[T](node: NodeApi, call: Awaitable[T]) -> T:
    """Await a call to a node with a timeout."""
    try:
        async with asyncio.timeout(NODE_TIMEOUT_S):
            return await call
    except TimeoutError:
        raise UnavailableError(f"node {node.name} did not finish its probes in time") from None
