"""Compares what the host's firewall denies with what clients can reach.

The kernel forwards most clients of published ports, so the firewall's input rules never see them.
Those rules do apply to the clients that the proxy serves. Either can surprise an operator, and so
can a forward rule that was meant for Docker's containers.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address

from cluster.model.assignment import ClusterInfo
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.model.https.settings import PORT, REDIRECT_PORT
from cluster.model.node import Finding, Severity
from cluster.node.member.addresses import Interfaces, device_of
from dataplane.access import IPV4
from dataplane.addressing import Address
from dataplane.kernel.host.firewalls import remedy_beside_docker
from dataplane.kernel.host.forward_rules import Connection, find_dropped, typical_connections
from dataplane.kernel.host.input_rules import CLIENTS, Probe, find_denied, rules_version
from dataplane.kernel.host.uplink import node_addresses
from dataplane.plan import NodePlan, Protocol

PORTS_SHOWN_MAX = 20
POLL_S = 10.0
_PAUSE_FACTOR = 50
"""Extends that interval by this multiple of the duration of a check, up to `_POLL_MAX_S`."""
_POLL_MAX_S = 45.0


def check_firewall(hostname: str, plan: NodePlan, info: ClusterInfo, device: str) -> list[Finding]:
    """Return findings on the ports of a node that runs as root. This blocks."""
    interfaces = node_addresses()
    probes, connections, device = _plan_probes(plan, info, device, interfaces)
    try:
        denied = find_denied(probes, device, interfaces)
        dropped = find_dropped(connections, device, interfaces)
    except OSError as error:
        text = f"unknown whether its input rules deny published ports: {error}"
        return [Finding(hostname, "firewall", Severity.OK, text)]
    texts = list(surprises(probes, denied))
    if dropped:
        texts.append(
            f"the firewall's forward rules drop {', '.join(dropped[:PORTS_SHOWN_MAX])} on "
            f"{device}. If that is intended, set the service label hivewire.port.PORT.from or "
            "hivewire.egress. Otherwise, exempt the interfaces hv* and vx-ing, also in your saved "
            "rules. This command exempts them from all rules in DOCKER-USER, if the drop is there. "
            f"As root: {remedy_beside_docker('iptables', 'DOCKER-USER')}"
        )
    return [Finding(hostname, "firewall", Severity.WARNING, it) for it in texts]


class FirewallMonitor:
    """Reports a fault while the firewall blocks the proxy's clients or typical connections.

    Probing takes several processes, so it is repeated only if the rules or the ports have changed.
    """

    def __init__(self, device: str) -> None:
        self._device = device
        self._probed: tuple[int, set[Probe], list[Connection], str] | None = None
        self._is_blocking = False

    async def run(
        self, served: Callable[[], tuple[NodePlan | None, ClusterInfo]], board: FaultBoard
    ) -> None:
        """Keep the fault on `board` up to date until canceled."""
        clock = asyncio.get_running_loop().time
        took_s = 0.0
        try:
            while True:
                await asyncio.sleep(min(POLL_S + took_s * _PAUSE_FACTOR, _POLL_MAX_S))
                plan, info = served()
                started_at = clock()
                is_blocking = plan is not None and await asyncio.to_thread(self._check, plan, info)
                took_s = clock() - started_at
                board.set("input rules", [Fault(FaultKind.FIREWALL_BLOCKS)] if is_blocking else [])
        finally:
            board.set("input rules", ())

    def _check(self, plan: NodePlan, info: ClusterInfo) -> bool:
        try:
            has_traffic = plan.ports or plan.sandboxes or info.https
            if not has_traffic or (version := rules_version()) is None:
                return False
            interfaces = node_addresses()
            probes, connections, device = _plan_probes(plan, info, self._device, interfaces)
            proxied = {probe for probe, is_forwarded in probes.items() if not is_forwarded}
            if self._probed != (version, proxied, connections, device):
                denied = find_denied(proxied, device, interfaces)
                self._is_blocking = bool(denied or find_dropped(connections, device, interfaces))
                self._probed = (version, proxied, connections, device)
        except OSError:
            return False  # `check_firewall` shows the error
        return self._is_blocking


def _plan_probes(
    plan: NodePlan, info: ClusterInfo, device: str, interfaces: Interfaces
) -> tuple[dict[Probe, bool], list[Connection], str]:
    """Return the `served_ports`, typical connections and name of the clients' interface.

    That is assumed to be the interface of the default route, or else `device`.
    """
    with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as route:
        route.connect((str(CLIENTS[IPV4]), PORT))  # sends nothing
        device = device_of(route.getsockname()[0], interfaces) or device
    addresses = {it.version: it for it in map(ip_address, reversed(interfaces.get(device, ())))}
    probes = {
        probe: is_forwarded
        for address in addresses.values()
        if address.version == IPV4 or info.serves_ipv6
        for probe, is_forwarded in served_ports(plan, info, address)
    }
    connections = list(typical_connections(plan, addresses[IPV4])) if IPV4 in addresses else []
    return probes, connections, device


def served_ports(
    plan: NodePlan, info: ClusterInfo, address: Address
) -> Iterator[tuple[Probe, bool]]:
    """Yield each port that any client may use at `address`, with whether DNAT serves it (pure)."""
    for number in (PORT, REDIRECT_PORT) if any(not it.sources for it in info.https) else ():
        yield (address, "tcp", number), False
    for port in plan.ports:
        is_open = port.access.admits(str(CLIENTS[address.version]), str(address))
        if is_open and port.protocol is not Protocol.SCTP and str(address) not in port.reserved:
            yield (address, port.protocol, port.port), address.version == IPV4 or port.is_dual_stack


def surprises(probes: Mapping[Probe, bool], denied: Container[Probe]) -> Iterator[str]:
    """Yield a message for each family's denied ports that are open, and one for the others."""
    groups: dict[tuple[int, bool], list[str]] = {}
    for (address, protocol, number), is_forwarded in probes.items():
        if (address, protocol, number) in denied:
            groups.setdefault((address.version, is_forwarded), []).append(f"{number}/{protocol}")
    for (version, is_forwarded), ports in sorted(groups.items()):
        names = ", ".join(ports[:PORTS_SHOWN_MAX]) + (", ..." if ports[PORTS_SHOWN_MAX:] else "")
        if is_forwarded:
            yield (
                f"the firewall denies {names}, but IPv{version} clients bypass its input rules. To "
                "close a port, set the service label hivewire.port.PORT.from. If it is meant to be "
                f"public, allow it, as with `sudo ufw allow {ports[0]}`"
            )
        else:
            yield (
                f"the firewall blocks IPv{version} clients of {names}: allow each port, as with "
                f"`sudo ufw allow {ports[0]}`"
            )
