"""A local cluster through its daemons' API: forms it, and follows its published ports."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping

from cluster.client.objects import Node, Port, Service, Swarm, Task
from cluster.local.daemons import LocalCluster
from cluster.local.layout import LocalNode, fatal_error
from cluster.local.smoke_test import run_smoke_test
from cluster.model import https
from cluster.model.errors import ClusterError

START_TIMEOUT_S = 60.0
REPLACEMENT_DELAY_S = 2
"""Far below the default, so that experiments with failures show their result quickly."""
CLUSTER_SPEC = {"Orchestration": {"ReplacementDelay": REPLACEMENT_DELAY_S * 10**9}}
JOINS_AT_ONCE = 8
"""All of them at once, on few cores, would make each wait longer than it has patience."""
PORTS_TIMEOUT_S = 2.0
PORTS_PAUSE_S_MIN, PORTS_PAUSE_S_MAX = 0.25, 4.0
_SERVICE_EVENTS = {"filters": {"type": ["service"]}}


async def form_cluster(cluster: LocalCluster) -> None:
    """Make the cluster on the first node and let all others join; what fails is its `error`."""
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            await _form(cluster)
    except TimeoutError:
        cluster.error = f"the cluster was not ready in {START_TIMEOUT_S:.0f} s"
    except ClusterError as error:
        cluster.error = str(error)


async def _form(cluster: LocalCluster) -> None:
    first, *others = cluster.layout.nodes
    await asyncio.gather(*(_wait_for_api(cluster, node) for node in cluster.layout.nodes))
    cluster.report(f"{len(cluster.layout.nodes)} daemons answer")
    init = {"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": first.address, "Spec": CLUSTER_SPEC}
    await cluster.call(first, lambda api: api.post("/swarm/init", body=init))
    cluster.report(f"{first.name} made the cluster")
    tokens = (await cluster.get(first, "/swarm", Swarm)).join_tokens

    slots = asyncio.Semaphore(JOINS_AT_ONCE)

    async def join(node: LocalNode) -> None:
        body = {
            "ListenAddr": "0.0.0.0:2377",
            "AdvertiseAddr": node.address,
            "RemoteAddrs": [f"{first.address}:2377"],
            "JoinToken": tokens["Manager" if node.is_manager else "Worker"],
        }
        async with slots:
            await cluster.call(node, lambda api: api.post("/swarm/join", body=body))
        cluster.report(f"{node.name} joined as a {'manager' if node.is_manager else 'worker'}")

    for manager in [n for n in others if n.is_manager]:
        await join(manager)
    await asyncio.gather(*(join(n) for n in others if not n.is_manager))
    await _wait_until_ready(cluster, first)
    cluster.report("all nodes are ready")
    await run_smoke_test(cluster, first)
    cluster.report("a task was reached through a published port of each")
    cluster.ready = True


async def _wait_for_api(cluster: LocalCluster, node: LocalNode) -> None:
    while True:
        if node.name not in cluster.pids:
            why = fatal_error(cluster.layout, node) or f"see {cluster.layout.log(node)}"
            raise ClusterError(f"the daemon of {node.name} ended: {why}")
        with contextlib.suppress(ClusterError):
            await cluster.call(node, lambda api: api.get("/version"))
            return
        await asyncio.sleep(0.05)


async def _wait_until_ready(cluster: LocalCluster, first: LocalNode) -> None:
    while True:
        nodes = await cluster.get(first, "/nodes", list[Node])
        if [n.status.state for n in nodes].count("ready") == len(cluster.layout.nodes):
            return
        await asyncio.sleep(0.05)


async def watch_ports(cluster: LocalCluster) -> None:
    """Keep the list of published ports as any manager tells it, for the forwarder."""
    while True:
        for node in cluster.layout.nodes:
            if node.is_manager and node.name in cluster.pids and cluster.ready:
                with contextlib.suppress(ClusterError, OSError):
                    await _follow_ports(cluster, node)
        await asyncio.sleep(PORTS_PAUSE_S_MIN)


async def _follow_ports(cluster: LocalCluster, node: LocalNode) -> None:
    """Look at the ports after every event, and ever more seldom without one.

    Raises:
        ClusterError, TimeoutError: the node does not answer any more.
    """
    pause_s = PORTS_PAUSE_S_MIN
    loop = asyncio.get_running_loop()
    with await cluster.call(
        node, lambda api: api.subscribe("/events", _SERVICE_EVENTS), PORTS_TIMEOUT_S
    ) as events:
        events.setblocking(False)
        while True:
            await _refresh_ports(cluster, node)
            try:
                async with asyncio.timeout(pause_s):
                    if not await loop.sock_recv(events, 65536):
                        return
            except TimeoutError:
                pause_s = min(2 * pause_s, PORTS_PAUSE_S_MAX)
            else:
                pause_s = PORTS_PAUSE_S_MIN


async def _refresh_ports(cluster: LocalCluster, node: LocalNode) -> None:
    services = await cluster.get(node, "/services", list[Service], PORTS_TIMEOUT_S)
    cluster.ports = _ingress_ports(services)
    nodes = await cluster.get(node, "/nodes", list[Node], PORTS_TIMEOUT_S)
    names = {known.id: known.description.hostname for known in nodes}
    tasks = await cluster.get(node, "/tasks", list[Task], PORTS_TIMEOUT_S)
    cluster.host_ports = _host_ports(tasks, names)


def _ingress_ports(services: list[Service]) -> list[tuple[str, int]]:
    ports = [port for service in services for port in service.endpoint.ports or []]
    found = {(p.protocol, p.published) for p in ports if _is_published(p, "ingress")}
    if any(https.LABEL in (service.spec.labels or {}) for service in services):
        found |= {("tcp", https.PORT), ("tcp", https.REDIRECT_PORT)}
    return sorted(found)


def _host_ports(tasks: list[Task], names: Mapping[str, str]) -> list[tuple[str, str, int]]:
    """Return the ports of host mode with their nodes; names: node id -> name."""
    found = {
        (names[task.node], port.protocol, port.published)
        for task in tasks
        for port in task.status.ports.ports or []
        if task.node in names and _is_published(port, "host")
    }
    return sorted(found)


def _is_published(port: Port, mode: str) -> bool:
    return port.mode == mode and port.published > 0
