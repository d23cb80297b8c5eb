"""Checks this machine: before it joins a cluster, and whenever an operator asks.

Driven by `hivewire doctor`, by itself or in the daemon. Changes nothing; blocks for a second, while
the kernel is tried in a namespace that ends with the trial.
"""

from __future__ import annotations

import socket
from collections.abc import Container, Iterator, Mapping
from pathlib import Path

from cluster.linux import syscalls
from cluster.model.cluster import ENCRYPTED_PATH_PORT
from cluster.model.finding import Finding, Severity
from cluster.model.node import GOSSIP_PORT
from cluster.node.member import conditions
from cluster.node.storage import state_file
from cluster.node.storage.config import CONTROL_PORT, NodeConfig
from cluster.runtime import seccomp
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.features import missing_programs
from dataplane.kernel import encryption, firewalls, preflight
from dataplane.kernel.listeners import listening_programs
from dataplane.kernel.netns import run_in_namespace
from dataplane.plan import VXLAN_PORT

Ports = Mapping[tuple[str, int], str]
"""Protocol and number -> the program that listens; empty: not known."""

_PORT_REMEDIES: Mapping[tuple[str, int], str] = {
    ("tcp", CONTROL_PORT): "give `swarm init` or `swarm join` --listen-addr 0.0.0.0:PORT",
    ("tcp", GOSSIP_PORT): "start `hivewire daemon` with --gossip-port PORT",
    ("udp", GOSSIP_PORT): "start `hivewire daemon` with --gossip-port PORT",
    ("udp", VXLAN_PORT): "give `swarm init` --data-path-port PORT",
    ("udp", ENCRYPTED_PATH_PORT): "give `swarm init` --encrypted-path-port PORT",
}
"""A node's ports, and how to choose others."""
_GOSSIP = (("tcp", GOSSIP_PORT), ("udp", GOSSIP_PORT))
_TUNNELS = (("udp", VXLAN_PORT), ("udp", ENCRYPTED_PATH_PORT))


def check_host(hostname: str, node: Path | None = None) -> list[Finding]:
    """Return what a node has here, and what it lacks; node: see `NodeConfig.node_namespace`."""
    found = run_in_namespace(node, lambda: list(_check_all(is_rootless=node is not None)))
    return [Finding(hostname, check, verdict, text) for check, verdict, text in found]


def check_without_daemon(data_root: Path) -> list[Finding]:
    """Return the same of a machine where no daemon runs, and whether one can start."""
    hostname = socket.gethostname()
    found = check_host(hostname)
    found += conditions.diagnose_samples(hostname, conditions.measure(data_root, None))
    is_member = (data_root / state_file.FILE_NAME).exists()
    if is_member:
        text = "this machine is in a cluster, and its daemon does not run: start `hivewire daemon`"
        found.append(Finding(hostname, "cluster", Severity.ERROR, text))
    # In a member, what the tasks need runs on, and has the ports of the tunnels.
    return [*found, *_check_ports(hostname, _TUNNELS if is_member else ())]


def check_before_joining(hostname: str, config: NodeConfig) -> list[Finding]:
    """Return whether other programs have ports that a daemon will need; nothing for a member."""
    if (config.data_root / state_file.FILE_NAME).exists():
        return []
    return _check_ports(hostname, () if config.gossip_port == GOSSIP_PORT else _GOSSIP)


def _check_ports(hostname: str, ignored: Container[tuple[str, int]]) -> list[Finding]:
    try:
        ports = listening_programs()
    except OSError as error:
        text = f"cannot find out who has the ports that a node needs: {error}"
        return [Finding(hostname, "ports", Severity.WARNING, text)]
    ports = {port: program for port, program in ports.items() if port not in ignored}
    return [Finding(hostname, "ports", *each) for each in diagnose_ports(ports)]


def diagnose_ports(ports: Ports) -> list[tuple[Severity, str]]:
    """Return which of a node's ports other programs have."""
    taken = [
        f"{program} has port {number}/{protocol}: stop it, or {_PORT_REMEDIES[protocol, number]}"
        for (protocol, number), program in sorted(ports.items())
        # The kernel's tunnels share their ports, with Docker's and others', too.
        if program and (protocol, number) in _PORT_REMEDIES
    ]
    if taken:
        return [(Severity.ERROR, text) for text in taken]
    names = ", ".join(f"{number}/{protocol}" for protocol, number in _PORT_REMEDIES)
    return [(Severity.OK, f"no other program has {names}")]


def _check_all(*, is_rootless: bool) -> Iterator[tuple[str, Severity, str]]:
    if missing := [*preflight.missing(), *seccomp.missing()]:
        yield from (("kernel", Severity.ERROR, text) for text in missing)
    else:
        yield "kernel", Severity.OK, "has all that a node needs"
    yield from (("kernel", Severity.WARNING, text) for text in preflight.degraded())
    if dropping := firewalls.dropping():
        yield from (("firewall", Severity.ERROR, text) for text in dropping)
    else:
        yield "firewall", Severity.OK, "drops nothing that a node forwards"
    if programs := missing_programs():
        yield from (("images", Severity.WARNING, text) for text in programs)
    else:
        yield "images", Severity.OK, "this machine can run container images"
    if not is_rootless:  # it is in encrypted networks only, and has no choice
        yield "encryption", *_check_encryption()
    if Cgroups.detect().version:
        yield "limits", Severity.OK, "tasks can have limits for memory and processors"
    else:
        text = "tasks have no limits for memory and processors: the daemon may make no cgroups"
        yield "limits", Severity.WARNING, text
    if syscalls.is_clock_synchronized():
        yield "clock", Severity.OK, "is kept right"
    else:
        text = (
            "nobody keeps it right; certificates are refused where it is wrong. As root: "
            "`timedatectl set-ntp true`, or install chrony"
        )
        yield "clock", Severity.WARNING, text


def _check_encryption() -> tuple[Severity, str]:
    if encryption.has_wireguard():
        return Severity.OK, "the kernel encrypts networks that ask for it"
    if encryption.can_seal():
        return Severity.WARNING, (
            "a process encrypts networks that ask for it, at half a gigabit a second: start this "
            "machine with a kernel that has WireGuard (those of Debian, Ubuntu and Fedora do)"
        )
    return Severity.WARNING, (
        "this machine can be in no encrypted network: it has neither WireGuard nor /dev/net/tun. "
        "As root: `modprobe tun`, then restart the daemon"
    )
