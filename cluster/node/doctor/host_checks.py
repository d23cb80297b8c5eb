"""Checks whether this host meets the requirements of a node.

`hivewire doctor` runs these checks in the daemon, or directly if no daemon is running. They change
nothing. They block for about a second while kernel features are probed in a temporary namespace.
"""

from __future__ import annotations

import socket
from collections.abc import Container, Iterator, Mapping
from pathlib import Path

from cluster.linux import syscalls, tar_header
from cluster.model.cluster import ENCRYPTED_PATH_PORT
from cluster.model.daemon_remedies import START_DAEMON, change_setting
from cluster.model.node import GOSSIP_PORT, Finding, Severity
from cluster.node.member import conditions
from cluster.node.storage import state_file
from cluster.node.storage.config import CONTROL_PORT, NodeConfig
from cluster.runtime import seccomp
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.features import missing_programs
from dataplane.kernel import encryption, preflight
from dataplane.kernel.host import firewalls
from dataplane.kernel.listeners import listening_programs
from dataplane.kernel.netns import run_in_namespace
from dataplane.plan import VXLAN_PORT

Ports = Mapping[tuple[str, int], str]
"""Maps (protocol, port) to the name of the listening program, or "" if it is unknown."""

_PORT_REMEDIES: Mapping[tuple[str, int], str] = {
    ("tcp", CONTROL_PORT): "pass --listen-addr 0.0.0.0:PORT to `swarm init` or `swarm join`",
    ("tcp", GOSSIP_PORT): change_setting("gossip-port = PORT"),
    ("udp", GOSSIP_PORT): change_setting("gossip-port = PORT"),
    ("udp", VXLAN_PORT): "pass --data-path-port PORT to `swarm init`",
    ("udp", ENCRYPTED_PATH_PORT): "pass --encrypted-path-port PORT to `swarm init`",
}
"""The default ports of a node, each with the way to choose another port."""
_GOSSIP = (("tcp", GOSSIP_PORT), ("udp", GOSSIP_PORT))
_TUNNELS = (("udp", VXLAN_PORT), ("udp", ENCRYPTED_PATH_PORT))


def check_host(hostname: str, node: Path | None = None) -> list[Finding]:
    """Return findings on the kernel, firewall, container tools, encryption, cgroups and clock.

    Args:
        hostname: This node's name.
        node: The network namespace of a rootless node, or None.
    """
    found = run_in_namespace(node, lambda: list(_check_all(is_rootless=node is not None)))
    return [Finding(hostname, check, severity, text) for check, severity, text in found]


def check_without_daemon(data_root: Path) -> list[Finding]:
    """Return findings on a host where no daemon is running, including disk space and free ports."""
    hostname = socket.gethostname()
    found = check_host(hostname)
    found += conditions.diagnose_samples(hostname, conditions.measure(data_root, None))
    is_member = state_file.is_member(data_root)
    if is_member:
        text = f"this host is a cluster member, but its daemon is not running: {START_DAEMON}"
        found.append(Finding(hostname, "cluster", Severity.ERROR, text))
    # On a member, the tunnels outlive the daemon and still hold their ports.
    return [*found, *_check_ports(hostname, _TUNNELS if is_member else ())]


def check_before_joining(hostname: str, config: NodeConfig) -> list[Finding]:
    """Return findings on port conflicts that would prevent joining, or none if already a member."""
    if state_file.is_member(config.data_root):
        return []
    return _check_ports(hostname, () if config.gossip_port == GOSSIP_PORT else _GOSSIP)


def _check_ports(hostname: str, ignored: Container[tuple[str, int]]) -> list[Finding]:
    try:
        ports = {(it.protocol, it.port): name for it, name in listening_programs().items()}
    except OSError as error:
        text = f"failed to list listening ports: {error}"
        return [Finding(hostname, "ports", Severity.WARNING, text)]
    ports = {port: program for port, program in ports.items() if port not in ignored}
    return [Finding(hostname, "ports", *each) for each in diagnose_ports(ports)]


def diagnose_ports(ports: Ports) -> list[tuple[Severity, str]]:
    """Return a failure for each node port that another program uses, or a single OK result."""
    taken = [
        (
            f"port {number}/{protocol} is in use by {program}: stop that program, or "
            f"{_PORT_REMEDIES[protocol, number]}"
        )
        for (protocol, number), program in sorted(ports.items())
        # Kernel tunnels have no program, and share their ports with Docker's and other tunnels.
        if program and (protocol, number) in _PORT_REMEDIES
    ]
    if taken:
        return [(Severity.ERROR, text) for text in taken]
    names = ", ".join(f"{number}/{protocol}" for protocol, number in _PORT_REMEDIES)
    return [(Severity.OK, f"no other program uses {names}")]


def _check_all(*, is_rootless: bool) -> Iterator[tuple[str, Severity, str]]:
    if missing := [*preflight.missing(), *seccomp.missing()]:
        yield from (("kernel", Severity.ERROR, text) for text in missing)
    else:
        yield "kernel", Severity.OK, "all required features are available"
    yield from (("kernel", Severity.WARNING, text) for text in preflight.degraded())
    if dropping := firewalls.find_conflicts():
        yield from (("firewall", Severity.ERROR, text) for text in dropping)
    else:
        yield "firewall", Severity.OK, "no rule drops forwarded task traffic"
    if programs := missing_programs():
        yield from (("images", Severity.WARNING, text) for text in programs)
    else:
        yield "images", Severity.OK, "this host can run container images"
    if not tar_header.IS_PATCHED:
        text = (
            "lacks the patch for CVE-2024-6232, so tar headers that would trigger it are rejected"
        )
        yield "python", Severity.OK, text
    if not is_rootless:  # a rootless node always uses userspace WireGuard
        yield "encryption", *_check_encryption()
    if Cgroups.detect().version:
        yield "limits", Severity.OK, "memory and CPU limits are supported"
    else:
        text = (
            "memory and CPU limits are not enforced: the daemon cannot create cgroups. Restart it "
            "as root, with write access to /sys/fs/cgroup and its cpu and memory controllers"
        )
        yield "limits", Severity.WARNING, text
    if syscalls.is_clock_synchronized():
        yield "clock", Severity.OK, "synchronized"
    else:
        text = (
            "not synchronized; clock skew makes certificate validation fail. Run "
            "`timedatectl set-ntp true` as root, or install chrony"
        )
        yield "clock", Severity.WARNING, text


def _check_encryption() -> tuple[Severity, str]:
    if encryption.has_wireguard():
        return Severity.OK, "encrypted networks use kernel WireGuard"
    if encryption.can_encrypt():
        return Severity.WARNING, (
            "encrypted networks use userspace WireGuard, which reaches a few hundred Mbit/s. For "
            "more throughput, boot a kernel with WireGuard, such as that of Debian, Ubuntu "
            "or Fedora"
        )
    return Severity.WARNING, (
        "encrypted networks are unavailable: this host has neither kernel WireGuard nor "
        "/dev/net/tun. Run `modprobe tun` as root, then restart the daemon"
    )
