"""Prerequisites of tests: the only mechanism by which a test is skipped.

Declare them with `@requires(...)` on a test or in `pytestmark`, or call `require(...)` in a
fixture. Each probe tries the real operation, once per process. The user ID proves nothing: root in
a container cannot mount, and an unprivileged user in a user namespace can.
"""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial

import pytest

from cluster.runtime.cgroups import Cgroups
from dataplane.haproxy.program import find_haproxy
from dataplane.kernel.rules.nftables import LibraryNft, find_nft

MARKER = "requires"
AS_ROOT = "run as root on a host or in a privileged container"
INSTALL = "install the packages that `make test` lists"
_ALLOW_NAMESPACES = "`make demo` prints the cause and the remedy"
_NEW_NAMESPACES = "--mount --net --pid --uts --ipc --fork --mount-proc"


@dataclass(frozen=True)
class Prerequisite:
    """A capability of the host that some tests need.

    Attributes:
        name: Noun phrase that completes "needs ...".
        remedy: Instruction that makes the capability available.
        probe: Returns whether the capability is available.
        depends_on: Prerequisites that are checked, and reported, before this one.
    """

    name: str
    remedy: str = INSTALL
    probe: Callable[[], object] = lambda: True
    depends_on: tuple[Prerequisite, ...] = ()

    @cached_property
    def skip_reason(self) -> str:
        """The missing capability and its remedy, or an empty string if nothing is missing."""
        for dependency in self.depends_on:
            if dependency.skip_reason:
                return dependency.skip_reason
        return "" if self.probe() else f"needs {self.name}: {self.remedy}"

    @property
    def is_met(self) -> bool:
        """Whether the capability is available."""
        return not self.skip_reason


def requires(*prerequisites: Prerequisite) -> pytest.MarkDecorator:
    """Return a mark that skips a test unless all prerequisites are met."""
    return pytest.mark.requires(*prerequisites)


def require(*prerequisites: Prerequisite) -> None:
    """Skip the current test unless all prerequisites are met."""
    for prerequisite in prerequisites:
        if prerequisite.skip_reason:
            pytest.skip(prerequisite.skip_reason)  # noqa: TID251


def program(name: str) -> Prerequisite:
    """Return the prerequisite that a program is on PATH. List its package in `deploy/setup`."""
    return Prerequisite(name, INSTALL, partial(shutil.which, name))


def succeeds(script: str) -> Callable[[], bool]:
    """Return a probe that runs a shell script in an empty temporary directory."""

    def probe() -> bool:
        with tempfile.TemporaryDirectory(prefix="hivewire-probe-") as directory:
            command = ["sh", "-ec", script]
            done = subprocess.run(command, cwd=directory, capture_output=True, check=False)
        return done.returncode == 0

    return probe


_DESTROY_SOCKET = """
import socket, subprocess
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
server = socket.create_server(("127.0.0.1", 80))
client = socket.create_connection(server.getsockname())
subprocess.run(["ss", "--kill", "--tcp", "dst", "127.0.0.1:80"], check=True)
assert client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
"""
"""Runs in a new network namespace, because the loopback device of the current one may be down."""


NAMESPACES = Prerequisite(
    "CAP_SYS_ADMIN for mounts and namespaces", AS_ROOT, succeeds(f"unshare {_NEW_NAMESPACES} true")
)
"""The test process itself can mount and create namespaces."""
USER_NAMESPACES = Prerequisite(
    "user namespaces", _ALLOW_NAMESPACES, succeeds(f"unshare -Ur {_NEW_NAMESPACES} true")
)
OTHER_USERS = Prerequisite(
    "permission to act as other users",
    AS_ROOT,
    succeeds("touch f; chown 1000:1000 f; setpriv --reuid 65534 --regid 65534 --clear-groups true"),
)
DEVICE_FILES = Prerequisite("CAP_MKNOD", AS_ROOT, succeeds("mknod null c 1 3"))
LOOP_DEVICES = Prerequisite(
    "loop devices",
    AS_ROOT,
    succeeds("truncate -s 4M f; mkfs.ext4 -q f; mkdir m; unshare --mount mount -o loop f m"),
    (NAMESPACES, program("mkfs.ext4")),
)
CGROUPS = Prerequisite("writable cgroups", AS_ROOT, lambda: Cgroups.detect().version)
DEVICE_CGROUPS = Prerequisite("device cgroups", AS_ROOT, lambda: Cgroups.detect().device_parent)
TUN = Prerequisite(
    "access to /dev/net/tun", "as root, run `chmod 666 /dev/net/tun`", succeeds(": <>/dev/net/tun")
)
IPV6_LOOPBACK = Prerequisite(
    "the address ::1",
    "as root, run `sysctl net.ipv6.conf.lo.disable_ipv6=0`",
    succeeds("grep -q '^0*1 ' /proc/net/if_inet6"),
)
NFTABLES = Prerequisite("nftables", INSTALL, find_nft)
LIBNFTABLES = Prerequisite("libnftables", INSTALL, lambda: isinstance(find_nft(), LibraryNft))

_CREATE_VXLAN = f"{_NEW_NAMESPACES} ip link add probe type vxlan id 1 dstport 4789"
KERNEL_NETWORKING = Prerequisite(
    "CAP_NET_ADMIN and a kernel with VXLAN",
    AS_ROOT,
    succeeds(f"unshare {_CREATE_VXLAN}"),
    (NAMESPACES, LIBNFTABLES, *map(program, ("nft", "ip", "bridge"))),
)
"""The test process itself can run the kernel driver."""
LEGACY_IPTABLES = Prerequisite(
    "the legacy backend of iptables",
    "run as root on a kernel with CONFIG_IP_NF_FILTER and CONFIG_IP6_NF_FILTER",
    succeeds("unshare --net sh -ec 'iptables-legacy -w -N probe; ip6tables-legacy -w -N probe'"),
    (program("iptables-legacy"),),
)
SOCKET_DESTROY = Prerequisite(
    "permission and kernel support to abort sockets",
    "run as root on a kernel with CONFIG_INET_DIAG_DESTROY",
    succeeds(shlex.join(["unshare", "--net", sys.executable, "-c", _DESTROY_SOCKET])),
    (KERNEL_NETWORKING,),
)
LOCAL_CLUSTER = Prerequisite(
    "network namespaces with VXLAN",
    _ALLOW_NAMESPACES,
    # Like `hivewire local up`, use a user namespace for every user but root.
    succeeds(f"unshare {'-Ur' if os.geteuid() else ''} {_CREATE_VXLAN}"),
    (NFTABLES, program("ip")),
)

_GETPID_32 = 'int main() { __asm__("mov $20, %eax; int $0x80"); }'
X86_CALLS = Prerequisite(
    "32-bit x86 system calls",
    "use an x86-64 kernel with IA32 emulation",
    succeeds(f"echo {shlex.quote(_GETPID_32)} | cc -xc - && ./a.out"),
    (program("cc"),),
)
LAZY_IMPORTS = Prerequisite(
    "Python 3.15", "run `make setup`", lambda: hasattr(sys, "set_lazy_imports")
)
HAPROXY = Prerequisite("HAProxy", INSTALL, find_haproxy)
DOCKER = program("docker")
IMAGES = Prerequisite("images", depends_on=(program("busybox"), NAMESPACES, OTHER_USERS))
"""The test process itself can pull and unpack images from `deploy.demo.registry`."""
CONTAINERS = Prerequisite(
    "containers", depends_on=(program("crun"), program("tini-static"), NAMESPACES)
)
"""The test process itself can start containers."""
CLUSTER_CONTAINERS = Prerequisite(
    "subordinate user IDs",
    "install uidmap, and add a range for this user to /etc/subuid and /etc/subgid",
    lambda: OTHER_USERS.is_met or succeeds("unshare -Ur --map-auto true")(),
    (LOCAL_CLUSTER, *map(program, ("crun", "tini-static", "busybox"))),
)
"""The nodes of a local cluster can pull images from `deploy.demo.registry` and run them."""
