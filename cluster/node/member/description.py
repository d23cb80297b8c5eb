"""Collects the host information that a node reports to the API and the managers."""

import asyncio
import os
import platform
from collections.abc import Callable, Iterable
from dataclasses import replace
from ipaddress import IPv4Network
from itertools import chain
from pathlib import Path

from cluster.api.backend.node_context import EngineInfo
from cluster.dispatch.messages import MACHINE_FACTS_MAX
from cluster.model.node import Feature, ListeningPort, NodeDescription
from cluster.model.protocol_level import LEVEL
from cluster.model.version import VERSION
from cluster.node.member.addresses import is_ipv6
from cluster.node.member.host_system import HostSystem
from cluster.node.storage.config import NodeConfig
from dataplane.driver import Driver, Listener
from dataplane.haproxy.program import find_haproxy
from dataplane.kernel import ipv6
from dataplane.kernel.host.uplink import node_addresses, own_networks
from dataplane.kernel.listeners import has_sctp, listening_programs
from dataplane.proxy.client import proxy_ports

HOST_CHECK_S = 5.0
"""Interval at which a node checks its routes, and whether HAProxy is installed."""
_EPHEMERAL_PORT_MIN = 32768
"""Start of Linux's default ephemeral port range (`ip_local_port_range`)."""


def describe(config: NodeConfig, *, features: frozenset[Feature]) -> EngineInfo:
    """Return the host information that is constant while the daemon runs.

    Args:
        config: The daemon's settings.
        features: The runtime features that this host supports.
    """
    return EngineInfo(
        engine_id=config.hostname,
        hostname=config.hostname,
        version=VERSION,
        operating_system=_operating_system(),
        kernel_version=platform.release(),
        architecture=platform.machine(),
        cpus=len(os.sched_getaffinity(0)),
        memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        data_root=str(config.data_root),
        labels=dict(config.labels),
        features=features,
        published_port_min=config.published_port_min,
        api_listen=config.api_listen,
        allows_ui_actions=config.allows_ui_actions,
        encrypts_new_cluster=config.encrypts_new_cluster,
        is_in_local_cluster=config.registry_relay is not None,
        has_sctp=config.node_namespace is None and has_sctp(),
        has_address_hook=config.address_hook is not None,
        has_acme_dns_hook=config.acme_dns_hook is not None,
        generic_resources=config.generic_resources,
    )


def describe_node(engine: EngineInfo, *, is_behind_nat: bool) -> NodeDescription:
    """Return the description of this node for the managers, with its current networks.

    The caller adds `listening_ports`, which can take long.

    Args:
        engine: The constant host information from `describe`.
        is_behind_nat: Whether the node advertises a NAT address, and therefore supports only
            encrypted networks.
    """
    addresses = sorted(chain(*node_addresses().values()))
    features = engine.features
    if is_behind_nat:
        features -= {Feature.CLEAR_NETWORKS}
    return NodeDescription(
        hostname=engine.hostname,
        os="linux",
        architecture=engine.architecture,
        nano_cpus=engine.cpus * 1_000_000_000,
        memory_bytes=engine.memory_bytes,
        engine_version=engine.version,
        protocol_level=LEVEL,
        engine_labels=engine.labels,
        has_address_hook=engine.has_address_hook,
        has_acme_dns_hook=engine.has_acme_dns_hook,
        generic_resources=engine.generic_resources,
        features=features,
        is_rootless=Feature.CLEAR_NETWORKS not in engine.features,
        networks=_widest(own_networks()),
        addresses=tuple(it for it in addresses if not is_ipv6(it))[:MACHINE_FACTS_MAX],
        addresses6=tuple(it for it in addresses if is_ipv6(it))[:MACHINE_FACTS_MAX],
        has_sctp=engine.has_sctp,
        has_haproxy=find_haproxy() is not None,
        lacks_ipv6=not ipv6.is_in_kernel(),
    )


def _widest(networks: Iterable[IPv4Network]) -> tuple[str, ...]:
    return tuple(map(str, sorted(networks, key=lambda it: it.prefixlen)[:MACHINE_FACTS_MAX]))


def listening_ports(run_root: Path) -> tuple[ListeningPort, ...]:
    """Return the ports that other programs on this host listen on, except ephemeral UDP ports.

    This blocks. The node's own HTTPS proxy, which is found in `run_root`, does not count.
    """

    def scan() -> dict[Listener, str]:
        return listening_programs(
            proxy_ports(run_root), lambda it: it.protocol == "tcp" or it.port < _EPHEMERAL_PORT_MIN
        )

    try:
        # A socket that passes between the daemon and its proxy can look foreign in one scan.
        first, second = scan(), scan()
    except OSError:
        return ()
    found = [item for item in second.items() if item in first.items()]
    lowest = sorted(found, key=lambda item: item[0].port)[:MACHINE_FACTS_MAX]
    return tuple(ListeningPort(it.protocol, it.port, name, str(it.bound)) for it, name in lowest)


def _operating_system() -> str:
    try:
        lines = Path("/etc/os-release").read_text().splitlines()
    except OSError:
        return "Linux"
    pairs = dict(line.split("=", 1) for line in lines if "=" in line)
    return pairs.get("PRETTY_NAME", "Linux").strip('"')


class Describer:
    """Describes the node for registrations, and detects changes of its routes, MTU and HAProxy."""

    def __init__(
        self, describe: Callable[[], NodeDescription], system: HostSystem, driver: Driver
    ) -> None:
        self._describe = describe
        self._system = system
        self._driver = driver
        self._reported: NodeDescription | None = None
        self._listening: tuple[ListeningPort, ...] = ()
        self._listing = asyncio.Lock()

    async def list_ports(self) -> None:
        """Update the listening ports that `describe` reports, without blocking the event loop."""
        async with self._listing:  # an older result must not replace a newer one
            self._listening = await asyncio.to_thread(self._system.listening_ports)

    def describe(self) -> NodeDescription:
        """Return the node's description for a registration."""
        description = replace(self._describe(), link_mtu=self._driver.link_mtu)
        self._reported = description
        return replace(description, listening=self._listening)

    async def run(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` while the last description is outdated, until canceled."""
        while True:
            await asyncio.sleep(HOST_CHECK_S)
            if self._reported is None:
                continue
            if await asyncio.to_thread(self._is_outdated, self._reported):
                self._reported = None
                on_change()

    def _is_outdated(self, reported: NodeDescription) -> bool:
        if self._driver.link_mtu != reported.link_mtu:
            return True
        try:
            networks = set(_widest(self._system.networks()))
        except OSError:
            networks = set[str]()
        # A host has no routes while its link is down, which its session may well outlast.
        has_other_routes = bool(networks) and networks != set(reported.networks)
        return has_other_routes or self._system.has_haproxy() != reported.has_haproxy
