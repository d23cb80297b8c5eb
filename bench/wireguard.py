"""Throughput of two speakers beside two processes of wireguard-go, whichever version is in PATH.

The same two nodes for both (`tests/netns/encrypted.py`): a cable without segmentation offload, as a
real one, a tunnel device on each, and a VXLAN through the tunnel, as encrypted networks have; one
TCP stream (iperf3), rounds interleaved, best of each. All is on the same cores: the processes at
both ends and iperf3. So this says what a packet costs, not what two machines reach.
"""

from __future__ import annotations

import asyncio
import socket
import tempfile
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from ipaddress import IPv4Address
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from bench.reporting.output import print_line, ratio
from bench.support.lab import inside, ip_batch, tcp_gigabits
from bench.support.peers import require_program, running
from dataplane.plan import VXLAN_PORT
from dataplane.state import VXLAN_BYTES
from tests.netns.encrypted import PORT, TUNNEL_MTU, WireGuardNode, two_wireguard_nodes
from tests.netns.lab import ping

ROUNDS = 4
SECONDS = 3
_CONTROL = Path("/var/run/wireguard")
"""Where wireguard-go has its sockets."""
_START_S_MAX = 10.0
_OVERLAY = IPv4Address("10.254.0.0")

Nodes = tuple[WireGuardNode, WireGuardNode]
Namespaces = tuple[Path, ...]
"""Of the nodes, their network namespaces."""


def main() -> None:
    """Measure and print."""
    require_program("iperf3")
    require_program("wireguard-go")
    tunnels: dict[str, Callable[[Nodes], AbstractAsyncContextManager[Namespaces]]]
    tunnels = {"speaker": _sidecars, "wireguard-go": _wireguard_go}
    best = dict.fromkeys(tunnels, 0.0)
    for _ in range(ROUNDS):
        for label, join in tunnels.items():
            best[label] = max(best[label], asyncio.run(_measure(join)))
    for label, gigabits in best.items():
        print_line(f"{label}: {gigabits:.2f} Gb/s (best of {ROUNDS} x {SECONDS} s)")
    ratio("wireguard", best["speaker"], best["wireguard-go"])


async def _measure(join: Callable[[Nodes], AbstractAsyncContextManager[Namespaces]]) -> float:
    with tempfile.TemporaryDirectory(prefix="hivewire-bench-") as name:
        directory = Path(name)
        with two_wireguard_nodes(directory) as nodes:
            async with join(nodes) as (client, server):
                _make_overlay((client, server), nodes)
                await ping(client, _OVERLAY + 2)
                command = inside(server, "iperf3", "-s")
                async with running(*command, log=directory / "iperf3.log"):
                    await asyncio.sleep(0.5)  # iperf3 has no way to say that it listens
                    return await tcp_gigabits(client, _OVERLAY + 2, SECONDS)


def _make_overlay(namespaces: Namespaces, nodes: Nodes) -> None:
    """Join the places by a VXLAN through their tunnels, as encrypted networks do."""
    mtu = TUNNEL_MTU - VXLAN_BYTES
    for namespace, node, other in zip(namespaces, nodes, nodes[::-1], strict=True):
        ends = f"local {node.inside} remote {other.inside}"
        ip_batch(
            namespace,
            [
                f"link add overlay mtu {mtu} type vxlan id 1 dstport {VXLAN_PORT} {ends}",
                f"addr add {_OVERLAY + node.number}/24 dev overlay",
                "link set overlay up",
            ],
        )


@asynccontextmanager
async def _sidecars(nodes: Nodes) -> AsyncGenerator[Namespaces]:
    """Join the nodes by speakers, which end with the nodes; yield where the tunnels are."""
    first, second = nodes
    sidecars = [node.start_sidecar() for node in nodes]
    keys = [sidecar.public_key() for sidecar in sidecars]
    sidecars[0].set_peers([second.as_peer(keys[1])])
    sidecars[1].set_peers([first.as_peer(keys[0])])
    yield tuple(node.inner for node in nodes)
    for sidecar in sidecars:
        sidecar.close()


@asynccontextmanager
async def _wireguard_go(nodes: Nodes) -> AsyncGenerator[Namespaces]:
    """Join the nodes by wireguard-go; yield where the tunnels are."""
    keys = [X25519PrivateKey.generate() for _ in nodes]
    async with AsyncExitStack() as stack:
        for node, key, other, other_key in zip(nodes, keys, nodes[::-1], keys[::-1], strict=True):
            device = f"hwbench{node.number}"
            command = inside(node.outside, "wireguard-go", "-f", device)
            log = node.directory / "wireguard-go.log"
            await stack.enter_async_context(running(*command, log=log))
            await _configure(
                _CONTROL / f"{device}.sock",
                private_key=key.private_bytes_raw().hex(),
                listen_port=PORT,
                public_key=other_key.public_key().public_bytes_raw().hex(),
                endpoint=f"{other.address}:{PORT}",
                allowed_ip=f"{other.inside}/32",
            )
            # Not in the sealed namespace: newer versions lose sight of a device that moves.
            ip_batch(
                node.outside,
                [
                    f"link set {device} mtu {TUNNEL_MTU} up",
                    f"addr add {node.inside}/32 dev {device}",
                    f"route add {other.inside}/32 dev {device}",
                ],
            )
        yield tuple(node.outside for node in nodes)


async def _configure(path: Path, **settings: object) -> None:
    """Configure a wireguard-go once it listens (its cross-platform interface)."""
    lines = "".join(f"{name}={value}\n" for name, value in settings.items())
    with socket.socket(socket.AF_UNIX) as control:
        async with asyncio.timeout(_START_S_MAX):
            while control.connect_ex(str(path)):  # noqa: ASYNC110  (another program's socket)
                await asyncio.sleep(0.02)
        control.sendall(f"set=1\n{lines}\n".encode())
        answer = control.recv(100)
    if answer != b"errno=0\n\n":
        raise RuntimeError(f"wireguard-go refuses its settings: {answer!r}")
