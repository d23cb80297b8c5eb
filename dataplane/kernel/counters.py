"""Reads traffic counters and the balancers' backends from the kernel, for people who watch.

Reading happens in a worker thread and changes nothing. A namespace that is removed meanwhile is
left out.

Source: proc_net(5), linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

from dataplane.driver import Counters, NamespaceCounters, Transfer, port_target, vip_target
from dataplane.kernel import names
from dataplane.kernel.netlink import dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.netns import run_in_namespace
from dataplane.kernel.rules import nft
from dataplane.plan import Network, NodePlan, Protocol

_DEVICES = Path("/proc/thread-self/net/dev")


@dataclass(frozen=True, slots=True)
class KernelMeter:
    """See `dataplane.driver.Meter`, and `KernelDriver` for the fields."""

    run_directory: Path
    node: Path | None
    plan: NodePlan
    """Says which namespaces there are."""

    async def counters(self) -> Counters:
        """See `Meter.counters`."""
        read = partial(_read_counters, self.run_directory / names.NETNS_DIRECTORY, self.plan)
        return await asyncio.to_thread(run_in_namespace, self.node, read)

    async def backends(self, targets: Collection[str]) -> dict[str, set[frozenset[str]]]:
        """See `Meter.backends`."""
        read = partial(
            _read_backends, self.run_directory / names.NETNS_DIRECTORY, self.plan, targets
        )
        return await asyncio.to_thread(run_in_namespace, self.node, read)


def _read_counters(directory: Path, plan: NodePlan) -> Counters:
    networks = {network.id: network for network in plan.networks}
    sandboxes: dict[str, NamespaceCounters] = {}
    for sandbox in plan.sandboxes:
        read = partial(_read_sandbox, [networks[i.network] for i in sandbox.interfaces])
        path = names.sandbox_path(directory, sandbox.id)
        with contextlib.suppress(OSError, ValueError):  # a task with NET_ADMIN can forge keys
            sandboxes[sandbox.id] = run_in_namespace(path, read)
    tunnels = {"": _read_devices().get(names.INGRESS_DEVICE, Transfer())}
    for network in networks:
        with contextlib.suppress(OSError):
            devices = run_in_namespace(names.network_path(directory, network), _read_devices)
            tunnels[network] = devices.get(names.NETWORK_TUNNEL, Transfer())
    return Counters(NamespaceCounters(tunnels, *_read_sets(_port_of)), sandboxes)


def _read_backends(
    directory: Path, plan: NodePlan, targets: Collection[str]
) -> dict[str, set[frozenset[str]]]:
    found: dict[str, set[frozenset[str]]] = {}
    for target in targets:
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


def _read_sandbox(networks: Sequence[Network]) -> NamespaceCounters:
    def target_of(key: bytes) -> str:
        vip = IPv4Address(key)
        return next((vip_target(n.id, str(vip)) for n in networks if vip in n.subnet), "")

    devices = _read_devices()
    transfers = {
        network: devices.get(names.interface_name(number), Transfer())
        for number, network in enumerate([*(n.id for n in networks), ""])
    }
    return NamespaceCounters(transfers, *_read_sets(target_of))


def _port_of(key: bytes) -> str:
    """Return the target for a key `inet_proto . inet_service`: each part is padded to 4 bytes."""
    protocol = Protocol.TCP if key[0] == socket.IPPROTO_TCP else Protocol.UDP
    return port_target(protocol, int.from_bytes(key[4:6]))


def _read_sets(target_of: Callable[[bytes], str]) -> tuple[dict[str, int], dict[str, int]]:
    """Return the balanced and the refused connections by target."""
    with Channel(NETLINK_NETFILTER) as channel:
        balanced, refused = (
            {target: e.packets for e in _elements(channel, name) if (target := target_of(e.key))}
            for name in (nft.BALANCED, nft.REFUSED)
        )
    return balanced, refused


def _read_chain(chain: str) -> frozenset[str]:
    """Return the addresses that a chain translates to (see `nft.Target.rules`)."""
    with Channel(NETLINK_NETFILTER) as channel:
        rules = channel.dump(dumps.list_chain_rules(names.TABLE, chain))
        maps, constants = dumps.read_operands(rules)
        values = [element.value for name in maps for element in _elements(channel, name)]
    return frozenset(socket.inet_ntoa(value[:4]) for value in values or constants)


def _elements(channel: Channel, name: str) -> list[dumps.SetElement]:
    return dumps.read_elements(channel.dump(dumps.list_elements(names.TABLE, name)))


def _read_devices() -> dict[str, Transfer]:
    found: dict[str, Transfer] = {}
    for line in _DEVICES.read_text(errors="replace").splitlines()[2:]:
        name, _, rest = line.rpartition(":")
        columns = rest.split()
        found[name.strip()] = Transfer(int(columns[0]), int(columns[8]))
    return found
