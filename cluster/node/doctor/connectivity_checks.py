"""Checks how this node gets on with the managers, and with each other node.

Asks what the daemon knows already, and tries the ports: a request to each manager, a connection to
each node's gossip port, datagrams of full size through the tunnels, a handshake in encrypted ones.
Takes a second, and some more where there is trouble. The `judge_…` functions are pure.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from ipaddress import IPv4Network
from pathlib import Path

from cluster.aio.task_group import TaskGroup
from cluster.api.backend.local_node import LocalTunnels, TunnelState
from cluster.dispatch.client import ClientStats
from cluster.dispatch.messages import ManagerAddress
from cluster.model.assignment import NodeInfo
from cluster.model.errors import ClusterError
from cluster.model.finding import Finding, Severity
from cluster.model.ids import NodeId
from cluster.node.member.agent import Agent
from cluster.node.member.cluster_member import ClusterMember
from dataplane.driver import PathMtus
from dataplane.kernel import tailscale
from dataplane.kernel.netns import run_in_namespace
from gossip.peer import MemberView, State

CheckResult = tuple[str, Severity, str]
"""What was checked, and the result, as in a `Finding`."""

CLOCK_SKEW_WARNING_S, CLOCK_SKEW_S_MAX = 2.0, 10.0
"""From where on that is worth a warning, and trouble: gossip calls clocks wrong then."""
CONNECT_S = 2.0
CONNECTIONS_MAX = 50
"""That are tried at once."""
HANDSHAKE_S, HANDSHAKE_POLL_S = 2.0, 0.1
SESSION_S, SESSION_POLL_S = 2.0, 0.05


async def check_cluster(
    member: ClusterMember,
    hostname: str,
    device: str,
    now: Callable[[], float],
    namespace: Path | None,
) -> list[Finding]:
    """Return how a member of a cluster, this node, gets on with all others.

    device: that has this node's data-path address. now: Unix time.
    namespace: see `NodeConfig.node_namespace`.
    """
    found = [
        Finding(hostname, "cluster", Severity.ERROR, error)
        for error in (member.error, member.manager_error, member.address_error)
        if error
    ]
    agent = member.agent
    if agent is None:
        return found
    if not device:
        text = (
            f"none of this machine's interfaces has {member.record.address}. That is right behind "
            "address translation, where this node does not reach others that are behind one as well"
        )
        found.append(Finding(hostname, "address", Severity.WARNING, text))
    found.append(Finding(hostname, *diagnose_session(await _wait_for_session(agent))))
    if member.manager is not None and member.manager.raft_view().leader is None:
        text = "they have no leader: start so many managers that more than half of them run"
        found.append(Finding(hostname, "managers", Severity.ERROR, text))
    others = [node for node in agent.info.nodes if node.id != member.record.node]
    views = {} if agent.peer is None else {view.node_id: view for view in agent.peer.members()}
    alive = {n.id: n for n in others if n.id in views and views[n.id].state is State.ALIVE}
    pool = IPv4Network(agent.info.gateway_pool)
    blocked = await asyncio.to_thread(run_in_namespace, namespace, lambda: tailscale.dropping(pool))
    found += [Finding(hostname, "firewall", Severity.ERROR, text) for text in blocked]
    await agent.driver.probe_tunnels()
    async with TaskGroup() as group:
        clocks = group.create_task(_check_managers(agent, others, now))
        streams = group.create_task(_try_streams(alive.values()))
        measuring = group.create_task(agent.driver.measure_paths())
        handshakes = group.create_task(_wait_for_tunnels(agent, alive.keys()))
    # Tailscale's rule also drops the replies to the path probes.
    paths, tunnels = None if blocked else measuring.result(), handshakes.result()
    for node in others:
        results = [diagnose_member(node, views.get(node.id)), *clocks.result().get(node.id, ())]
        if node.id in alive:
            results += diagnose_stream(node, is_open=streams.result()[node.id])
            results += diagnose_path(node, paths, agent.info.data_path_port, device)
            results += diagnose_tunnel(node, tunnels, agent.info.encrypted_path_port)
        found += summarize(node.hostname, results)
    return found


def summarize(hostname: str, results: Iterable[CheckResult]) -> list[Finding]:
    """Return one finding for all that is well with a node, and one for each thing that is not."""
    results = list(results)
    found = [Finding(hostname, *each) for each in results if each[1] is not Severity.OK]
    passed = "; ".join(text for _, verdict, text in results if verdict is Severity.OK)
    return [Finding(hostname, "link", Severity.OK, passed), *found] if passed else found


def diagnose_session(session: ClientStats) -> CheckResult:
    """Return whether this node has a manager."""
    if session.manager is not None:
        return "managers", Severity.OK, "this node has a session with one"
    if not session.last_error:
        return "managers", Severity.OK, "this node begins a session with one"
    text = f"this node has a session with none, and goes on alone: {session.last_error}"
    return "managers", Severity.ERROR, text


def diagnose_clock(ahead_s: float) -> CheckResult:
    """Return whether a manager's clock and this node's agree; ahead_s: the manager's."""
    if abs(ahead_s) < CLOCK_SKEW_WARNING_S:
        return "clock", Severity.OK, "its clock agrees"
    verdict = Severity.WARNING if abs(ahead_s) < CLOCK_SKEW_S_MAX else Severity.ERROR
    direction = "ahead of" if ahead_s > 0 else "behind"
    text = (
        f"its clock is {abs(ahead_s):.0f} s {direction} this node's. Where it is wrong, as root: "
        "`timedatectl set-ntp true`, or install chrony"
    )
    return "clock", verdict, text


def diagnose_member(node: NodeInfo, view: MemberView | None) -> CheckResult:
    """Return whether a node answers this one."""
    hint = _firewall_hint("udp", node.gossip_port)
    if view is None or view.state in (State.DEAD, State.LEFT):
        text = f"does not answer. There: start the machine, or `hivewire daemon`; {hint}"
        return "gossip", Severity.ERROR, text
    if view.state is State.SUSPECT:
        return "gossip", Severity.WARNING, "has not answered for some seconds"
    if view.is_relay_only:
        text = f"answers other nodes, and not this one. Here and there: {hint}"
        return "gossip", Severity.ERROR, text
    if view.round_trip_s is None:
        return "gossip", Severity.OK, "lives"
    return "gossip", Severity.OK, f"answers in {view.round_trip_s * 1000:.1f} ms"


def diagnose_stream(node: NodeInfo, *, is_open: bool) -> list[CheckResult]:
    """Return what is wrong with a node's gossip port for streams."""
    if is_open:
        return []
    text = f"takes no connections for gossip. There: {_firewall_hint('tcp', node.gossip_port)}"
    return [("gossip", Severity.ERROR, text)]


def diagnose_path(
    node: NodeInfo, paths: PathMtus | None, port: int, device: str
) -> list[CheckResult]:
    """Return what the way to a node carries, if that was measured."""
    if paths is None or node.index not in paths.measured:
        return []
    longest = paths.measured[node.index]
    if longest >= paths.required:
        return [("data", Severity.OK, f"{longest} bytes pass")]
    if longest:
        remedy = f"ip link set {device or 'DEVICE'} mtu {longest}"
        text = (
            f"datagrams of {longest} bytes pass, and none of {paths.required}: large packets are cut "
            f"or lost. As root, here and likewise there: `{remedy}`"
        )
    else:
        text = (
            "nothing comes back through the tunnel: networks and published ports do not reach it. "
            f"Here and there: {_firewall_hint('udp', port)}; and let pings through. "
            "`hivewire doctor` there may name the rule that drops them"
        )
    return [("data", Severity.ERROR, text)]


def diagnose_tunnel(node: NodeInfo, tunnels: LocalTunnels | None, port: int) -> list[CheckResult]:
    """Return whether encrypted networks reach a node, if it shares any with this one."""
    if tunnels is None or node.id not in tunnels.by_node:
        return []
    state = tunnels.state(node.id)
    if state is TunnelState.OPEN:
        return [("encryption", Severity.OK, "the encrypted tunnel is open")]
    since = "ever" if state is TunnelState.SILENT else "any more"
    text = (
        f"no handshake with node {node.hostname} {since}: encrypted networks do not reach it. "
        f"Here and there: {_firewall_hint('udp', port)}"
    )
    return [("encryption", Severity.ERROR, text)]


def _firewall_hint(protocol: str, port: int) -> str:
    """Return how to open a port."""
    command = f"iptables -I INPUT -p {protocol} --dport {port} -j ACCEPT"
    name = f"{port}/{protocol}"
    return f"let {name} through the firewalls, as with `{command}` or `ufw allow {name}`"


async def _wait_for_session(agent: Agent) -> ClientStats:
    """Return how the session is, once it is there or had time to be: each join begins two."""
    for _ in range(int(SESSION_S / SESSION_POLL_S)):
        if agent.client.stats().manager is not None:
            break
        await asyncio.sleep(SESSION_POLL_S)
    return agent.client.stats()


async def _check_managers(
    agent: Agent, others: Iterable[NodeInfo], now: Callable[[], float]
) -> Mapping[NodeId, list[CheckResult]]:
    """Return what other managers' ports and clocks are like."""

    async def ask(node: NodeInfo) -> list[CheckResult]:
        try:
            # Whole seconds are told: in the middle, half a second is missing.
            theirs = (
                await agent.managers.fetch_time(ManagerAddress(node.id, node.manager_address)) + 0.5
            )
        except ClusterError as error:
            port = int(node.manager_address.rpartition(":")[2])
            text = f"{error}. There: start `hivewire daemon`; {_firewall_hint('tcp', port)}"
            return [("managers", Severity.ERROR, text)]
        return [diagnose_clock(theirs - now())]

    async with TaskGroup() as group:
        asked = {n.id: group.create_task(ask(n)) for n in others if n.manager_address}
    return {node: task.result() for node, task in asked.items()}


async def _try_streams(nodes: Iterable[NodeInfo]) -> Mapping[NodeId, bool]:
    """Return whose gossip ports take connections."""
    slots = asyncio.Semaphore(CONNECTIONS_MAX)

    async def connects(node: NodeInfo) -> bool:
        try:
            async with slots, asyncio.timeout(CONNECT_S):
                _, writer = await asyncio.open_connection(node.address, node.gossip_port)
        except (OSError, TimeoutError):
            return False
        writer.close()
        return True

    async with TaskGroup() as group:
        tried = {node.id: group.create_task(connects(node)) for node in nodes}
    return {node: task.result() for node, task in tried.items()}


async def _wait_for_tunnels(agent: Agent, alive: AbstractSet[NodeId]) -> LocalTunnels | None:
    """Return how the encrypted tunnels are once all nodes that live had time to answer."""
    tunnels = await agent.tunnels()
    for _ in range(int(HANDSHAKE_S / HANDSHAKE_POLL_S)):
        if tunnels is None or all(
            tunnels.state(node) is TunnelState.OPEN for node in tunnels.by_node.keys() & alive
        ):
            break
        await asyncio.sleep(HANDSHAKE_POLL_S)
        tunnels = await agent.tunnels()
    return tunnels
