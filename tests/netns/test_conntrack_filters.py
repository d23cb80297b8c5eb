"""A flush or a reset deletes exactly the conntrack entries that its filters select.

The kernel's own filters differ between versions, so the result is compared with a model.
"""

import random
import socket
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from dataplane.addressing import Address
from dataplane.diff import ConntrackFilter
from dataplane.kernel import netns, resets
from dataplane.kernel.netlink import conntrack
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.netlink.rtnetlink import family_of
from dataplane.kernel.rules.nftables import LibraryNft
from dataplane.plan import Protocol
from tests.netns.commands import ip

PREFIXES = ("198.18.0.", "fd00::")
VIPS, BACKENDS, PORTS = (1, 2), (11, 12, 13), (53, 80)
SOCKET_TYPES = {Protocol.TCP: socket.SOCK_STREAM, Protocol.UDP: socket.SOCK_DGRAM}
ROUNDS = 30


class Flow(NamedTuple):
    backend: Address
    vip: Address
    protocol: Protocol
    port: int

    def is_selected_by(self, it: ConntrackFilter) -> bool:
        wanted = (it.backend, it.vip, it.protocol, it.port)
        return all(want in (None, have) for want, have in zip(wanted, self, strict=True))


FLOWS = dict(
    enumerate(
        (
            Flow(ip_address(f"{prefix}{backend}"), ip_address(f"{prefix}{vip}"), protocol, port)
            for prefix, backend, vip, protocol, port in product(
                PREFIXES, BACKENDS, VIPS, SOCKET_TYPES, PORTS
            )
        ),
        start=2000,
    )
)
"""Each flow by the VIP's port that leads to its backend."""


def set_up_balancing(place: Path) -> None:
    """Translate the ports of `FLOWS`. No backend answers, so the entries stay until deleted."""
    backends = {flow.backend for flow in FLOWS.values()}
    ip(
        place,
        "link add v0 up type veth peer name v1",
        "link set v1 up",
        "addr add 198.18.0.100/24 dev v0",
        "addr add fd00::100/64 dev v0 nodad",
        *(f"neigh add {it} lladdr 02:00:00:00:00:01 dev v0" for it in backends),
    )
    rules = ["add table inet t", "add chain inet t c { type nat hook output priority -100; }"]
    for number, flow in FLOWS.items():
        target = f"ip to {flow.backend}" if flow.vip.version == 4 else f"ip6 to [{flow.backend}]"
        rules.append(f"add rule inet t c {flow.protocol} dport {number} dnat {target}:{flow.port}")
    netns.run_in_namespace(place, lambda: LibraryNft().run("\n".join(rules)))


def open_flows() -> None:
    for number, flow in FLOWS.items():
        with socket.socket(family_of(flow.vip), SOCKET_TYPES[flow.protocol]) as client:
            client.setblocking(False)
            client.connect_ex((str(flow.vip), number))
            if flow.protocol is Protocol.UDP:
                client.send(b"?")


def tracked_flows() -> set[Flow]:
    with Channel(NETLINK_NETFILTER) as channel:
        entries = channel.dump(conntrack.list_all(socket.AF_UNSPEC))
    ports = {conntrack.read_connection(entry).destination_port for entry in entries}
    return {FLOWS[number] for number in ports & FLOWS.keys()}


def random_filters(rng: random.Random) -> list[ConntrackFilter]:
    """Return a few filters, and sometimes enough idle ones to exceed the limit of scans."""
    filters: list[ConntrackFilter] = []
    for flow in rng.sample(list(FLOWS.values()), rng.randint(1, 3)):
        transport = rng.choice([(None, None), (flow.protocol, None), (flow.protocol, flow.port)])
        filters.append(ConntrackFilter(flow.backend, rng.choice([None, flow.vip]), *transport))
    idle_ports = range(1000, 1000 + rng.choice([0, 0, conntrack.SCANS_MAX]))
    return filters + [
        ConntrackFilter(filters[0].backend, None, Protocol.UDP, n) for n in idle_ports
    ]


def flush_flows(filters: Sequence[ConntrackFilter]) -> None:
    with Channel(NETLINK_NETFILTER) as channel:
        resets.flush_flows(channel, filters)


@pytest.mark.promise("failover")
@pytest.mark.parametrize("delete", [flush_flows, resets.reset_flows])
def test_only_the_selected_entries_are_deleted(
    tmp_path: Path, delete: Callable[[Sequence[ConntrackFilter]], None]
) -> None:
    def compare() -> None:
        for seed in range(ROUNDS):
            open_flows()
            filters = random_filters(random.Random(seed))
            delete(filters)
            kept = {it for it in FLOWS.values() if not any(map(it.is_selected_by, filters))}
            assert tracked_flows() == kept, filters

    place = tmp_path / "netns"
    netns.create_namespace(place)
    try:
        set_up_balancing(place)
        netns.run_in_namespace(place, compare)
    finally:
        netns.delete_namespace(place)
