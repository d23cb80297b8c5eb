"""Reads traffic counters and installed load-balancer backends from the kernel, for monitoring.

Reads run in a worker thread and have no side effects. A namespace that is removed during a read is
omitted from the result.

Source: proc_net(5), linux/netfilter/nf_tables.h.
"""

import asyncio
import contextlib
import socket
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from dataplane.driver import (
    Counters,
    FilteredPackets,
    NamespaceCounters,
    Transfer,
    port_target,
    vip_target,
)
from dataplane.kernel import filters, names
from dataplane.kernel.netlink import nft_dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.netns import run_in_namespace
from dataplane.kernel.rules import access_rules, nft
from dataplane.kernel.rules.ingress_rules import port_runs
from dataplane.plan import Network, NodePlan, Protocol

_DEVICES = Path("/proc/thread-self/net/dev")
_DEVICES_BYTES_MAX = 1 << 19
_COUNT_MAX = 1 << 53
"""Limit on a counter. A task can forge values whose sum would not fit 64 bits."""
_PROTOCOLS = {socket.IPPROTO_TCP: Protocol.TCP, socket.IPPROTO_SCTP: Protocol.SCTP}


@dataclass(frozen=True, slots=True)
class KernelMeter:
    """The kernel implementation of `dataplane.driver.Meter`, which reads traffic counters."""

    run_directory: Path
    """The driver's run directory. Network namespaces are bind-mounted in its `netns` subdirectory.
    """
    node: Path | None
    """Path of the node's network namespace, or None if it is this process's namespace."""
    plan: NodePlan
    """The node's desired network state, which lists the task namespaces and networks to read."""

    async def counters(self) -> Counters:
        """Return the current traffic counters of the node and of each sandbox."""
        read = partial(_read_counters, self.run_directory / names.NETNS_DIRECTORY, self.plan)
        return await asyncio.to_thread(run_in_namespace, self.node, read)

    async def filtered(self) -> FilteredPackets:
        """Return the counters of access policies, anti-spoofing rules and source ranges."""
        directory = self.run_directory / names.NETNS_DIRECTORY
        return await asyncio.to_thread(_read_filtered, directory, self.node, self.plan)

    async def backends(
        self, targets: Collection[str], sandbox_id: str | None = None
    ) -> dict[str, set[frozenset[str]]]:
        """Return the backend addresses installed in nftables for each VIP or published port.

        Each task's network namespace has its own copy of a VIP's rules, and the copies can differ.
        The result therefore holds one set of addresses for each distinct copy. A VIP is omitted if
        no local task is attached to its network. With `sandbox_id`, only that task's copy is read.
        """
        sandboxes = tuple(it for it in self.plan.sandboxes if sandbox_id in (None, it.id))
        plan = replace(self.plan, sandboxes=sandboxes)
        read = partial(_read_backends, self.run_directory / names.NETNS_DIRECTORY, plan, targets)
        return await asyncio.to_thread(run_in_namespace, self.node, read)


def _read_counters(directory: Path, plan: NodePlan) -> Counters:
    networks = {network.id: network for network in plan.networks}
    sandboxes: dict[str, NamespaceCounters] = {}
    for sandbox in plan.sandboxes:
        read = partial(
            _read_sandbox,
            [networks[i.network] for i in sandbox.interfaces],
            sandbox.interface_numbers,
        )
        path = names.sandbox_path(directory, sandbox.id)
        with contextlib.suppress(OSError, ValueError):  # a task with NET_ADMIN can forge keys
            sandboxes[sandbox.id] = run_in_namespace(path, read)
    tunnels = {"": _read_devices().get(names.INGRESS_DEVICE, Transfer())}
    for network in networks:
        with contextlib.suppress(OSError):
            devices = run_in_namespace(names.network_path(directory, network), _read_devices)
            tunnels[network] = devices.get(names.NETWORK_TUNNEL, Transfer())
    by_port = _read_sets(_target_reader(plan), has_ipv6=_has_ipv6(plan))
    return Counters(NamespaceCounters(tunnels, *by_port), sandboxes)


def _read_filtered(directory: Path, node: Path | None, plan: NodePlan) -> FilteredPackets:
    def read(paths: dict[str, Path]) -> dict[str, int]:
        counts: dict[str, int] = {}
        for key, path in paths.items():
            with contextlib.suppress(OSError):
                counts[key] = min(run_in_namespace(path, filters.dropped_packets), _COUNT_MAX)
        return counts

    read_denied = partial(
        _read_set, access_rules.DENIED, _target_reader(plan), has_ipv6=_has_ipv6(plan)
    )
    return FilteredPackets(
        read({it.id: names.sandbox_path(directory, it.id) for it in plan.sandboxes if it.policy}),
        read({it.name: names.network_path(directory, it.id) for it in plan.networks}),
        run_in_namespace(node, read_denied),
    )


def _has_ipv6(plan: NodePlan) -> bool:
    return plan.underlay is not None and plan.underlay.pool6 is not None


def _read_backends(
    directory: Path, plan: NodePlan, targets: Collection[str]
) -> dict[str, set[frozenset[str]]]:
    found: dict[str, set[frozenset[str]]] = {}
    within_ranges = _first_ports(plan)
    for target in targets:
        if target in within_ranges:
            continue
        scope, _, key = target.partition("/")
        if scope in set(Protocol):
            found[target] = {_read_chain(names.port_chain(scope, key))}
        read = partial(_read_chain, names.vip_chain(key))
        for sandbox in plan.sandboxes:
            if any(interface.network == scope for interface in sandbox.interfaces):
                with contextlib.suppress(OSError):
                    backends = run_in_namespace(names.sandbox_path(directory, sandbox.id), read)
                    found.setdefault(target, set()).add(backends)
    return found


def _read_sandbox(networks: Sequence[Network], numbers: Sequence[int]) -> NamespaceCounters:
    def target_of(key: bytes) -> str:
        vip = ip_address(key)
        # Connections of both families count for the IPv4 VIP.
        twins = (n.dual_stack.to_ipv4(vip) for n in networks if n.dual_stack is not None)
        vip = next(filter(None, twins), vip)
        return next((vip_target(n.id, str(vip)) for n in networks if n.subnet_of(vip)), "")

    devices = _read_devices()
    transfers = {
        network: devices.get(names.interface_name(number), Transfer())
        for number, network in zip(numbers, [*(n.id for n in networks), ""], strict=True)
    }
    return NamespaceCounters(
        transfers, *_read_sets(target_of, has_ipv6=any(n.subnet6 for n in networks))
    )


def _first_ports(plan: NodePlan) -> dict[str, str]:
    """Map the later ports of each range to its first one, which names its chain and its counter."""
    return {
        port_target(port.protocol, port.port): port_target(first.protocol, first.port)
        for first, *later in port_runs(plan.ports)
        for port in later
    }


def _target_reader(plan: NodePlan) -> Callable[[bytes], str]:
    firsts = _first_ports(plan)
    return lambda key: firsts.get(port := _port_of(key), port)


def _port_of(key: bytes) -> str:
    """Convert an nftables set key to a published port's name, such as `tcp/80`.

    The key has the type `inet_proto . inet_service`, with each part padded to 4 bytes.
    """
    protocol = _PROTOCOLS.get(key[0], Protocol.UDP)
    return port_target(protocol, int.from_bytes(key[4:6]))


def _read_sets(
    target_of: Callable[[bytes], str], *, has_ipv6: bool
) -> tuple[dict[str, int], dict[str, int]]:
    """Return the numbers of load-balanced and of refused connections, by VIP or published port."""
    read = partial(_read_set, target_of=target_of, has_ipv6=has_ipv6)
    return read(nft.BALANCED), read(nft.REFUSED)


def _read_set(name: str, target_of: Callable[[bytes], str], *, has_ipv6: bool) -> dict[str, int]:
    """Return the packet counts in a set of both families' tables, by VIP or published port."""
    families = (socket.AF_INET, socket.AF_INET6) if has_ipv6 else (socket.AF_INET,)
    counts = Counter[str]()
    with Channel(NETLINK_NETFILTER) as channel:
        for element in (it for family in families for it in _elements(channel, name, family)):
            if target := target_of(element.key):
                counts[target] = min(counts[target] + element.packets, _COUNT_MAX)
    return dict(counts)


def _read_chain(chain: str) -> frozenset[str]:
    """Return the backend addresses in a chain's DNAT rules (see `nft.Target.rules`)."""
    with Channel(NETLINK_NETFILTER) as channel:
        rules = channel.dump(nft_dumps.list_chain_rules(names.TABLE, chain))
        maps, constants = nft_dumps.read_operands(rules)
        values = [element.value for name in maps for element in _elements(channel, name)]
    return frozenset(socket.inet_ntoa(value[:4]) for value in values or constants)


def _elements(
    channel: Channel, name: str, family: int = socket.AF_INET
) -> list[nft_dumps.SetElement]:
    return nft_dumps.read_elements(channel.dump(nft_dumps.list_elements(names.TABLE, name, family)))


def _read_devices() -> dict[str, Transfer]:
    found: dict[str, Transfer] = {}
    # Split the bytes: `str.splitlines` also splits at characters that a task may put in a name.
    with _DEVICES.open("rb") as file:
        lines = file.readlines(_DEVICES_BYTES_MAX)
    for line in lines[2:]:
        name, _, rest = line.decode(errors="replace").rpartition(":")
        columns = rest.split()
        found[name.strip(" ")] = Transfer(int(columns[0]), int(columns[8]))
    return found
