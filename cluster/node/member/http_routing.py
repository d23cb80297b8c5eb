"""Reports on this node's HTTP routing: whether it has HAProxy, and the requests of each service."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Annotated

from cluster.model.assignment import ClusterInfo
from cluster.model.ids import NodeId
from cluster.model.node import NodeDescription
from dataplane.haproxy.controller import HaproxyStats
from dataplane.haproxy.program import find_haproxy
from dataplane.haproxy.traffic import ServiceTraffic

CHECK_S = 5.0
"""Interval at which a node checks whether HAProxy was installed or removed."""


@dataclass(frozen=True, slots=True)
class RoutingStats:
    """Statistics of this node's HTTP routing."""

    traffic: Mapping[str, ServiceTraffic] = field(default_factory=dict[str, ServiceTraffic])
    """The counters by service name. The empty name has the requests that matched no service."""
    haproxy: HaproxyStats = field(default_factory=HaproxyStats)
    lacks_haproxy: Annotated[
        bool,
        "hivewire_haproxy_missing",
        "1 if this node terminates TLS and a hostname uses HAProxy, but it is not installed.",
    ] = False


def routing_stats(
    info: ClusterInfo, node: NodeId, traffic: Iterable[ServiceTraffic], haproxy: HaproxyStats
) -> RoutingStats:
    """Combine HAProxy's counters with the cluster info. Removed services are omitted (pure)."""
    routed = [it.routing for it in info.https if it.routing is not None]
    names = {"": ""} | {str(path.service): path.service_name for it in routed for path in it.paths}
    lacks = any(it.id == node and it.terminates_tls and not it.has_haproxy for it in info.nodes)
    by_name = {names[it.service]: it for it in traffic if it.service in names}
    return RoutingStats(by_name, haproxy, lacks_haproxy=lacks and bool(routed))


class HaproxyWatcher:
    """Detects that HAProxy was installed or removed since the node last described itself."""

    def __init__(self, describe: Callable[[], NodeDescription]) -> None:
        self._describe = describe
        self._has_haproxy: bool | None = None

    def describe(self) -> NodeDescription:
        """Return the node's description for a registration."""
        description = self._describe()
        self._has_haproxy = description.has_haproxy
        return description

    async def run(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` while the last description is outdated, until canceled."""
        while True:
            await asyncio.sleep(CHECK_S)
            is_installed = await asyncio.to_thread(find_haproxy) is not None
            if self._has_haproxy not in (None, is_installed):
                self._has_haproxy = None
                on_change()
