"""Checks whether this host meets the requirements of a node.

`hivewire doctor` runs these checks in the daemon, or directly if no daemon is running. They change
nothing. They block for about a second while kernel features are probed in a temporary namespace.
"""

import socket
from collections.abc import Container, Iterable, Iterator, Mapping
from pathlib import Path

from cluster.linux import apparmor, syscalls
from cluster.model.cluster import ENCRYPTED_PATH_PORT
from cluster.model.node import GOSSIP_PORT
from cluster.model.problems import Problem, problem
from cluster.node.member import conditions
from cluster.node.storage import state_file
from cluster.node.storage.config import CONTROL_PORT, TASKS_DIRECTORY, NodeConfig
from cluster.runtime import seccomp
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.features import missing_programs
from cluster.runtime.shim.main import ALIVE
from cluster.runtime.stats import command_pid
from cluster.runtime.supervision import apparmor_profile
from cluster.runtime.supervision.shim_lock import shim_pid
from dataplane.kernel import encryption, preflight
from dataplane.kernel.host import firewalls
from dataplane.kernel.listeners import listening_programs
from dataplane.kernel.netns import run_in_namespace
from dataplane.plan import VXLAN_PORT

type Ports = Mapping[tuple[str, int], str]
"""Maps (protocol, port) to the name of the listening program, or "" if it is unknown."""

_NODE_PORTS: Mapping[tuple[str, int], str] = {
    ("tcp", CONTROL_PORT): "control-port-in-use",
    ("tcp", GOSSIP_PORT): "gossip-port-in-use",
    ("udp", GOSSIP_PORT): "gossip-port-in-use",
    ("udp", VXLAN_PORT): "vxlan-port-in-use",
    ("udp", ENCRYPTED_PATH_PORT): "wireguard-port-in-use",
}
"""The default ports of a node, each with the kind of problem if another program uses it."""
_GOSSIP = (("tcp", GOSSIP_PORT), ("udp", GOSSIP_PORT))
_TUNNELS = (("udp", VXLAN_PORT), ("udp", ENCRYPTED_PATH_PORT))


def check_host(hostname: str, node: Path | None = None) -> list[Problem]:
    """Return findings on the kernel, firewall, container tools, encryption, cgroups and clock.

    Args:
        hostname: This node's name.
        node: The network namespace of a rootless node, or None.
    """
    return run_in_namespace(node, lambda: list(_check_all(hostname, is_rootless=node is not None)))


def check_without_daemon(data_root: Path) -> list[Problem]:
    """Return findings on a host where no daemon is running, including disk space and free ports."""
    hostname = socket.gethostname()
    found = check_host(hostname)
    found += conditions.diagnose_samples(hostname, conditions.measure(data_root, None))
    is_member = state_file.is_member(data_root)
    if is_member:
        found.append(problem("daemon-not-running", hostname))
    # On a member, the tunnels outlive the daemon and still hold their ports.
    return [*found, *_check_ports(hostname, _TUNNELS if is_member else ())]


def check_before_joining(hostname: str, config: NodeConfig) -> list[Problem]:
    """Return findings on port conflicts that would prevent joining, or none if already a member."""
    if state_file.is_member(config.data_root):
        return []
    return _check_ports(hostname, () if config.gossip_port == GOSSIP_PORT else _GOSSIP)


def check_apparmor(hostname: str, data_root: Path) -> list[Problem]:
    """Return whether the tasks run under their profile, or nothing if AppArmor does not apply."""
    if not apparmor_profile.applies():
        return []
    if obstacle := apparmor_profile.find_obstacle():
        return [problem("apparmor-unavailable", hostname, finding=obstacle)]
    if error := apparmor_profile.find_parser_error():
        return [problem("apparmor-parser-failed", hostname, finding=error)]
    unconfined: list[str] = []
    for record in sorted((data_root / TASKS_DIRECTORY).glob(f"*/{ALIVE}")):
        pid = command_pid(shim_pid(record.parent), record)
        if apparmor.profile_of(pid) not in ("", apparmor.PROFILE):
            unconfined.append(record.parent.name)
    if unconfined:
        return [problem("tasks-unconfined", hostname, tasks=", ".join(unconfined))]
    return [problem("apparmor-ok", hostname)]


def _check_ports(hostname: str, ignored: Container[tuple[str, int]]) -> list[Problem]:
    try:
        ports = {(it.protocol, it.port): name for it, name in listening_programs().items()}
    except OSError as error:
        return [problem("ports-unknown", hostname, error=error)]
    ports = {port: program for port, program in ports.items() if port not in ignored}
    return diagnose_ports(hostname, ports)


def diagnose_ports(hostname: str, ports: Ports) -> list[Problem]:
    """Return a failure for each node port that another program uses, or a single OK result."""
    taken = [
        problem(_NODE_PORTS[protocol, port], hostname, port=port, protocol=protocol, program=name)
        for (protocol, port), name in sorted(ports.items())
        # Kernel tunnels have no program, and share their ports with Docker's and other tunnels.
        if name and (protocol, port) in _NODE_PORTS
    ]
    free = ", ".join(f"{port}/{protocol}" for protocol, port in _NODE_PORTS)
    return taken or [problem("ports-free", hostname, ports=free)]


def _check_all(hostname: str, *, is_rootless: bool) -> Iterator[Problem]:
    def each(code: str, findings: Iterable[str]) -> list[Problem]:
        return [problem(code, hostname, finding=text) for text in findings]

    missing = [*preflight.missing(), *seccomp.missing()]
    yield from each("kernel-unsuitable", missing) or [problem("kernel-ok", hostname)]
    yield from each("kernel-degraded", preflight.degraded())
    conflicts = firewalls.find_conflicts()
    yield from each("firewall-conflict", conflicts) or [problem("firewall-ok", hostname)]
    yield from each("program-missing", missing_programs()) or [problem("images-ok", hostname)]
    if not is_rootless:  # a rootless node always uses userspace WireGuard
        yield _check_encryption(hostname)
    yield problem("limits-ok" if Cgroups.detect().version else "no-cgroups", hostname)
    is_synchronized = syscalls.is_clock_synchronized()
    yield problem("clock-synchronized" if is_synchronized else "clock-unsynchronized", hostname)


def _check_encryption(hostname: str) -> Problem:
    if encryption.has_wireguard():
        return problem("kernel-wireguard", hostname)
    return problem("userspace-wireguard" if encryption.can_encrypt() else "no-wireguard", hostname)
