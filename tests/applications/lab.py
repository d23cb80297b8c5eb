"""A cluster whose nodes behave like separate hosts and use the default timers.

Each node has its own network, mount and PID namespaces, and an ext4 disk with its own image store.
A power cut discards the writes that were not synchronized.

While a lab runs, the calling thread is in the network namespace of the lab's LAN, and so are the
threads and processes that it starts. Tests connect to `Node.address` directly. No route leaves
the LAN.
"""

from __future__ import annotations

import fcntl
import json
import os
import shlex
import shutil
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

from cluster.linux import syscalls
from cluster.model.host_port import host_port
from cluster.runtime.cgroups import Cgroups
from dataplane.kernel.netns import run_in_namespace
from deploy.demo.api import Api
from deploy.demo.registry.server import Registry, running_registry, write_registries_conf
from tests.applications.images import Image
from tests.daemon_logs import kept_on_failure
from tests.e2e.lab import short_directory, wait_until

SUBNET = "192.168.77"
GATEWAY = f"{SUBNET}.1"
"""Address of the registry and of the test's own clients."""
IPV6_PREFIX = "2001:db8:77::"
IPV6_GATEWAY = f"{IPV6_PREFIX}1"
"""The same host on an IPv6-only LAN."""
IPV6_REGISTRY = "registry.test"
"""The name of `IPV6_GATEWAY` on the nodes, because skopeo takes no IPv6 address as a registry."""
COMMAND_TIMEOUT_S = 240.0
_HOST_NETWORK = os.open("/proc/self/ns/net", os.O_RDONLY)
T = TypeVar("T")
DISK_BYTES = 16 << 30
HIVEWIRE = f"{sys.prefix}/bin/hivewire"
_STACK_DUMP_S = 2.0
_LOG_CHARACTERS = 20_000
_EXT4_IOC_SHUTDOWN = 0x8004587D
_EXT4_GOING_FLAGS_NOLOGFLUSH = 2


def run(*command: str | Path, stdin: str = "", status: int = 0) -> str:
    """Run a command, check its exit status, and return its stdout followed by its stderr."""
    done = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
    )
    output = (done.stdout + done.stderr).strip()
    assert done.returncode == status, f"{shlex.join(map(str, command))}\n{output}"
    return output


@dataclass(frozen=True, slots=True)
class TaskRow:
    """A task as the API reports it. States are in lowercase; `node` is a hostname or empty."""

    id: str
    node: str
    state: str
    desired_state: str
    error: str


class Node:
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
        self.name = self.hostname = name
        self.address = f"{IPV6_PREFIX if is_ipv6 else f'{SUBNET}.'}{host_number}"
        self.log = directory / f"{name}.log"
        self.socket = directory / f"{name}.sock"
        self.api = Api(self.socket)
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
        run("mkfs.ext4", "-q", "-m0", "-E", "lazy_journal_init", self.disk)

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

    def docker(self, arguments: str, *, stdin: str = "", status: int = 0) -> str:
        """Run the Docker client against this node. `arguments` are split as by a shell."""
        words = shlex.split(arguments)
        return run("docker", "-H", f"unix://{self.socket}", *words, stdin=stdin, status=status)

    def hivewire(self, arguments: str, *, stdin: str = "", status: int = 0) -> str:
        """Run hivewire's client against this node, like `docker`."""
        words = shlex.split(arguments)
        return run(HIVEWIRE, "-H", f"unix://{self.socket}", *words, stdin=stdin, status=status)

    def tasks(self, service: str) -> list[TaskRow]:
        """Return a service's tasks, including its history, oldest first. Managers only."""
        service_id = json.loads(self.api.call("GET", f"/services/{service}"))["ID"]
        tasks = json.loads(self.api.call("GET", "/tasks"))
        nodes = json.loads(self.api.call("GET", "/nodes"))
        names = {node["ID"]: node["Description"]["Hostname"] for node in nodes}
        return [
            TaskRow(
                task["ID"],
                names.get(task.get("NodeID"), ""),
                task["Status"]["State"],
                task["DesiredState"],
                task["Status"].get("Err", ""),
            )
            for task in sorted(tasks, key=lambda task: task["CreatedAt"])
            if task["ServiceID"] == service_id
        ]

    def wait_running(self, service: str, count: int) -> list[TaskRow]:
        """Wait for exactly `count` tasks with actual and desired state running; return them."""

        def running() -> list[TaskRow]:
            rows = [it for it in self.tasks(service) if it.state == it.desired_state == "running"]
            return rows if len(rows) == count else []

        return wait_until(f"{service} has {count} tasks", running)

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
        self.run(f"sync --file-system {self.data_root}")
        self.power_off()

    def reboot(self) -> None:
        """Shut down gracefully, and boot again."""
        self.shut_down()
        self.power_on()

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
class Lab:
    """A running cluster. `lab["m1"]` is its first manager, and `lab["w1"]` its first worker."""

    nodes: Sequence[Node]
    registry: Registry

    def __getitem__(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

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
    def scheduling_only_on(self, *names: str) -> Generator[None]:
        """Pause the other nodes during the block, to place tasks without a constraint."""
        others = [node.name for node in self.nodes if node.name not in names]
        for other in others:
            self["m1"].docker(f"node update --availability pause {other}")
        yield
        for other in others:
            self["m1"].docker(f"node update --availability active {other}")

    @contextmanager
    def registry_down(self, verdict: str = "reject") -> Generator[None]:
        """Apply an nftables verdict, `reject` or `drop`, to the registry during the block."""
        rule = f"type filter hook input priority 0; tcp dport {self.registry.server_port} {verdict}"
        run("nft", f"table ip outage {{ chain input {{ {rule}; }}; }}")
        try:
            yield
        finally:
            run("nft", "delete table ip outage")


@contextmanager
def running_lab(
    *images: Image,
    managers: int = 1,
    workers: int = 2,
    disk_bytes: int = DISK_BYTES,
    is_ipv6: bool = False,
    daemon_options: Sequence[str] = (),
    prepare: Callable[[Node], None] = lambda _: None,
) -> Generator[Lab]:
    """Run a cluster during the block. At its end, print the daemons' logs.

    Args:
        images: Real images to serve. Other names get the small images of `deploy.demo.registry`.
        managers: Number of nodes named m1, m2, ...
        workers: Number of nodes named w1, w2, ...
        disk_bytes: Size of each node's sparse disk.
        is_ipv6: Give the nodes only IPv6 addresses, and encrypt the cluster.
        daemon_options: Additional arguments for every daemon.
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
            prepare(node)
            node.power_on()
        first, *others = lab.nodes
        if is_ipv6:
            first.hivewire(f"swarm init --encrypt --advertise-addr {first.address}")
        else:
            first.docker(f"swarm init --advertise-addr {first.address}")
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


def on_host_network(download: Callable[[], T]) -> T:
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
