"""The process runtime with real tasks: confinement, daemon restarts, networks and images.

The tests run as root or in a user namespace (`unshare -Urnm`), where root-only ones are skipped.
"""

import asyncio
import itertools
import os
import resource
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from random import Random

import pytest

from cluster.runtime.base import Exit, RunSpec, TaskFile, TaskRuntimeError
from cluster.runtime.capabilities import DEFAULT, mask_of
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.launcher import Launcher
from cluster.runtime.shim.config import ShimConfig, encode
from cluster.runtime.supervised import SupervisedRuntime
from cluster.volumes.plan import DeviceGrant
from dataplane.dns.server import DnsServer, open_listening_sockets
from dataplane.kernel.names import RESOLVER_LISTENER
from dataplane.kernel.netns import create_namespace, delete_namespace, run_in_namespace
from dataplane.kernel.rules import vip_rules
from dataplane.kernel.rules.nftables import LibraryNft
from dataplane.plan import Interface, Name, Network, NodePlan, Sandbox
from tests.support.deadlines import DEADLINE_S
from tests.support.images import DirectoryImages, copy_programs
from tests.support.logs import each_line
from tests.support.prerequisites import CGROUPS, NAMESPACES, OTHER_USERS, require, requires
from tests.unit.dataplane.dns.names import names_of

pytestmark = pytest.mark.promise("task-isolation")
_numbers = itertools.count(1)
ROOT = Path(__file__).parents[2]
DAEMON = """\
import asyncio, sys
from pathlib import Path
from cluster.runtime.base import RunSpec
from cluster.runtime.launcher import Launcher
from cluster.runtime.supervised import SupervisedRuntime
from tests.support.images import DirectoryImages
async def main():
    runtime = SupervisedRuntime(Path(sys.argv[1]), images=DirectoryImages())
    run_spec = RunSpec("adopted", "web.1", "host", tuple(sys.argv[2:]))
    await runtime.prepare(run_spec)
    print(await runtime.start(run_spec, None), flush=True)
    await asyncio.sleep(1000)
asyncio.run(main())
"""
COUNT = "i=0; while :; do echo $i; i=$((i+1)); sleep 0.02; done"
BIND_PORT_53 = """
import socket
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.bind(("", 53))
tcp = socket.create_server(("", 53))
asking = socket.create_connection(("127.0.0.11", 53), 5)
assert asking.getpeername() == ("127.0.0.11", 53)
"""
ESCAPE_SYSCALLS = """
import ctypes, errno, os
libc = ctypes.CDLL(None, use_errno=True)
NEW_USER = 0x10000000
numbers = {
    "x86_64": dict(unshare=272, clone=56, mount=165, setns=308, add_key=248, keyctl=250, bpf=321,
                   perf_event_open=298, userfaultfd=323),
    "aarch64": dict(unshare=97, clone=220, mount=40, setns=268, add_key=217, keyctl=219, bpf=280,
                    perf_event_open=241, userfaultfd=282),
}[os.uname().machine]
for name, number in {**numbers, "io_uring_setup": 425}.items():
    first = NEW_USER | 17 if name == "clone" else NEW_USER
    if libc.syscall(number, first, 0, 0, 0, 0) == 0 and name == "clone":
        os._exit(0)
    if ctypes.get_errno() != errno.EPERM:
        print(name, os.strerror(ctypes.get_errno()))
"""
JOIN_KEYRING = """
import ctypes, os
from cluster.linux import syscalls
keyctl = {"x86_64": 250, "aarch64": 219}[os.uname().machine]
session = lambda: syscalls._libc.syscall(keyctl, 0, -3, 0)
before = session()
syscalls.join_new_session_keyring()
assert session() not in (-1, before)
"""
UP = ["ip", "link", "set", "lo", "up"]
CAP_NET_ADMIN = 12


@pytest.fixture(autouse=True)
def _namespaces() -> None:
    require(NAMESPACES)


@pytest.fixture
async def runtime(tmp_path: Path) -> AsyncIterator[SupervisedRuntime]:
    shared = [Path(sys.prefix), Path(sys.base_prefix), shared_directory(tmp_path)]
    hidden = [tmp_path / "shared" / name for name in ("keys", "api.sock")]
    runtime = SupervisedRuntime(
        tmp_path / "tasks", images=DirectoryImages(), hidden=hidden, shared=shared
    )
    yield runtime
    for task_id in await runtime.adopt():
        await runtime.remove(task_id)
    await runtime.close()


def shared_directory(tmp_path: Path) -> Path:
    """Create a directory that tasks may read, containing node files that must be hidden."""
    directory = tmp_path / "shared"
    (directory / "keys").mkdir(parents=True)
    (directory / "keys/node.key").write_text("secret")
    (directory / "page").write_text("hello\n")
    with socket.socket(socket.AF_UNIX) as api:
        api.bind(str(directory / "api.sock"))
    return directory


@pytest.fixture
def namespace(tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "network"
    create_namespace(path)
    yield path
    delete_namespace(path)


@pytest.fixture(scope="session")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a root file system with a shell, a few programs and their libraries."""
    root = tmp_path_factory.mktemp("image")
    copy_programs(root, "sh", "cat", "ls", "id", "hostname", "touch", "mv")
    (root / "etc").mkdir()
    (root / "etc/resolv.conf").symlink_to("../run/nowhere/resolv.conf")
    (root / "tmp").mkdir()
    return root


def run_spec(*command: str, image: str = "host") -> RunSpec:
    number = next(_numbers)
    # Cgroups are shared by the whole host, so task IDs must differ between test runs.
    return RunSpec(f"task{os.getpid()}x{number}", f"web.{number}", image, tuple(command))


def script(text: str) -> RunSpec:
    return run_spec("sh", "-c", text)


async def run(
    runtime: SupervisedRuntime, task: RunSpec, sandbox: Path | None = None
) -> tuple[Exit, list[str]]:
    """Run a task to completion, and return its exit status and output lines."""
    await runtime.prepare(task)
    await runtime.start(task, sandbox)
    ended = await runtime.wait(task.task_id)
    lines = runtime.logs(task.task_id, follow=False, tail=None, since_ns=0)
    return ended, [line.data.decode().rstrip("\n") async for line in each_line(lines)]


def has_other_users() -> bool:
    return Path("/proc/self/uid_map").read_text().split()[2] != "1"


async def first_lines(runtime: SupervisedRuntime, task_id: str, count: int) -> list[str]:
    lines: list[str] = []
    async for line in each_line(runtime.logs(task_id, follow=True, tail=0, since_ns=0)):
        lines.append(line.data.decode().strip())
        if len(lines) == count:
            break
    return lines


def start_daemon(directory: Path, *command: str) -> tuple[subprocess.Popen[str], int]:
    daemon = subprocess.Popen(
        [sys.executable, "-c", DAEMON, str(directory), *command],
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    )
    assert daemon.stdout is not None
    return daemon, int(daemon.stdout.readline())


def kill(daemon: subprocess.Popen[str]) -> None:
    daemon.kill()
    daemon.wait()
    assert daemon.stdout is not None
    daemon.stdout.close()


async def test_task_outlives_its_daemon(tmp_path: Path, runtime: SupervisedRuntime) -> None:
    daemon, pid = start_daemon(tmp_path / "tasks", "sh", "-c", COUNT)
    kill(daemon)
    assert await runtime.adopt() == ["adopted"]
    lines = await first_lines(runtime, "adopted", 3)
    assert [int(line) for line in lines] == list(range(int(lines[0]), int(lines[0]) + 3))
    adopted = RunSpec("adopted", "web.1", "host", ("true",))
    assert await runtime.start(adopted, None) == pid
    await runtime.stop("adopted", signal="SIGTERM", grace_s=10)
    assert await runtime.wait("adopted") == Exit(128 + signal.SIGTERM)


async def test_exit_status_is_kept_while_daemon_is_down(
    tmp_path: Path, runtime: SupervisedRuntime
) -> None:
    daemon, _ = start_daemon(tmp_path / "tasks", "sh", "-c", "sleep 0.1; echo done; exit 7")
    kill(daemon)
    assert await runtime.wait("adopted") == Exit(7)
    lines = runtime.logs("adopted", follow=True, tail=None, since_ns=0)
    assert [line.data async for line in each_line(lines)] == [b"done\n"]


async def test_task_dies_with_its_shim(runtime: SupervisedRuntime) -> None:
    task = script("sleep 1000 & echo ready; wait")
    await runtime.prepare(task)
    pid = await runtime.start(task, None)
    async for _ in runtime.logs(task.task_id, follow=True, tail=None, since_ns=0):
        break
    os.kill(pid, signal.SIGKILL)
    ended = await runtime.wait(task.task_id)
    assert (ended.code, bool(ended.message)) == (137, True)
    assert await runtime.start(task, None) == 0


async def test_killed_zygote_is_replaced(tmp_path: Path) -> None:
    launcher = Launcher()
    runtime = SupervisedRuntime(tmp_path, images=DirectoryImages(), launcher=launcher)
    assert (await run(runtime, script("true")))[0] == Exit(0)
    first = launcher.pid
    os.kill(first, signal.SIGKILL)
    assert (await run(runtime, script("exit 2")))[0] == Exit(2)
    assert launcher.pid != first
    for task_id in await runtime.adopt():
        await runtime.remove(task_id)
    await runtime.close()


async def test_daemon_umask_does_not_hide_files_from_tasks(tmp_path: Path) -> None:
    directory = shared_directory(tmp_path)
    umask = os.umask(0o077)
    try:
        runtime = SupervisedRuntime(
            tmp_path / "tasks", images=DirectoryImages(), shared=[directory]
        )
        task = run_spec("cat", str(directory / "page"))
        assert await run(runtime, task) == (Exit(0), ["hello"])
        await runtime.remove(task.task_id)
        await runtime.close()
    finally:
        os.umask(umask)


async def test_background_processes_are_killed_when_command_exits(
    runtime: SupervisedRuntime,
) -> None:
    async with asyncio.timeout(DEADLINE_S):
        ended, lines = await run(runtime, script("(trap '' TERM; sleep 1000) & echo $$; exit 5"))
    assert (ended, lines) == (Exit(5), ["2"])


async def test_exit_with_0_records_the_stop_signal(runtime: SupervisedRuntime) -> None:
    ended, _ = await run(runtime, script("true"))
    assert ended.signal == 0
    server = script("trap 'exit 0' TERM; echo ready; sleep 1000 & wait")
    await runtime.prepare(server)
    await runtime.start(server, None)
    async for _line in runtime.logs(server.task_id, follow=True, tail=None, since_ns=0):
        break
    await runtime.stop(server.task_id, signal="SIGTERM", grace_s=60)
    assert (await runtime.wait(server.task_id)).signal == signal.SIGTERM


async def test_task_is_confined(runtime: SupervisedRuntime) -> None:
    text = (
        "cat /proc/self/status; ls /proc/self/fd; echo 1 > /proc/sys/kernel/domainname; "
        "cat /proc/self/cgroup /proc/self/limits"
    )
    _, lines = await run(runtime, script(text))
    status = dict(line.split(":\t", 1) for line in lines if ":\t" in line)
    kept = mask_of(DEFAULT)
    assert not kept & 1 << CAP_NET_ADMIN
    is_root = status["Uid"].startswith("0")
    assert is_root != has_other_users()
    assert int(status["CapBnd"], 16) == kept
    for name in ("CapEff", "CapPrm"):
        assert int(status[name], 16) == (kept if is_root else 0)
    assert (int(status["CapInh"], 16), status["NoNewPrivs"], status["Seccomp"]) == (0, "1", "2")
    assert {"0", "1", "2", "3"} >= {line for line in lines if line.isdecimal()}
    assert any(word in line for line in lines for word in ("Read-only", "Permission denied"))
    limit = min(65_536, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    assert any(line.split()[:4] == ["Max", "open", "files", str(limit)] for line in lines)
    assert all(line.endswith(":/") for line in lines if line.startswith(("0::", "1:")))


async def test_signals_are_not_ignored_by_inheritance(runtime: SupervisedRuntime) -> None:
    _, lines = await run(runtime, script("grep -E 'Sig(Ign|Blk)' /proc/self/status"))
    blocked, ignored = (int(line.split()[1], 16) for line in lines)
    assert (blocked, ignored & 0x7FFFFFFF) == (0, 0), (
        "the C library reserves the two signals above 31"
    )


@pytest.mark.promise("private-data-root")
async def test_task_sees_its_environment_hostname_and_secrets(
    tmp_path: Path, runtime: SupervisedRuntime
) -> None:
    task = replace(
        script("env | sort; hostname; cat /etc/hosts /etc/resolv.conf /run/secrets/key"),
        environment=(("A", "b c"),),
        hostname="box",
        init_hosts=(("10.0.0.5", "box"),),
        dns_search=("example.com",),
        files=(TaskFile("/run/secrets/key", b"hush\0\n"),),
    )
    ended, lines = await run(runtime, task)
    assert ended == Exit(0)
    assert {"A=b c", "HOSTNAME=box", "box", "10.0.0.5\tbox", "hush\0"} <= set(lines)
    assert {"nameserver 127.0.0.11", "search example.com", "options ndots:0"} <= set(lines)
    own = tmp_path / "tasks" / task.task_id
    kept = b"".join(path.read_bytes() for path in own.iterdir() if path.is_file())
    assert b"hush" in kept, "the log must contain the task's output"
    assert not any(path.name == "key" for path in own.rglob("*"))
    assert own.parent.stat().st_mode & 0o777 == 0o700


async def test_secrets_and_configs_are_files_at_any_path(
    runtime: SupervisedRuntime, image: Path
) -> None:
    files = (
        TaskFile("/run/secrets/key", b"hush\n", mode=0o400),
        TaskFile("/run/secrets/deep/key", b"deep\n"),
        TaskFile("/etc/hw-app/app.conf", b"listen 80\n", mode=0o640),
        TaskFile("/etc/passwd", b"root:x:0:0::/:/bin/sh\n"),
    )
    text = (
        "cat /run/secrets/key /run/secrets/deep/key /etc/hw-app/app.conf /etc/passwd; "
        "ls -ln /run/secrets/key /etc/hw-app/app.conf | while read mode _ uid gid _; do "
        "echo $mode $uid $gid; done; ls /run/secrets; "
        "for f in /run/secrets/key /run/secrets/new /etc/hw-app/app.conf; do "
        "(echo x > $f) 2>/dev/null && echo changed $f; done; true"
    )
    expected = ["hush", "deep", "listen 80", "root:x:0:0::/:/bin/sh"]
    expected += ["-rw-r----- 0 0", "-r-------- 0 0", "deep", "key"]
    for root in ("host", str(image)):
        task = replace(run_spec("sh", "-c", text, image=root), files=files, user="0")
        assert await run(runtime, task) == (Exit(0), expected), root
    made = [etc / "hw-app" for etc in (Path("/etc"), image / "etc")]
    assert not any(path.exists() for path in made), "a mount point was left behind"
    with pytest.raises(TaskRuntimeError, match="a file at /etc: the target is a directory"):
        await run(runtime, replace(script("true"), files=(TaskFile("/etc", b"x"),)))


async def test_task_runs_in_its_sandbox(runtime: SupervisedRuntime, namespace: Path) -> None:
    text = "ls /sys/class/net; ip link set lo up"
    ended, lines = await run(runtime, script(text), namespace)
    assert lines[0] == "lo"
    assert "Operation not permitted" in lines[-1]
    assert ended.code != 0


async def test_task_can_ping_but_cannot_open_raw_sockets(
    runtime: SupervisedRuntime, namespace: Path
) -> None:
    program = (
        "import socket as s\n"
        "s.socket(s.AF_INET, s.SOCK_DGRAM, s.IPPROTO_ICMP)\n"
        "for family in (s.AF_PACKET, s.AF_INET):\n"
        " try: s.socket(family, s.SOCK_RAW, s.IPPROTO_ICMP)\n"
        " except PermissionError: print('refused')\n"
    )
    ended, lines = await run(runtime, run_spec(sys.executable, "-c", program), namespace)
    assert (ended.code, lines) == (0, ["refused", "refused"])


async def test_failed_start_leaves_no_state(tmp_path: Path, runtime: SupervisedRuntime) -> None:
    task = script("sleep 1000")
    await runtime.prepare(task)
    with pytest.raises(TaskRuntimeError, match="no such file"):
        await runtime.start(task, tmp_path / "nowhere")
    with pytest.raises(TaskRuntimeError, match="has never been started"):
        await runtime.wait(task.task_id)
    assert await runtime.start(task, None) > 0


async def test_names_are_resolved_in_the_sandbox(
    runtime: SupervisedRuntime, namespace: Path
) -> None:
    network = Network(
        "n",
        "net",
        4097,
        IPv4Network("10.0.0.0/24"),
        IPv4Address("10.0.0.1"),
        names=(Name("web", (IPv4Address("10.0.0.2"),)),),
    )
    sandbox = Sandbox("box", (Interface("n", IPv4Address("10.0.0.3"), ""),))
    run_in_namespace(namespace, lambda: subprocess.run(UP, check=True))
    rules = vip_rules.full(vip_rules.render(()), 0)
    run_in_namespace(namespace, lambda: LibraryNft().run(rules))
    server = DnsServer(tuple, Random(1))
    server.set_names(names_of(NodePlan(networks=(network,), sandboxes=(sandbox,))))
    sockets = run_in_namespace(namespace, lambda: open_listening_sockets(RESOLVER_LISTENER))
    await server.serve("box", *sockets)
    _, lines = await run(runtime, script("getent hosts web nope"), namespace)
    ended, _ = await run(runtime, run_spec(sys.executable, "-c", BIND_PORT_53), namespace)
    server.close()
    assert [line.split() for line in lines] == [["10.0.0.2", "web"]]
    assert ended == Exit(0), "tasks must be able to bind port 53"


async def test_task_sees_only_its_image_with_private_changes(
    runtime: SupervisedRuntime, image: Path
) -> None:
    (image / "lower/empty").mkdir(parents=True, exist_ok=True)
    text = (
        "ls /; cat /etc/hostname /etc/resolv.conf; echo mine > /file; ls /dev; id -u; "
        "mv /lower /upper && ls /upper"
    )
    task = replace(run_spec("sh", "-c", text, image=str(image)), hostname="box")
    ended, lines = await run(runtime, task)
    assert ended == Exit(0)
    assert {"box", "nameserver 127.0.0.11", "urandom", "0", "empty"} <= set(lines)
    assert "work" not in lines
    assert not (image / "file").exists(), "a task must not modify its image"
    again = run_spec("ls", "/file", image=str(image))
    assert (await run(runtime, again))[0].code != 0


async def test_program_starts_when_task_lacks_its_file_capability(
    runtime: SupervisedRuntime, image: Path
) -> None:
    """Debian's ping is such a program. Only root can set the file capability in this test."""
    program = image / "ping"
    shutil.copy(shutil.which("id") or "", program)
    if os.geteuid() == 0:
        os.setxattr(
            program, "security.capability", struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)
        )
    assert (await run(runtime, run_spec("/ping", image=str(image))))[0] == Exit(0)


async def test_prepare_fails_when_image_lacks_command(
    runtime: SupervisedRuntime, image: Path
) -> None:
    with pytest.raises(TaskRuntimeError, match="executable file not found"):
        await runtime.prepare(run_spec("python3", image=str(image)))


async def test_image_is_rejected_when_it_overlaps_private_paths(
    tmp_path: Path, runtime: SupervisedRuntime
) -> None:
    (tmp_path / "alias").symlink_to(tmp_path)
    for image in ("/", tmp_path, tmp_path / "alias", tmp_path / "shared/keys"):
        with pytest.raises(TaskRuntimeError, match="it overlaps the node's private path"):
            await runtime.prepare(run_spec("sh", image=str(image)))


async def test_task_reads_shared_files_but_not_hidden_ones(
    tmp_path: Path, runtime: SupervisedRuntime
) -> None:
    directory = tmp_path / "shared"
    text = (
        f"exec 2>&1; cd {directory}; cat page keys/node.key; ls keys; test -S api.sock; echo $?; "
        "echo x > page"
    )
    _, lines = await run(runtime, replace(script(text), user="0"))
    assert lines[0] == "hello"
    assert "No such file" in lines[1]
    assert lines[2] == "1", "the API socket must be hidden"
    assert "Read-only file system" in lines[3]
    assert (directory / "page").read_text() == "hello\n"


async def test_task_cannot_modify_host(runtime: SupervisedRuntime) -> None:
    name = f"hw-{os.getpid()}"
    places = [f"{place}/{name}" for place in ("", "/etc", "/usr/bin", "/run", "/root")]
    text = f"cat /etc/shadow; ls -A /home /root /run; touch {' '.join(places)}; ls -d {places[3]}"
    _, lines = await run(runtime, replace(script(text), user="0"))
    assert places[3] in lines, "a task must have a private /run"
    assert {"docker.sock", "hivewire"}.isdisjoint(lines)
    assert not any(line.startswith("root:") for line in lines)
    assert not any(map(os.path.exists, places))


async def test_error_suggests_share_when_program_is_not_visible(
    tmp_path: Path, runtime: SupervisedRuntime
) -> None:
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    with pytest.raises(TaskRuntimeError, match=r"no such file .* share a directory with"):
        await run(runtime, run_spec(str(program)))


@requires(OTHER_USERS)
async def test_error_suggests_user_when_program_is_not_accessible(
    tmp_path: Path, runtime: SupervisedRuntime
) -> None:
    program = tmp_path / "shared/private/program"
    program.parent.mkdir(mode=0o700)
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    with pytest.raises(TaskRuntimeError, match=r"the path exists, .* user with `--user`"):
        await run(runtime, run_spec(str(program)))
    assert (await run(runtime, replace(run_spec(str(program)), user="0")))[0] == Exit(0)


async def test_task_modifies_host_when_host_is_writable(tmp_path: Path) -> None:
    (tmp_path / "keys").mkdir()
    (tmp_path / "keys/node.key").touch()
    runtime = SupervisedRuntime(
        tmp_path / "tasks",
        images=DirectoryImages(),
        hidden=[tmp_path / "keys"],
        is_host_writable=True,
    )
    task = replace(script(f"echo new > {tmp_path}/file; ls {tmp_path}/keys"), user="0")
    ended, lines = await run(runtime, task)
    assert (ended, lines) == (Exit(0), [])
    assert (tmp_path / "file").read_text() == "new\n"
    await runtime.remove(task.task_id)
    await runtime.close()


async def test_seccomp_blocks_escape_syscalls(runtime: SupervisedRuntime) -> None:
    ended, lines = await run(runtime, run_spec(sys.executable, "-I", "-S", "-c", ESCAPE_SYSCALLS))
    assert (ended, lines) == (Exit(0), [])


def test_session_keyring_is_replaced() -> None:
    done = subprocess.run([sys.executable, "-c", JOIN_KEYRING], cwd=ROOT, check=False)
    assert done.returncode == 0


async def test_unprivileged_task_can_bind_port_80(
    runtime: SupervisedRuntime, namespace: Path
) -> None:
    program = "import socket; socket.create_server(('', 80))"
    task = run_spec(sys.executable, "-I", "-S", "-c", program)
    assert await run(runtime, task, namespace) == (Exit(0), [])


@pytest.mark.promise("node-shares")
async def test_pids_limit_stops_fork_bomb(runtime: SupervisedRuntime) -> None:
    require(CGROUPS)
    text = "for i in $(seq 40); do sleep 9 & done; wait"
    ended, lines = await run(runtime, replace(script(text), pids_max=20))
    assert ended.code != 0
    assert "fork" in lines[-1]


async def test_task_runs_as_requested_user_if_mapped(runtime: SupervisedRuntime) -> None:
    if not has_other_users():
        with pytest.raises(TaskRuntimeError, match="failed to switch to user 1234"):
            await run(runtime, replace(script("true"), user="1234"))
        return
    task = replace(script("id -u; id -g; echo $HOME; touch /etc/hw"), user="nobody")
    _, lines = await run(runtime, task)
    assert lines[:2] == ["65534", "65534"]
    assert "Permission denied" in lines[-1]


@pytest.mark.promise("node-shares")
async def test_oom_kill_is_reported(runtime: SupervisedRuntime) -> None:
    require(CGROUPS)
    text = "head -c 200000000 /dev/zero | tail > /dev/null; exit 9"
    task = replace(script(text), memory_bytes_max=30_000_000, nano_cpus_max=1_000_000_000)
    ended, _ = await run(runtime, task)
    assert ended.message.partition(":")[0] == "out of memory"
    assert ended.is_out_of_memory
    assert ended.code in {9, 128 + signal.SIGKILL}  # the kernel may kill the shell as well


async def test_thirty_tasks_start_together(runtime: SupervisedRuntime) -> None:
    tasks = [run_spec("sleep", "1000") for _ in range(30)]
    async with asyncio.timeout(DEADLINE_S), asyncio.TaskGroup() as group:
        for task in tasks:
            await runtime.prepare(task)
            group.create_task(runtime.start(task, None))
    async with asyncio.timeout(DEADLINE_S), asyncio.TaskGroup() as group:
        for task in tasks:
            group.create_task(runtime.stop(task.task_id, signal="SIGTERM", grace_s=5))
    assert {(await runtime.wait(task.task_id)).code for task in tasks} == {143}


def test_abandoned_start_does_not_run_later(tmp_path: Path) -> None:
    launch = ShimConfig(directory=str(tmp_path), arguments=("touch", str(tmp_path / "ran")))
    ours, theirs = socket.socketpair()
    ours.sendall(encode(launch))
    ours.shutdown(socket.SHUT_WR)  # this is how the zygote sees a disconnected daemon
    program = (
        "import socket; from cluster.runtime.shim.zygote import serve; "
        "serve(socket.socket(fileno=0))"
    )
    control, zygotes = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with zygotes:
        zygote = subprocess.Popen([sys.executable, "-c", program], stdin=zygotes.fileno(), cwd=ROOT)
    with control, theirs:
        socket.send_fds(control, [b"\0"], [theirs.fileno()])
    with ours:
        ours.settimeout(DEADLINE_S)
        assert ours.recv(100) == b""  # no process holds the other end
    assert zygote.wait(DEADLINE_S) == 0
    assert list(tmp_path.iterdir()) == []


@dataclass(frozen=True, slots=True)
class _SlowCgroups(Cgroups):
    """Simulates a slow kernel: cgroup operations block until the event is set."""

    unblocked: threading.Event = field(default_factory=threading.Event)

    def create(
        self,
        name: str,
        *,
        memory_bytes_max: int,
        nano_cpus_max: int,
        pids_max: int,
        granted: Sequence[DeviceGrant] = (),
    ) -> None:
        assert self.unblocked.wait(10), "a cgroup operation blocked the event loop"
        Cgroups.create(
            self,
            name,
            memory_bytes_max=memory_bytes_max,
            nano_cpus_max=nano_cpus_max,
            pids_max=pids_max,
            granted=granted,
        )

    def remove(self, name: str) -> None:
        assert self.unblocked.wait(10), "a cgroup operation blocked the event loop"
        Cgroups.remove(self, name)


async def test_slow_cgroup_operations_do_not_block_event_loop(tmp_path: Path) -> None:
    cgroups = _SlowCgroups(0)
    runtime = SupervisedRuntime(tmp_path / "tasks", images=DirectoryImages(), cgroups=cgroups)
    task = run_spec("true")
    await runtime.prepare(task)
    for step in (runtime.start(task, None), runtime.remove(task.task_id)):
        cgroups.unblocked.clear()
        asyncio.get_running_loop().call_soon(cgroups.unblocked.set)
        await step
    await runtime.close()
