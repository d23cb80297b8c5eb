"""Checks connectivity between this node and the managers and other nodes.

Combines the daemon's current state with active probes: a request to each manager, a TCP connection
to each gossip port, full-size packets through the VXLAN tunnels, and a handshake on WireGuard
tunnels. Takes about a second, or a few seconds if probes time out. The `diagnose_*` functions are
pure.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from ipaddress import IPv4Network

from cluster.aio.task_group import TaskGroup
from cluster.api.backend.local_node import LocalTunnels, TunnelState
from cluster.dispatch.client import ClientStats
from cluster.dispatch.messages import ManagerAddress
from cluster.model.assignment import ClusterInfo, NodeInfo
from cluster.model.daemon_remedies import START_DAEMON
from cluster.model.errors import ClusterError
from cluster.model.ids import NodeId
from cluster.model.nat import is_dialable, is_translated, may_nat_separate
from cluster.model.node import Finding, NodeState, Severity
from cluster.model.problems import problem
from cluster.model.syntax.host_port import split_host_port
from cluster.node.member.agent import Agent
from cluster.node.member.cluster_member import ClusterMember
from cluster.node.member.host_system import HostSystem
from dataplane.driver import PathMtus
from dataplane.kernel.pmtu import SIZES
from dataplane.plan import NAT_LINK_MTU
from gossip.peer import MemberState, MemberView

CheckResult = tuple[str, Severity, str]
"""The result of one `hivewire doctor` check, as (check name, severity, message)."""

CLOCK_SKEW_WARNING_S, CLOCK_SKEW_S_MAX = 2.0, 10.0
"""Clock differences from a manager at which `hivewire doctor` warns and fails, respectively.

The gossip protocol uses the second value too, to count timestamps that are in the future.
"""
CONNECT_S = 2.0
CONNECTIONS_MAX = 50
"""Maximum number of concurrent connection attempts."""
HANDSHAKE_S, HANDSHAKE_POLL_S = 2.0, 0.1
SESSION_S, SESSION_POLL_S = 2.0, 0.05


async def check_cluster(member: ClusterMember, system: HostSystem) -> list[Finding]:
    """Probe all other nodes and return findings about this node's connectivity to them."""
    hostname, device = system.engine.hostname, member.record.data_device
    found: list[Finding] = []
    agent = member.agent
    if agent is None:
        return found
    found.append(Finding(hostname, *diagnose_session(await _wait_for_session(agent))))
    others = [node for node in agent.info.nodes if node.id != member.record.node]
    views = {view.node_id: view for view in agent.peer.members()}
    alive = {n.id: n for n in others if n.id in views and views[n.id].state is MemberState.ALIVE}
    dialable = {
        node: views[node.id].address
        for node in alive.values()
        if is_dialable(node, views[node.id].address)
    }
    pool = IPv4Network(agent.info.gateway_pool)
    blocked = await asyncio.to_thread(system.find_pool_conflicts, pool)
    found += [Finding(hostname, "firewall", Severity.ERROR, text) for text in blocked]
    if (plan := agent.tasks.network.plan) is not None:
        found += await asyncio.to_thread(system.check_network, plan, agent.info, device)
    across_nat = _across_nat(agent.info, member.record.node, views)
    moved = {it.index for it in others if it.id in views and views[it.id].address != it.address}
    await agent.driver.probe_tunnels()
    async with TaskGroup() as group:
        clocks = group.create_task(_check_managers(agent, others, system.now))
        streams = group.create_task(_try_streams(dialable))
        measuring = group.create_task(agent.driver.measure_paths(across_nat | moved))
        handshakes = group.create_task(_wait_for_tunnels(agent, alive.keys()))
    # Tailscale's rule also drops the replies to the path probes.
    paths, tunnels = None if blocked else measuring.result(), handshakes.result()
    for node in others:
        is_relayed = node.id in alive and views[node.id].is_relay_only
        has_only_session = node.id not in views and node.state is NodeState.READY
        if (is_relayed or has_only_session) and may_nat_separate(
            agent.info, member.record.node, node.id
        ):
            found += summarize(node.hostname, [diagnose_nat(node, agent.info.encrypted_path_port)])
            continue
        results = [diagnose_member(node, views.get(node.id)), *clocks.result().get(node.id, ())]
        if node.id in alive:
            probes = diagnose_stream(node, is_open=streams.result().get(node.id, True))
            port, is_across_nat = agent.info.data_path_port, node.index in across_nat
            probes += diagnose_path(node, paths, port, device, is_across_nat=is_across_nat)
            results += probes
            results += diagnose_tunnel(node, tunnels, agent.info.encrypted_path_port)
        found += summarize(node.hostname, results)
    return found


def _across_nat(info: ClusterInfo, own: NodeId, views: Mapping[str, MemberView]) -> set[int]:
    """Return the indexes of the nodes to which the path passes the NAT router of either side."""
    if not info.is_ingress_encrypted:
        return set()
    local = [it for it in info.nodes if it.id == own]
    return {
        node.index
        for node in info.nodes
        if node.id in views
        if any(is_translated(side, views[node.id].address) for side in (node, *local))
    }


def summarize(hostname: str, results: Iterable[CheckResult]) -> list[Finding]:
    """Convert a node's check results into lines (findings) of the `hivewire doctor` report.

    All passed checks are combined into one finding. Each warning or failure gets its own. The
    combined finding is named `path` if it includes the path MTU, and `link` until then.
    """
    results = list(results)
    found = [Finding(hostname, *each) for each in results if each[1] is not Severity.OK]
    passed = "; ".join(text for _, severity, text in results if severity is Severity.OK)
    has_path = any(check == "data" and severity is Severity.OK for check, severity, _ in results)
    name = "path" if has_path else "link"
    return [Finding(hostname, name, Severity.OK, passed), *found] if passed else found


def diagnose_session(session: ClientStats) -> CheckResult:
    """Return the check result for this node's session with a manager."""
    if session.manager is not None:
        return "managers", Severity.OK, "connected to a manager"
    if not session.last_error:
        return "managers", Severity.OK, "connecting to a manager"
    text = (
        f"not connected to any manager; existing tasks keep running: {session.last_error}. Start "
        "or reconnect the managers. If their addresses have changed, run `sudo hivewire swarm join "
        "ADDRESS` on this node with a new one. If `hivewire node ls` on a manager no longer lists "
        "this node, run `sudo hivewire swarm leave --force` here, and join again"
    )
    return "managers", Severity.ERROR, text


def diagnose_clock(ahead_s: float) -> CheckResult:
    """Return the check result for a manager's clock that is `ahead_s` seconds ahead."""
    if abs(ahead_s) < CLOCK_SKEW_WARNING_S:
        return "clock", Severity.OK, "clocks are in sync"
    severity = Severity.WARNING if abs(ahead_s) < CLOCK_SKEW_S_MAX else Severity.ERROR
    direction = "ahead of" if ahead_s > 0 else "behind"
    text = (
        f"its clock is {abs(ahead_s):.0f} s {direction} this node's. On the host with the "
        "wrong time, run `timedatectl set-ntp true` as root, or install chrony"
    )
    return "clock", severity, text


def diagnose_member(node: NodeInfo, view: MemberView | None) -> CheckResult:
    """Return the check result for a node's gossip state; `view` is None if it was never seen."""
    hint = _firewall_hint(node, "udp", node.gossip_port)
    if view is None or view.state in (MemberState.DEAD, MemberState.LEFT):
        text = (
            f"does not respond to gossip. Start that host, or {START_DAEMON} there. On both "
            f"hosts, {hint}"
        )
        return "gossip", Severity.ERROR, text
    if view.state is MemberState.SUSPECT:
        return "gossip", Severity.WARNING, "has not responded to gossip for several seconds"
    if view.is_relay_only:
        text = f"responds to other nodes, but not directly to this one. On both hosts, {hint}"
        return "gossip", Severity.ERROR, text
    if view.round_trip_s is None:
        return "gossip", Severity.OK, "alive"
    return "gossip", Severity.OK, f"responds in {view.round_trip_s * 1000:.1f} ms"


def diagnose_nat(node: NodeInfo, wireguard_port: int) -> CheckResult:
    """Return the check result for a node that NAT separates from this one."""
    ports = {"gossip_port": node.gossip_port, "wireguard_port": wireguard_port}
    found = problem("nat-blocked", "this node", subject=node.hostname, **ports)
    return "gossip", found.severity, f"{found.text}. {found.remedy}"


def diagnose_stream(node: NodeInfo, *, is_open: bool) -> list[CheckResult]:
    """Return a failed check if the node's gossip TCP port is closed, otherwise nothing."""
    if is_open:
        return []
    text = (
        "gossip port does not accept TCP connections. Check that its host is running. "
        f"On that host, {_firewall_hint(node, 'tcp', node.gossip_port)}"
    )
    return [("gossip", Severity.ERROR, text)]


def diagnose_path(
    node: NodeInfo, paths: PathMtus | None, port: int, device: str, *, is_across_nat: bool = False
) -> list[CheckResult]:
    """Return the check result for the path MTU to a node, or nothing if it was not measured.

    Args:
        node: The other node.
        paths: Results of the path MTU probes, or None if they are unavailable.
        port: UDP port of VXLAN, named in the remedy.
        device: Local data-path interface, named in the remedy.
        is_across_nat: Whether either node limits its packets, because its router is on the path.
    """
    if paths is None or node.index not in paths.measured:
        return []
    longest = paths.measured[node.index]
    # TCP uses the smaller MTU of the two nodes. The peer's may lie between two probe sizes.
    peer_mtu = max((size for size in SIZES if size <= node.link_mtu), default=min(SIZES))
    required = min(paths.required, peer_mtu, NAT_LINK_MTU if is_across_nat else peer_mtu)
    if longest >= required:
        return [("data", Severity.OK, f"packets of {longest} bytes pass")]
    if longest:
        remedy = f"ip link set {device or 'DEVICE'} mtu {longest}"
        text = (
            f"path MTU is {longest} instead of {required}, so large packets are "
            f"fragmented or lost. On both hosts, lower the interface's MTU as root: `{remedy}`"
        )
    else:
        text = (
            "no reply through the VXLAN tunnel, so overlay networks and published ports cannot "
            "reach this node. Check that its host is running. On both hosts, "
            f"{_firewall_hint(node, 'udp', port)}, and allow ICMP echo. `sudo hivewire doctor` on "
            "that host may identify the rule that drops the packets"
        )
    return [("data", Severity.ERROR, text)]


def diagnose_tunnel(node: NodeInfo, tunnels: LocalTunnels | None, port: int) -> list[CheckResult]:
    """Return the check result for the WireGuard tunnel to a node, or nothing if there is no tunnel.

    Args:
        node: The other node.
        tunnels: State of this node's tunnels, or None if it has no encrypted network.
        port: UDP port of WireGuard, named in the remedy.
    """
    if tunnels is None or node.id not in tunnels.by_node:
        return []
    state = tunnels.state(node.id)
    if state is TunnelState.OPEN:
        return [("encryption", Severity.OK, "WireGuard tunnel is up")]
    outcome = "never succeeded" if state is TunnelState.SILENT else "has expired"
    text = (
        f"WireGuard handshake with node {node.hostname} {outcome}, so encrypted networks "
        f"cannot reach it. On both hosts, {_firewall_hint(node, 'udp', port)}"
    )
    return [("encryption", Severity.ERROR, text)]


def _firewall_hint(node: NodeInfo, protocol: str, port: int) -> str:
    """Return advice on opening a port in the firewall, for the address family of `node`."""
    program = "ip6tables" if ":" in node.address else "iptables"
    command = f"{program} -I INPUT -p {protocol} --dport {port} -j ACCEPT"
    name = f"{port}/{protocol}"
    return (
        f"allow {name} in the firewall, for example with `sudo {command}` or `sudo ufw allow "
        f"{name}`"
    )


async def _wait_for_session(agent: Agent) -> ClientStats:
    """Wait briefly for a session, which reconnects after a join, and return its statistics."""
    for _ in range(int(SESSION_S / SESSION_POLL_S)):
        if agent.client.stats().manager is not None:
            break
        await asyncio.sleep(SESSION_POLL_S)
    return agent.client.stats()


async def _check_managers(
    agent: Agent, others: Iterable[NodeInfo], now: Callable[[], float]
) -> Mapping[NodeId, list[CheckResult]]:
    """Return the results of the control port and clock checks for each other manager."""

    async def ask(node: NodeInfo) -> list[CheckResult]:
        try:
            # The time is truncated to whole seconds, so add the average error.
            theirs = (
                await agent.managers.fetch_time(ManagerAddress(node.id, node.manager_address)) + 0.5
            )
        except ClusterError as error:
            _, port = split_host_port(node.manager_address)
            hint = _firewall_hint(node, "tcp", port)
            text = f"{error}. On that host, {START_DAEMON}, and {hint}"
            return [("managers", Severity.ERROR, text)]
        return [diagnose_clock(theirs - now())]

    async with TaskGroup() as group:
        asked = {n.id: group.create_task(ask(n)) for n in others if n.manager_address}
    return {node: task.result() for node, task in asked.items()}


async def _try_streams(nodes: Mapping[NodeInfo, str]) -> Mapping[NodeId, bool]:
    """Return, for each node and its address, whether its gossip port accepts a TCP connection."""
    slots = asyncio.Semaphore(CONNECTIONS_MAX)

    async def connects(node: NodeInfo) -> bool:
        try:
            async with slots, asyncio.timeout(CONNECT_S):
                _, writer = await asyncio.open_connection(nodes[node], node.gossip_port)
        except (OSError, TimeoutError):
            return False
        writer.close()
        return True

    async with TaskGroup() as group:
        tried = {node.id: group.create_task(connects(node)) for node in nodes}
    return {node: task.result() for node, task in tried.items()}


async def _wait_for_tunnels(agent: Agent, alive: AbstractSet[NodeId]) -> LocalTunnels | None:
    """Wait briefly for handshakes with all live nodes, and return the state of the tunnels."""
    tunnels = await agent.tunnels()
    for _ in range(int(HANDSHAKE_S / HANDSHAKE_POLL_S)):
        if tunnels is None or all(
            tunnels.state(node) is TunnelState.OPEN for node in tunnels.by_node.keys() & alive
        ):
            break
        await asyncio.sleep(HANDSHAKE_POLL_S)
        tunnels = await agent.tunnels()
    return tunnels
