"""A guest's WireGuard tunnel, with the kernel's implementation if there is one, or the sidecar."""

import os
import socket
import subprocess
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import psutil
import pytest

from dataplane.guests import WIREGUARD_PORT, Guest, WireGuardDevice
from dataplane.kernel import netns, tuntap
from dataplane.kernel.encryption import has_wireguard
from dataplane.kernel.guests.tunnels import SIDECAR_SOCKETS, GuestTunnels, create_device
from dataplane.plan import Interface, NodePlan, Sandbox
from dataplane.sidecar.spawn import kill, process_id
from dataplane.wireguard.client import WireGuardClient
from dataplane.wireguard.messages import WireGuardPeer
from dataplane.wireguard.noise import Identity
from tests.support import live_files
from tests.support.prerequisites import TUN, requires
from tests.unit.polling import has_exited, wait_until

pytestmark = requires(TUN)
GATEWAY, ADDRESS, FORGED = "10.9.0.1", "10.9.0.7", "10.9.0.8"
PORT = 7000
KEY, GUEST_KEY, OTHER_KEY = (bytes([byte]) * 32 for byte in (11, 22, 33))
"""Private keys."""


@dataclass(frozen=True)
class Rig:
    directory: Path
    sandbox: Path
    server: socket.socket
    """A UDP socket at the sandbox's end of the tunnel."""

    def controller(self, key: bytes) -> GuestTunnels:
        return GuestTunnels(self.directory, lambda _: self.sandbox, lambda _: key, lambda: 1e9)


def plan(guest_key: bytes) -> NodePlan:
    guest = Guest(WireGuardDevice(Identity(guest_key).public))
    interface = Interface("n", IPv4Address(ADDRESS), "02:00:00:00:00:07")
    return NodePlan(sandboxes=(Sandbox("s", (interface,), guest=guest),))


def configure(namespace: Path, device: str, *addresses: str) -> None:
    lines = ["link set lo up", f"link set {device} up"]
    lines += [f"address add {address}/24 dev {device}" for address in addresses]
    command = ["nsenter", f"--net={namespace}", "ip", "-batch", "-"]
    subprocess.run(command, input="\n".join(lines), text=True, check=True)


@pytest.fixture
def rig(short_path: Path) -> Generator[Rig]:
    sandbox = short_path / "sandbox"
    netns.create_namespace(sandbox)
    with ExitStack() as stack:
        stack.callback(netns.delete_namespace, sandbox)
        netns.run_in_namespace(sandbox, create_device)
        configure(sandbox, "guest", GATEWAY)
        server = netns.open_socket_in(sandbox, socket.AF_INET, socket.SOCK_DGRAM)
        stack.enter_context(server).bind((GATEWAY, PORT))
        server.settimeout(30)
        yield Rig(short_path, sandbox, server)


@contextmanager
def guest(rig: Rig, key: bytes) -> Generator[Path]:
    """Run a WireGuard peer of the sandbox, and yield its namespace."""
    directory = rig.directory / f"peer{key[0]}"
    directory.mkdir()
    inner = directory / "inner"
    netns.create_namespace(inner)
    with ExitStack() as stack:
        stack.callback(netns.delete_namespace, inner)
        tun = netns.run_in_namespace(inner, lambda: tuntap.open_device("wg0", tuntap.Mode.TUN))
        stack.callback(os.close, tun)
        configure(inner, "wg0", ADDRESS, FORGED)
        with netns.open_socket_in(rig.sandbox, socket.AF_INET, socket.SOCK_DGRAM) as udp:
            peer = WireGuardClient.start_with_key(directory, tun, udp.fileno(), key)
        stack.callback(peer.stop)
        endpoint = (IPv4Address("127.0.0.1"), WIREGUARD_PORT)
        peer.set_peers([WireGuardPeer(Identity(KEY).public, IPv4Address(GATEWAY), endpoint)])
        yield inner


def send(namespace: Path, source: str, data: bytes) -> None:
    with netns.open_socket_in(namespace, socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.bind((source, 0))
        sender.sendto(data, (GATEWAY, PORT))


async def test_tunnel_starts_with_its_key_and_accepts_only_the_guests_address(rig: Rig) -> None:
    waiting, tunnels = rig.controller(b""), rig.controller(KEY)
    await waiting.apply(plan(GUEST_KEY))
    assert not waiting.tunnels
    await tunnels.apply(plan(GUEST_KEY))
    assert tunnels.tunnels["s"].public_key == Identity(KEY).public
    assert tunnels.tunnels["s"].is_kernel == has_wireguard()
    with guest(rig, GUEST_KEY) as inner:
        send(inner, FORGED, b"forged")
        send(inner, ADDRESS, b"own")
        assert rig.server.recv(100) == b"own"
    assert not any(KEY in it for it in live_files.contents(rig.directory, "wg-*/*").values())
    await tunnels.apply(NodePlan())
    assert not list(rig.directory.glob("wg-*"))


async def test_restarted_daemon_keeps_the_tunnel_and_revokes_peers_without_the_key(
    rig: Rig,
) -> None:
    await rig.controller(KEY).apply(plan(GUEST_KEY))
    restarted = rig.controller(b"")
    with guest(rig, GUEST_KEY) as old:
        send(old, ADDRESS, b"before")
        assert rig.server.recv(100) == b"before"
        await restarted.apply(plan(GUEST_KEY))
        assert restarted.tunnels["s"].peer.handshake_at is not None
        await restarted.apply(plan(OTHER_KEY))
        send(old, ADDRESS, b"revoked")
        with guest(rig, OTHER_KEY) as new:
            send(new, ADDRESS, b"after")
            assert rig.server.recv(100) == b"after"
    await restarted.apply(NodePlan())


@pytest.mark.promise("outage-reported")
async def test_sidecar_of_a_guest_that_keeps_exiting_is_a_failure(rig: Rig) -> None:
    tunnels = rig.controller(KEY)
    await tunnels.apply(plan(GUEST_KEY))
    for key in (OTHER_KEY, GUEST_KEY, OTHER_KEY):  # a new peer causes a check at once
        assert not tunnels.is_failing
        for path in rig.directory.glob(SIDECAR_SOCKETS):
            process = psutil.Process(process_id(path))
            kill(path)
            await wait_until(partial(has_exited, process))
        await tunnels.apply(plan(key))
    is_failing = tunnels.is_failing
    await tunnels.apply(NodePlan())
    assert is_failing != has_wireguard()
