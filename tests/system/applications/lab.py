"""A cluster whose nodes behave like separate hosts and use the default timers.

Each node has its own network, mount and PID namespaces, and an ext4 disk with its own image store.
A power cut discards the writes that were not synchronized.

While a lab runs, the calling thread is in the network namespace of the lab's LAN, and so are the
threads and processes that it starts. Tests connect to `Node.address` directly. No route leaves
the LAN.
"""

import fcntl
import os
import shutil
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from cluster.linux import syscalls
from cluster.local.daemons import refuse_outbound_dns
from cluster.model.syntax.host_port import host_port
from cluster.runtime.cgroups import Cgroups
from dataplane.kernel.netns import run_in_namespace
from deploy.demo.registry.server import Registry, running_registry, write_registries_conf
from tests.chaos import traffic_faults
from tests.e2e.lab import short_directory, wait_until
from tests.support import disks
from tests.support.clusters.base import (
    COMMAND_TIMEOUT_S,
    HIVEWIRE,
    Cluster,
    Host,
    fetch_responses,
    run,
)
from tests.support.daemon_logs import kept_on_failure
from tests.support.prerequisites import (
    CGROUPS,
    CONTAINERS,
    DOCKER,
    IMAGES,
    KERNEL_NETWORKING,
    LOOP_DEVICES,
    USER_NAMESPACES,
    program,
    require,
)
from tests.system.applications.images import Image
from tests.system.applications.load import http_load

SUBNET = "192.168.77"
GATEWAY = f"{SUBNET}.1"
"""Address of the registry and of the test's own clients."""
IPV6_PREFIX = "2001:db8:77::"
IPV6_GATEWAY = f"{IPV6_PREFIX}1"
"""The same host on an IPv6-only LAN."""
IPV6_REGISTRY = "registry.test"
"""The name of `IPV6_GATEWAY` on the nodes, which they resolve as they would a real registry's."""
_HOST_NETWORK = os.open("/proc/self/ns/net", os.O_RDONLY)
DISK_BYTES = 16 << 30
_STACK_DUMP_S = 2.0
_LOG_CHARACTERS = 20_000
_EXT4_IOC_SHUTDOWN = 0x8004587D
_EXT4_GOING_FLAGS_NOLOGFLUSH = 2
_AS_USER = """
hold='sleep infinity >/dev/null 2>&1 & echo $!'
[ -e /run/user.pid ] || unshare --map-user=1000 --map-group=1000 sh -c "$hold" >/run/user.pid
exec nsenter --target="$(cat /run/user.pid)" --user --preserve-credentials "$@"
"""
"""Keeps one user namespace per boot: from another, a daemon could not reach its earlier tasks."""


class Node(Host):
    """One simulated host of a lab."""

    def __init__(
        self,
        directory: Path,
        name: str,
        host_number: int,
        disk_bytes: int,
        *,
        is_ipv6: bool = False,
    ) -> None:
        super().__init__(name, directory / f"{name}.sock")
        self.address = f"{IPV6_PREFIX if is_ipv6 else f'{SUBNET}.'}{host_number}"
        self.log = directory / f"{name}.log"
        self.daemon_options: Sequence[str] = ()
        self.mac = f"02:00:00:00:77:{host_number:02x}"
        self.disk = directory / f"{name}.disk"
        self.data_root = Path(f"{self.disk}.mount/hivewire")
        self.environment: dict[str, str] = {}
        """Additional environment variables of the next daemon."""
        self.daemon_wrapper: Sequence[str] = ()
        """A command that executes the daemon, for example as another user."""
        self.hidden: Sequence[Path] = ()
        """Directories of the host that are empty on this node, from its next boot."""
        self._machine: subprocess.Popen[bytes] | None = None
        self._daemon: subprocess.Popen[bytes] | None = None
        run("truncate", "--size", str(disk_bytes), self.disk)
        self.erase_disk()

    @property
    def pid(self) -> int:
        """The host's PID of the node's process 1. Raises `OSError` if the node is off."""
        if (machine := self._machine) is None:
            raise ProcessLookupError(f"{self.name} is powered off")
        return _child_of(machine)

    def path(self, inside: str | Path) -> Path:
        """Return the host's path to an absolute path of the running node."""
        return Path(f"/proc/{self.pid}/root{inside}")

    def run(self, script: str, *, status: int = 0) -> str:
        """Run a shell script on the node and return its output."""
        return run(*self._nsenter(), "sh", "-ec", script, status=status)

    def spawn(self, *command: str) -> subprocess.Popen[str]:
        """Start a program on the node, with pipes for stdin and stdout.

        Raises:
            OSError: If the node is powered off.
        """
        pipe, discard = subprocess.PIPE, subprocess.DEVNULL
        return subprocess.Popen(
            [*self._nsenter(), *command], stdin=pipe, stdout=pipe, stderr=discard, text=True
        )

    def make_rootless(self) -> None:
        """Run the next daemons as an unprivileged user."""
        require(USER_NAMESPACES, program("pasta"))
        self.daemon_wrapper = ("sh", "-ec", _AS_USER, "sh")
        self.daemon_options = ("--run-root=/run/hivewire",)

    def read_log(self) -> str:
        return self.log.read_text()

    def listening_ports(self) -> set[int]:
        """Return the open TCP and UDP ports."""
        sockets = self.run("ss --no-header --numeric --tcp --udp state listening state closed")
        return {int(it.split()[4].rpartition(":")[2]) for it in sockets.splitlines()}

    def has_rules(self) -> bool:
        return "hivewire" in self.run("nft list tables")

    def has_sandboxes(self) -> bool:
        return self.run("ls /run/hivewire/netns | wc --lines") != "0"

    def has_task_processes(self) -> bool:
        return bool(self.run("ps -e -o pidns= | sort --unique | tail --lines=+2"))

    @contextmanager
    def assert_no_outage(self, port: int) -> Generator[None]:
        with http_load(self.address, port) as results:
            yield
        assert results.failures == []

    @contextmanager
    def port_taken(self, port: int) -> Generator[None]:
        pid = self.run(f"busybox nc -ll -p {port} -e true >/dev/null 2>&1 & echo $!")
        yield
        self.run(f"kill {pid}")

    @contextmanager
    def disk_filled(self, *, free_share: float) -> Generator[None]:
        usage, ballast = shutil.disk_usage(self.path(self.data_root)), self.data_root / "ballast"
        self.run(f"fallocate --length {usage.free - int(usage.total * free_share)} {ballast}")
        yield
        self.run(f"rm {ballast}")

    def second_disk(
        self, mount_point: str, *, is_remote: bool = False, size_bytes: int = disks.SIZE_BYTES
    ) -> AbstractContextManager[disks.SecondDisk]:
        """Give the node a disk with faults during the block. Only its /run is not the host's."""
        require(disks.SECOND_DISK)
        return disks.second_disk(
            Path(mount_point), is_remote=is_remote, size_bytes=size_bytes, host_pid=lambda: self.pid
        )

    def change_hostname(self, hostname: str) -> None:
        self.run(f"hostname {hostname}")

    def change_address(self, address: str) -> None:
        self.run(f"ip address del {self.address}/24 dev eth0; ip address add {address}/24 dev eth0")
        self.run(f"ip route replace default via {GATEWAY}")
        self.address = address

    def change_mac(self, mac: str) -> None:
        self.mac = mac
        self.run(f"ip link set eth0 address {mac}")

    def power_on(self) -> None:
        """Boot the node and start its daemon."""
        command = [
            "setpriv", "--pdeathsig", "KILL",
            "unshare", "--net", "--mount-proc", "--pid", "--uts", "--ipc", "--kill-child",
            "sh", str(Path(__file__).with_name("boot.sh")), self.hostname, str(self.disk),
            str(self.data_root.parent),
        ]  # fmt: skip
        with self.log.open("ab") as log:
            machine = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)
        assert machine.stdout
        with machine.stdout:
            assert machine.stdout.readline() == b"booted\n", self.log.read_text()
        self._machine = machine
        self.socket.symlink_to(self.path("/run/hivewire/hivewire.sock"))
        _ip(f"link add {self.name} up type veth peer eth0 address {self.mac} netns {self.pid}")
        self.reconnect()
        suffix, gateway = ("/64 nodad", IPV6_GATEWAY) if ":" in self.address else ("/24", GATEWAY)
        self.run(f"ip address add {self.address}{suffix} dev eth0; ip link set eth0 up")
        self.run(f"ip route add default via {gateway}")
        if gateway == IPV6_GATEWAY:
            hosts = f"cat /etc/hosts; echo {gateway} {IPV6_REGISTRY}"
            self.run(f"({hosts}) >/run/hosts; mount --bind /run/hosts /etc/hosts")
        for directory in self.hidden:
            self.run(f"mount -t tmpfs hidden {directory}")
        self.start_daemon()

    def power_off(self) -> None:
        """Cut the power: peers get no resets, and unsynchronized writes are lost. Idempotent."""
        if self._machine is None:
            return
        self.disconnect()
        tasks = [path.name for path in self.path(self.data_root).glob("tasks/*")]
        disk = os.open(self.path(self.data_root.parent), os.O_RDONLY)
        os.kill(self.pid, signal.SIGKILL)
        fcntl.ioctl(disk, _EXT4_IOC_SHUTDOWN, struct.pack("I", _EXT4_GOING_FLAGS_NOLOGFLUSH))
        os.close(disk)
        for process in filter(None, (self._daemon, self._machine)):
            process.wait()
        self._machine = self._daemon = None
        self.socket.unlink()
        with suppress(AssertionError):  # the link may have vanished with the node's namespace
            _ip(f"link delete {self.name}")
        cgroups = Cgroups.detect()
        for task in tasks:
            cgroups.remove(task)
        wait_until("the disk is detached", lambda: not run("losetup", "--associated", self.disk))

    def shut_down(self) -> None:
        """Shut down in the order of the package's systemd units, then turn the power off."""
        self.hivewire("node shutdown")
        self.stop_daemon()
        self.sync()
        self.power_off()

    def sync(self) -> None:
        self.run(f"sync --file-system {self.data_root}")

    def reboot(self) -> None:
        """Shut down gracefully, and boot again."""
        self.shut_down()
        self.power_on()

    def erase_disk(self) -> None:
        """Give this powered-off node an empty file system."""
        run("mkfs.ext4", "-q", "-F", "-m0", "-E", "lazy_journal_init", self.disk)

    def copy_from(self, source: Node) -> None:
        """Replace this powered-off node's disk with a snapshot of another's, which may be on."""
        self.hostname, self.data_root = source.hostname, source.data_root
        self.daemon_options = source.daemon_options
        with ExitStack() as stack:
            with suppress(ProcessLookupError):  # the source is off
                mount_point = source.path(source.data_root.parent)
                run("fsfreeze", "--freeze", mount_point)
                stack.callback(run, "fsfreeze", "--unfreeze", mount_point)
            run("cp", "--sparse=always", source.disk, self.disk)

    def start_daemon(self, *options: str) -> None:
        """Start the daemon and wait for its API."""
        command = [
            *self.daemon_wrapper,
            HIVEWIRE,
            "daemon",
            "--config=/dev/null",
            "--data-root",
            str(self.data_root),
            *self.daemon_options,
            *options,
        ]
        env = {
            "PATH": os.environ["PATH"],
            "CONTAINERS_REGISTRIES_CONF": str(self.log.with_name("registries.conf")),
            **self.environment,
        }
        with self.log.open("ab") as log:
            self._daemon = subprocess.Popen(
                [*self._nsenter(), *command], env=env, stdout=log, stderr=log
            )
        ping = partial(self.api.call, "GET", "/_ping")
        try:
            wait_until(f"{self.name} answers", ping)
        except AssertionError as error:
            error.add_note(self.describe_daemon())
            raise

    def describe_daemon(self) -> str:
        """Return where the daemon's threads wait, or its exit status, and the end of its log."""
        assert self._daemon
        lines = [f"load average: {os.getloadavg()}", f"exit status: {self._daemon.poll()}"]
        with suppress(OSError):  # it has exited
            pid = _child_of(self._daemon)
            for thread in Path(f"/proc/{pid}/task").iterdir():
                for name in ("stat", "schedstat", "wchan", "stack"):
                    with suppress(OSError):  # not every kernel has every file
                        lines.append(f"{thread / name}: {(thread / name).read_text().strip()}")
            os.kill(pid, signal.SIGUSR1)
            time.sleep(_STACK_DUMP_S)
        return "\n".join([*lines, self.log.read_text(errors="replace")[-_LOG_CHARACTERS:]])

    def stop_daemon(self, signal_number: int = signal.SIGTERM) -> None:
        """Signal the daemon and wait for its exit. Its tasks keep running."""
        assert self._daemon
        os.kill(_child_of(self._daemon), signal_number)
        self._daemon.wait(COMMAND_TIMEOUT_S)
        self._daemon = None

    def restart_daemon(self, *options: str) -> None:
        self.stop_daemon()
        self.start_daemon(*options)

    @contextmanager
    def daemon_hung(self) -> Generator[None]:
        """Suspend the daemon during the block."""
        assert self._daemon
        os.kill(_child_of(self._daemon), signal.SIGSTOP)
        try:
            yield
        finally:
            # nsenter stops with its child, and resumes it in turn.
            self._daemon.send_signal(signal.SIGCONT)

    def disconnect(self) -> None:
        """Partition the node from the LAN. Its link stays up, and its API remains usable."""
        _ip(f"link set {self.name} nomaster")

    def reconnect(self) -> None:
        """End a partition."""
        _ip(f"link set {self.name} master lan")

    def _nsenter(self) -> list[str]:
        return ["nsenter", f"--target={self.pid}", "--net", "--mount", "--pid", "--uts", "--ipc"]


@dataclass(frozen=True)
class Lab(Cluster[Node]):
    """A running cluster, and its registry."""

    registry: Registry

    def server_spec(self) -> Mapping[str, object]:
        return {"Image": "recovery-probe", "Hostname": "{{.Task.ID}}"}

    def responses(self, address: str, port: int, count: int) -> list[str]:
        return fetch_responses(address, port, count)

    def broken_link(
        self, source: str, target: str, *, is_one_way: bool = False, port: int = 0
    ) -> AbstractContextManager[None]:
        """Drop the packets between two nodes, or only those to a TCP or UDP port."""
        match = f"meta l4proto {{ tcp, udp }} th dport {port}" if port else ""
        return traffic_faults.broken_link(self, source, target, is_one_way=is_one_way, match=match)

    def shut_down_together(self) -> None:
        with ThreadPoolExecutor(len(self.nodes)) as executor:
            list(executor.map(Node.shut_down, self.nodes))

    @contextmanager
    def cloned(self, name: str) -> Generator[Node]:
        """Yield a powered-off clone of a node, with its own MAC and IP addresses.

        The clone is not among `nodes`, and is destroyed after the block. A node can have one at a
        time.
        """
        source = self[name]
        number = 111 + self.nodes.index(source)
        is_ipv6 = ":" in source.address
        copy = Node(source.log.parent, f"{name}-copy", number, DISK_BYTES, is_ipv6=is_ipv6)
        with ExitStack() as stack:
            stack.callback(copy.disk.unlink)
            copy.log.touch()
            stack.callback(_print_log, copy)
            stack.callback(copy.power_off)
            copy.copy_from(source)
            yield copy

    @contextmanager
    def registry_down(self, verdict: str = "reject") -> Generator[None]:
        """Apply an nftables verdict, `reject` or `drop`, to the registry during the block."""
        rule = f"type filter hook input priority 0; tcp dport {self.registry.server_port} {verdict}"
        run("nft", f"table ip outage {{ chain input {{ {rule}; }}; }}")
        try:
            yield
        finally:
            run("nft", "delete table ip outage")


def require_lab() -> None:
    """Skip the test unless this host can run a lab."""
    require(KERNEL_NETWORKING, LOOP_DEVICES, CGROUPS, CONTAINERS, IMAGES, DOCKER)


@contextmanager
def running_lab(
    *images: Image,
    managers: int = 1,
    workers: int = 2,
    disk_bytes: int = DISK_BYTES,
    is_ipv6: bool = False,
    is_rootless: bool = False,
    daemon_options: Sequence[str] = (),
    gateway_pool: str = "",
    prepare: Callable[[Node], None] = lambda _: None,
) -> Generator[Lab]:
    """Run a cluster during the block. At its end, print the daemons' logs.

    Args:
        images: Real images to serve. Other names get the small images of `deploy.demo.registry`.
        managers: Number of nodes named m1, m2, ...
        workers: Number of nodes named w1, w2, ...
        disk_bytes: Size of each node's sparse disk.
        is_ipv6: Give the nodes only IPv6 addresses, and encrypt the cluster.
        is_rootless: Run the daemons without privileges, and encrypt the cluster.
        daemon_options: Additional arguments for every daemon.
        gateway_pool: Replaces the default pool of an IPv4 cluster.
        prepare: Called with each node before its first boot.
    """
    with (
        powered_off_lab(
            *images, managers=managers, workers=workers, disk_bytes=disk_bytes, is_ipv6=is_ipv6
        ) as lab,
        ExitStack() as stack,
    ):
        for node in lab.nodes:
            stack.callback(_print_log, node)
            node.daemon_options = daemon_options
            if is_rootless:
                node.make_rootless()
            prepare(node)
            node.power_on()
        first, *others = lab.nodes
        if is_ipv6 or is_rootless:
            first.hivewire(f"swarm init --advertise-addr {first.address}")
        elif gateway_pool:
            first.hivewire(f"swarm init --no-encrypt --gateway-addr-pool {gateway_pool}")
        else:  # encryption would cost much CPU time on a kernel without WireGuard
            init = {"AdvertiseAddr": first.address, "EncryptNetworks": False}
            first.api.call("POST", "/swarm/init", init)
        for node in others:
            role = "manager" if node.name.startswith("m") else "worker"
            token = first.docker(f"swarm join-token --quiet {role}")
            node.docker(f"swarm join --token {token} {host_port(first.address, 2377)}")
        count = len(lab.nodes)
        wait_until("nodes are ready", lambda: first.docker("node ls").count("Ready") == count)
        yield lab


@contextmanager
def powered_off_lab(
    *images: Image, managers: int, workers: int, disk_bytes: int = DISK_BYTES, is_ipv6: bool = False
) -> Generator[Lab]:
    """Provide the LAN, the registry and blank nodes of `running_lab` during the block."""
    packed = {f"library/{image.name}:latest": image.build() for image in images}
    names = [f"m{n + 1}" for n in range(managers)] + [f"w{n + 1}" for n in range(workers)]
    with ExitStack() as stack:
        directory = short_directory()
        directory.mkdir()
        stack.callback(shutil.rmtree, directory)
        stack.enter_context(_private_lan())
        if is_ipv6:
            _ip(f"address add {IPV6_GATEWAY}/64 dev lan nodad")
        host = IPV6_GATEWAY if is_ipv6 else GATEWAY
        registry = stack.enter_context(running_registry(images=packed, host=host))
        location = f"{IPV6_REGISTRY}:{registry.server_port}" if is_ipv6 else registry.address
        write_registries_conf(directory / "registries.conf", location)
        nodes = [
            Node(directory, name, 11 + n, disk_bytes, is_ipv6=is_ipv6)
            for n, name in enumerate(names)
        ]
        for node in nodes:
            stack.callback(node.power_off)
        stack.enter_context(kept_on_failure(directory))
        yield Lab(nodes, registry)


def on_host_network[T](download: Callable[[], T]) -> T:
    """Call a function that needs the host's network. The thread of a running lab has no uplink."""
    return run_in_namespace(Path(f"/proc/self/fd/{_HOST_NETWORK}"), download)


@contextmanager
def _private_lan() -> Generator[None]:
    with Path("/proc/thread-self/ns/net").open("rb") as original:
        syscalls.unshare(syscalls.CLONE_NEWNET)
        try:
            _ip("link set lo up")
            # A disconnected port must not reach the gateway's address directly.
            rule = 'type filter hook prerouting priority 0; iifname != { "lan", "lo" } drop'
            run("nft", f"table inet lan {{ chain ports {{ {rule}; }}; }}")
            Path("/proc/sys/net/ipv4/conf/all/arp_ignore").write_text("1")
            _ip("link add lan address 02:00:00:00:77:01 up type bridge")
            _ip(f"address add {GATEWAY}/24 dev lan")
            refuse_outbound_dns()
            yield
        finally:
            syscalls.setns(original.fileno(), syscalls.CLONE_NEWNET)


def _print_log(node: Node) -> None:
    sys.stdout.write(f"--- log of {node.name}\n{node.log.read_text(errors='replace')}")


def _ip(arguments: str) -> None:
    run("ip", *arguments.split())


def _child_of(process: subprocess.Popen[bytes]) -> int:
    if child := Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text():
        return int(child)
    raise ProcessLookupError(f"process {process.pid} has no child")
