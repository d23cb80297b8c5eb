"""Tests whether packets pass through the tunnels to other nodes, in both directions.

A probe is a TCP connection attempt to the peer's own address inside a tunnel, which a rule on the
peer refuses. It needs no process there, and unlike a ping it does not depend on the peer's input
firewall or on `icmp_echo_ignore_all`.

The daemon parses nothing. The kernel accepts a reset only from the tunnel's device and with the
probe's random sequence number (RFC 9293, 3.10.7.3), and stores the result in the probe's socket. A
flood therefore neither forges a reply nor displaces one.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

from dataplane.addressing import ingress_address, wireguard_address
from dataplane.driver import PeerPath
from dataplane.kernel.names import INGRESS_DEVICE, PROBE_PORT, WIREGUARD_DEVICE, wireguard_path
from dataplane.kernel.netns import run_in_namespace


async def probe(
    directory: Path,
    node: Path | None,
    pool: IPv4Network,
    paths: Collection[PeerPath],
    wait_s: float,
) -> dict[PeerPath, bool]:
    """Implement `Driver.probe_paths`.

    Args:
        directory: Directory in which network namespaces are pinned.
        node: The node's network namespace, or None for that of this process.
        pool: The cluster's gateway pool.
        paths: The paths to probe.
        wait_s: Time to wait for the replies.
    """
    plain = {it: ingress_address(it.node_index, pool) for it in paths if not it.is_encrypted}
    encrypted = {it: wireguard_address(it.node_index) for it in paths if it.is_encrypted}
    sent: dict[PeerPath, socket.socket] = {}

    def send(device: str, targets: Mapping[PeerPath, IPv4Address]) -> None:
        for path, address in targets.items():
            sock = stack.enter_context(socket.socket())
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
            if sock.connect_ex((str(address), PROBE_PORT)) == errno.EINPROGRESS:
                sent[path] = sock

    with ExitStack() as stack:
        for namespace, device, targets in (
            (node, INGRESS_DEVICE, plain),
            (wireguard_path(directory), WIREGUARD_DEVICE, encrypted),
        ):
            if targets:
                send_all = partial(send, device, targets)
                with suppress(OSError):  # a local failure says nothing about the peers
                    await asyncio.to_thread(run_in_namespace, namespace, send_all)
        await asyncio.sleep(wait_s)
        return {
            path: sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNREFUSED
            for path, sock in sent.items()
        }
