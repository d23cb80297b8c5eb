"""Helpers that start, query and disrupt a local cluster of real daemons."""

import json
import os
import shutil
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from cluster.formats.local_cluster import Layout, LocalNode
from cluster.local import whoami
from cluster.local.bootstrap import CLUSTER_SPEC
from cluster.local.control import ControlRequest, send_request
from cluster.local.lifecycle import start, stop
from cluster.model.errors import ClusterError
from deploy.demo.api import Api
from deploy.demo.traffic import fetch_whoami
from tests.support import live_files
from tests.support.daemon_logs import kept_on_failure
from tests.support.deadlines import DEADLINE_S

_PAUSE_S_MIN, _PAUSE_S_MAX = 0.05, 0.3
DNS_QUERY_SCRIPT = """
import sys, dns.message, dns.query
response = dns.query.udp(dns.message.make_query(sys.argv[1], "A"), "127.0.0.11", timeout=5)
print(*(record for answer in response.answer for record in answer))
"""


@contextmanager
def local_cluster(
    directory: Path, managers: int, workers: int, *, is_host_writable: bool = False
) -> Generator[Layout]:
    """Run a local cluster during the block."""
    layout = start(
        directory,
        managers,
        workers,
        progress=lambda _: None,
        is_host_writable=is_host_writable,
    )
    try:
        with kept_on_failure(directory):
            yield layout
    finally:
        stop(layout)


def start_rootless(command: list[str], home: Path) -> subprocess.Popen[bytes]:
    """Start a daemon with its default directories in `home`, and its log for `kept_on_failure`."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith("XDG_")}
    home.mkdir(exist_ok=True)
    with (home / "daemon.log").open("ab") as log:
        return subprocess.Popen(command, env={**environment, "HOME": str(home)}, stderr=log)


@contextmanager
def delayed_replacement(layout: Layout, delay_s: float = 600) -> Generator[None]:
    """Keep the tasks of an absent node for `delay_s` during the block.

    On a busy host, a daemon's restart can take longer than even a real cluster's delay.
    """

    def update(spec: Mapping[str, object]) -> None:
        version = json.loads(api.call("GET", "/swarm"))["Version"]["Index"]
        api.call("POST", f"/swarm/update?version={version}", spec)

    api = api_of(layout, "m1")
    update({"Orchestration": {"ReplacementDelay": int(delay_s * 1e9)}})
    try:
        yield
    finally:
        update(CLUSTER_SPEC)


def short_directory() -> Path:
    """Return an unused directory path that is short enough to contain Unix sockets."""
    return Path("/tmp") / f"hw-{uuid.uuid4().hex[:8]}"  # noqa: S108


@contextmanager
def mounted(mount_point: Path, mount_arguments: Sequence[str]) -> Generator[None]:
    """Mount a file system at a node's data root during the block.

    Args:
        mount_point: The data root. Its parent directory is deleted afterwards.
        mount_arguments: Arguments of mount(8), without the mount point.
    """
    mount_point.mkdir(parents=True, mode=0o700)
    # Mark the directory as a previous cluster's, so that a new cluster may use it.
    (mount_point.parent / "supervisor.log").touch()
    subprocess.run(["mount", *mount_arguments, mount_point], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", mount_point], check=True)
        shutil.rmtree(mount_point.parent, ignore_errors=True)


def fill(mount_point: Path) -> Path:
    """Use up the free space of a `mounted` file system, and return the file that occupies it."""
    assert mount_point.is_mount()
    ballast = mount_point / "ballast"
    with ballast.open("wb") as file:
        for size in (1 << 20, 1 << 12):
            with suppress(OSError):
                while True:
                    os.posix_fallocate(file.fileno(), ballast.stat().st_size, size)
    return ballast


def api_of(layout: Layout, name: str) -> Api:
    return Api(layout.socket(layout.node(name)))


def managers(api: Api) -> set[str]:
    """Return the hostnames of the managers, as reported by the given manager."""
    return {name for name, node in api.nodes().items() if node.manager}


@contextmanager
def assert_no_outage(layout: Layout, name: str) -> Generator[None]:
    """Send requests to a node's published port during the block, and assert that none fails.

    The block starts after the first response, because a task is running before it listens.
    """
    node = layout.node(name)
    wait_until("the service answers", lambda: fetch_whoami(layout, node, ""))
    stop_event, outages, begun = threading.Event(), list[str](), time.monotonic()

    def send_requests() -> None:
        while not stop_event.wait(0.02):
            try:
                fetch_whoami(layout, node, "")
            except (OSError, ClusterError) as error:
                outages.append(f"after {time.monotonic() - begun:.2f} s: {error!r}")

    client = threading.Thread(target=send_requests)
    client.start()
    try:
        yield
    finally:
        stop_event.set()
        client.join()
    assert not outages, outages


def leader(api: Api) -> str:
    """Return the leader's hostname according to a manager, or an empty string if none."""
    nodes = api.nodes()
    return next((n for n, v in nodes.items() if v.manager and v.manager.leader), "")


def states(api: Api) -> dict[str, str]:
    """Return node states by hostname. If nodes share a hostname, an arbitrary one is used."""
    nodes = json.loads(api.call("GET", "/nodes"))
    return {n["Description"]["Hostname"]: n["Status"]["State"] for n in nodes}


def networks(api: Api) -> set[str]:
    """Return the names of all networks."""
    return {network["Name"] for network in json.loads(api.call("GET", "/networks"))}


def responding_task(layout: Layout, node: LocalNode) -> str:
    """Return the ID of the task that responds at a node's published port."""
    return fetch_whoami(layout, node, "").task.rpartition(".")[2]


def wait_until[T](
    description: str,
    condition: Callable[[], T],
    *,
    seconds: float = DEADLINE_S,
    interval_s: float | None = None,
) -> T:
    """Poll `condition` and return its first true result, retrying on cluster and OS errors.

    Args:
        description: The awaited state, for the failure message.
        condition: The function to poll.
        seconds: Timeout. Set it only for a promised duration, or to rule out a slower fallback.
        interval_s: Pause between attempts. By default it grows with the time waited, because
            polling takes CPU time from the cluster.

    Raises:
        AssertionError: If the timeout expires.
    """
    started = time.monotonic()
    last: Exception | None = None
    while (waited_s := time.monotonic() - started) < seconds:
        try:
            if result := condition():
                return result
            last = None
        except (ClusterError, OSError) as error:
            last = error
        time.sleep(interval_s or min(max(_PAUSE_S_MIN, waited_s / 5), _PAUSE_S_MAX))
    raise AssertionError(
        f"timed out after {seconds} s waiting until {description} (last error: {last})"
    )


def wait_until_writable(api: Api, *, seconds: float = DEADLINE_S) -> str:
    """Wait until a manager acknowledges the creation of a network, and return its name.

    Each attempt uses a new name, because a write that fails during an election may still commit.
    """

    def create() -> str:
        name = f"written-{uuid.uuid4().hex[:8]}"
        api.call("POST", "/networks/create", {"Name": name, "Driver": "overlay"})
        return name

    return wait_until(f"{api.address} accepts a write", create, seconds=seconds)


def create_web(
    api: Api,
    *,
    replicas: int,
    port: int,
    name: str = "web",
    network: str = "shop",
    user: str = "",
    listens_late: bool = False,
) -> None:
    """Create the demo's web service and wait until its replicas run.

    The network is created if it does not exist. If `port` is 0, no port is published.
    """
    networks = json.loads(api.call("GET", "/networks"))
    if not any(n["Name"] == network for n in networks):
        api.call("POST", "/networks/create", {"Name": network, "Driver": "overlay"})
    ports = [
        {"Protocol": p, "TargetPort": 80, "PublishedPort": port} for p in ("tcp", "udp") if port
    ]
    command = [sys.executable, "-I", "-S", whoami.__file__, "80"]
    if listens_late:  # simulates an overloaded host
        command = ["sh", "-c", 'sleep 1; exec "$@"', "sh", *command]
    api.call(
        "POST",
        "/services/create",
        {
            "Name": name,
            "TaskTemplate": {
                "ContainerSpec": {"Image": "host", "Command": command, "User": user},
                "Networks": [{"Target": network}],
            },
            "Mode": {"Replicated": {"Replicas": replicas}},
            "EndpointSpec": {"Ports": ports},
        },
    )
    wait_until("replicas run", lambda: len(api.running(name)) == replicas)


@contextmanager
def compromised_node(
    layout: Layout, name: str, module: str, network: str
) -> Generator[subprocess.Popen[bytes]]:
    """Replace a node's daemon with the malicious program `module` during the block.

    The node's tasks keep running, and its daemon is restarted afterwards.
    """
    node = layout.node(name)
    daemon = daemon_of(layout, node)
    kinds = ("net",) if os.geteuid() == 0 else ("user", "net")
    namespaces = {k: os.open(f"/proc/{daemon}/ns/{k}", os.O_RDONLY) for k in kinds}
    send_request(layout.control_socket, ControlRequest(command="kill", node=name))
    enter = [f"--{kind}=/proc/self/fd/{number}" for kind, number in namespaces.items()]
    program = [sys.executable, "-m", module, str(layout.data_root(node)), network]
    process = subprocess.Popen(
        ["nsenter", *enter, "--preserve-credentials", *program],
        pass_fds=tuple(namespaces.values()),
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        for number in namespaces.values():
            os.close(number)
        send_request(layout.control_socket, ControlRequest(command="start", node=name))


def namespaces() -> list[str]:
    """Return the nsenter options that enter the network namespace of a cluster process."""
    return ["--net", "--preserve-credentials", *([] if os.geteuid() == 0 else ["--user"])]


def resolve(layout: Layout, node: LocalNode, name: str) -> list[str]:
    """Resolve a name from inside one of the node's tasks, and return its addresses."""
    tasks = [path.name for path in layout.tasks(node).iterdir()]
    pid = process_of(lambda line: b"whoami" in line, f".{tasks[0]}\0".encode())
    query = [sys.executable, "-c", DNS_QUERY_SCRIPT, name]
    asked = subprocess.run(
        ["nsenter", f"--target={pid}", *namespaces(), *query],
        capture_output=True,
        text=True,
        check=True,
    )
    return asked.stdout.split()


def daemon_of(layout: Layout, node: LocalNode) -> int:
    """Return the PID of a node's daemon in the test's PID namespace."""
    expected = f"--data-root\0{layout.data_root(node)}\0".encode()
    return process_of(lambda command: expected in command)


def supervisor_of(layout: Layout) -> int:
    """Return the PID of the cluster's supervisor (its process 1) in the test's PID namespace."""
    expected = f"cluster.local.supervisor\0{layout.directory}\0".encode()
    return process_of(lambda line: line.endswith(expected) and not line.startswith(b"unshare"))


def process_of(matches: Callable[[bytes], bool], environment: bytes = b"") -> int:
    """Return the PID of the only process that matches.

    Args:
        matches: Predicate on the command line, in which each argument ends with a NUL byte.
        environment: Bytes that the process's environment must contain.
    """
    found = [
        int(entry.parent.name)
        for entry in live_files.matching(Path("/proc"), "[0-9]*/cmdline")
        if matches(_read(entry)) and environment in _read(entry.with_name("environ"))
    ]
    if len(found) > 1:  # a child has its parent's command line until it calls execve(2)
        found = [pid for pid in found if parent_pid(pid) not in (0, *found)]
    assert len(found) == 1, found
    return found[0]


def parent_pid(pid: int) -> int:
    """Return the parent of a process, or 0 if the process has exited."""
    fields = _read(Path(f"/proc/{pid}/stat")).rpartition(b")")[2].split()
    return int(fields[1]) if fields else 0


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""


def encrypted_ingress(api: Api) -> None:
    """Replace the ingress network with an encrypted one."""
    body = {"Name": "ingress", "Driver": "overlay", "Ingress": True, "Options": {"encrypted": ""}}
    api.call("DELETE", "/networks/ingress")
    api.call("POST", "/networks/create", body)


def doctor(layout: Layout, word: str) -> list[str]:
    """Return the findings of the first node's `doctor` that contain `word`."""
    found = json.loads(Api(layout.socket(layout.nodes[0])).call("GET", "/hivewire/doctor"))
    return [it["Text"] for it in found if word in it["Text"]]
