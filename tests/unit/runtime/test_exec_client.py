"""Exec processes in running host, directory and container tasks."""

import asyncio
import fcntl
import os
import select
import signal
import uuid
from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from cluster.formats.images.image import ImageConfig
from cluster.linux import syscalls
from cluster.model.container import ContainerOptions, Ulimit
from cluster.model.task import LogStream
from cluster.runtime import launcher
from cluster.runtime.base import ExecSpec, RunSpec, TaskRuntimeError
from cluster.runtime.launcher import wait_for_exit
from cluster.runtime.shim.config import ShimConfig, encode_exec
from cluster.runtime.supervised import SupervisedRuntime
from tests.support.deadlines import DEADLINE_S
from tests.support.images import DirectoryImages, copy_programs, directory_image
from tests.support.prerequisites import OTHER_USERS, requires
from tests.unit.polling import wait_until

SHELL = ("sh", "-c")
OWN_NAMESPACES = {
    str(Path(f"/proc/self/ns/{name}").readlink()) for name in ("mnt", "pid", "uts", "ipc")
}
needs_users = requires(OTHER_USERS)


@pytest.fixture(scope="session")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("root")
    copy_programs(root, "sh", "sleep", "cat", "id", "stty", "tty", "readlink", "grep")
    root.chmod(0o755)
    (root / "etc").mkdir()
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/srv:/bin/sh\n")
    (root / "srv").mkdir()
    return root


class Task:
    """A running task; `run` executes a shell in it."""

    def __init__(self, runtime: SupervisedRuntime, run_spec: RunSpec) -> None:
        self.runtime = runtime
        self.run_spec = run_spec

    async def run(self, script: str, sent: bytes = b"", user: str = "") -> tuple[int, str]:
        """Return the exit code, and standard output followed by standard error in brackets."""
        spec = ExecSpec((*SHELL, script), has_input=bool(sent), user=user)
        command = await self.runtime.execute(self.run_spec, spec)
        try:
            if sent:
                await command.write(sent)
                await command.close_input()
            written = {LogStream.STDOUT: b"", LogStream.STDERR: b""}
            async for stream, data in command.output():
                written[stream] += data
            out, errors = (text.decode() for text in written.values())
            return await command.wait(), out + (f"[{errors}]" if errors else "")
        finally:
            await command.close()


@pytest.fixture(params=["host", "directory", "container"])
async def task(
    request: pytest.FixtureRequest, tmp_path: Path, root: Path, _namespaces: None
) -> AsyncIterator[Task]:
    config = ImageConfig(environment=(("COLOR", "blue"),), working_directory="/srv")
    images = DirectoryImages(tools=directory_image([root], config))
    runtime = SupervisedRuntime(tmp_path / "tasks", images=images)
    run_spec = RunSpec(
        f"x{os.getpid()}{request.param}",
        "web.1",
        {"host": "host", "directory": str(root), "container": "tools"}[request.param],
        ("sleep", "1000"),
        environment=(("SHAPE", "round"),),
        options=ContainerOptions(has_no_new_privileges=True, ulimits=(Ulimit("nofile", 500, 600),)),
    )
    await runtime.prepare(run_spec)
    await runtime.start(run_spec, None)
    yield Task(runtime, run_spec)
    await runtime.remove(run_spec.task_id)
    await runtime.close()


async def test_exec_has_task_environment_and_namespaces(task: Task) -> None:
    assert await task.run("echo $SHAPE; echo no >&2; exit 3") == (3, "round\n[no\n]")
    assert await task.run("cat", b"typed") == (0, "typed")
    code, namespaces = await task.run(
        "for n in mnt pid uts ipc net; do readlink /proc/$$/ns/$n; done"
    )
    assert code == 0
    assert not OWN_NAMESPACES & set(namespaces.split())


def server_pid(command: int) -> int:
    reaper = psutil.Process(command).ppid()
    return psutil.Process(reaper).ppid()


async def test_input_has_no_eof_between_a_disconnect_and_the_kill(task: Task) -> None:
    command = await task.runtime.execute(task.run_spec, ExecSpec(("sleep", "99"), has_input=True))
    server = psutil.Process(server_pid(command.pid))
    stdin = os.open(f"/proc/{command.pid}/fd/0", os.O_RDONLY | os.O_NONBLOCK)
    server.suspend()
    try:
        await command.close()
        await asyncio.sleep(0)  # the transport closes its pipe
        with pytest.raises(BlockingIOError):
            os.read(stdin, 1)
    finally:
        server.resume()
        os.close(stdin)


async def server_of(task: Task, spec: ExecSpec) -> int:
    """Run a command that waits for its input to end, and return the PID of its exec server."""
    command = await task.runtime.execute(task.run_spec, replace(spec, has_input=True))
    try:
        server = server_pid(command.pid)
        await command.close_input()
        assert await command.wait() == 0
        return server
    finally:
        await command.close()


@pytest.mark.promise("exec-cleanup")
async def test_exec_server_is_reused_and_keeps_nothing_of_the_task(task: Task) -> None:
    secret = uuid.uuid4().hex
    spec = ExecSpec((*SHELL, f"cat # {secret}"), environment=(("PASSWORD", secret),))
    server = await server_of(task, spec)
    assert await server_of(task, spec) == server
    proc = Path(f"/proc/{server}")
    await wait_until(lambda: len(list((proc / "fd").iterdir())) == 4)  # and the daemon's channel
    for name in ("mnt", "net", "ipc", "uts", "cgroup"):
        assert (proc / "ns" / name).readlink() == (proc.parent / "self/ns" / name).readlink()
    with (proc / "mem").open("rb", buffering=0) as memory:
        for span, mode, *_ in map(str.split, (proc / "maps").read_text().splitlines()):
            start, end = (int(it, 16) for it in span.split("-"))
            if mode.startswith("rw"):
                assert secret.encode() not in os.pread(memory.fileno(), end - start, start)
    _, inherited = await task.run("grep SigIgn /proc/self/status; [ ! -e /proc/self/fd/3 ] || id")
    _, ignored = inherited.split()
    assert int(ignored, 16) % 2**31 == 0  # the C library reserves signals 32 and 33
    pidfd = syscalls.pidfd_open(server)
    syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
    await wait_for_exit(pidfd)
    assert await server_of(task, spec) != server


async def test_exec_has_task_privileges_and_limits(task: Task) -> None:
    show = "grep -E '^(Cap(Prm|Eff|Bnd)|NoNewPrivs|Seccomp):' /proc/{}/status"
    first = "1" if task.run_spec.image == "tools" else "2"
    assert await task.run(show.format("$$")) == await task.run(show.format(first))
    limits = "cat /proc/{}/limits"
    assert await task.run(limits.format("$$")) == await task.run(limits.format(first))


async def test_exec_terminal_supports_resize_and_signals(task: Task) -> None:
    spec = ExecSpec((*SHELL, "read _; stty size; tty; kill -INT 0"), has_tty=True)
    command = await task.runtime.execute(task.run_spec, spec)
    command.resize(40, 120)
    await command.write(b"\n")
    text = b"".join([data async for _, data in command.output()])
    assert text.split() == [b"40", b"120", b"/dev/pts/0"]
    assert await command.wait() == 130
    await command.close()


@pytest.mark.promise("exec-cleanup")
async def test_exec_is_killed_when_client_disconnects(task: Task) -> None:
    command = await task.runtime.execute(task.run_spec, ExecSpec(("sleep", "1000")))
    pidfd = syscalls.pidfd_open(command.pid)
    await command.close()
    ended = asyncio.Event()
    asyncio.get_running_loop().add_reader(pidfd, ended.set)
    await asyncio.wait_for(ended.wait(), DEADLINE_S)
    asyncio.get_running_loop().remove_reader(pidfd)
    os.close(pidfd)


only_host = pytest.mark.parametrize("task", ["host"], indirect=True)


@pytest.mark.promise("cut-input")
@only_host
async def test_no_child_takes_cut_input_for_its_end(task: Task) -> None:
    """The pipeline is killed. A child in another session outlives it, and reads no EOF."""
    script = "exec 3<&0; cat | sleep 1000 | setsid sh -c 'echo; read line' <&3"
    command = await task.runtime.execute(task.run_spec, ExecSpec((*SHELL, script), has_input=True))
    async with aclosing(command.output()) as output:
        await anext(output)
    shell = psutil.Process(command.pid)
    server = syscalls.pidfd_open(server_pid(command.pid))
    children = [it.pid for it in shell.children()]
    (escaped,) = (it for it in children if os.getsid(it) == it)
    killed = [syscalls.pidfd_open(it) for it in children if it != escaped]

    await command.close()

    async with asyncio.timeout(30):
        for pidfd in killed:
            await wait_for_exit(pidfd)
        assert not (await asyncio.to_thread(select.select, [server], [], [], 0.2))[0]
        assert psutil.pid_exists(escaped)  # it would exit at an EOF
        os.kill(escaped, signal.SIGKILL)
        await wait_for_exit(server)


@only_host
async def test_written_input_is_not_left_in_the_daemon(task: Task) -> None:
    """Otherwise, a crash after `close_input` would shorten it."""
    command = await task.runtime.execute(task.run_spec, ExecSpec(("sleep", "99"), has_input=True))
    stdin = os.open(f"/proc/{command.pid}/fd/0", os.O_RDONLY | os.O_NONBLOCK)
    capacity_bytes = fcntl.fcntl(stdin, fcntl.F_GETPIPE_SZ)
    async with asyncio.TaskGroup() as group:
        writing = group.create_task(command.write(bytes(capacity_bytes + 1)))
        await asyncio.sleep(0)
        assert not writing.done()
        os.read(stdin, capacity_bytes)
    await command.close()
    os.close(stdin)


@pytest.mark.promise("exec-cleanup")
@only_host
async def test_exec_that_the_task_stops_before_execve_is_killed(
    task: Task, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = psutil.Process(await server_of(task, ExecSpec(("cat",))))

    await wait_until(lambda: not server.children())

    def incomplete(config: ShimConfig) -> bytes:
        return encode_exec(config)[:-1]  # the child waits for the rest

    monkeypatch.setattr(launcher, "encode_exec", incomplete)
    async with asyncio.TaskGroup() as group:
        starting = group.create_task(task.run("true"))
        await wait_until(lambda: bool(server.children()))
        (child,) = server.children()
        child.suspend()
        starting.cancel()
    await wait_until(lambda: not child.is_running() and not server.is_running(), timeout_s=10)


@only_host
async def test_exit_code_arrives_although_the_request_was_not_read_completely(
    task: Task, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task can kill the child before that has read its command, which resets the connection."""
    server = psutil.Process(await server_of(task, ExecSpec(("cat",))))

    def extended(config: ShimConfig) -> bytes:
        return encode_exec(config) + b"unread"

    monkeypatch.setattr(launcher, "encode_exec", extended)
    command = await task.runtime.execute(task.run_spec, ExecSpec((*SHELL, "kill -9 $$")))
    await wait_until(lambda: server.num_fds() == 4)
    await asyncio.sleep(0.01)
    assert await command.wait() == 137
    await command.close()


@pytest.mark.promise("exec-cleanup")
@only_host
async def test_canceled_exec_leaks_no_descriptor(task: Task) -> None:
    """An image can give its health check a timeout of one millisecond."""
    await task.run("true")
    before = psutil.Process().num_fds()
    for turns in range(1, 4):
        async with asyncio.TaskGroup() as group:
            starting = group.create_task(task.run("cat", b"input"))
            for _ in range(turns):
                await asyncio.sleep(0)
            starting.cancel()
    await wait_until(lambda: psutil.Process().num_fds() <= before, timeout_s=10)


async def test_exec_fails_when_command_is_missing_or_task_is_stopped(task: Task) -> None:
    with pytest.raises(TaskRuntimeError, match='exec: "nope": executable file not found'):
        await task.runtime.execute(task.run_spec, ExecSpec(("nope",)))
    await task.runtime.stop(task.run_spec.task_id, signal="SIGKILL", grace_s=1)
    with pytest.raises(TaskRuntimeError, match="is not running"):
        await task.runtime.execute(task.run_spec, ExecSpec(("true",)))


@needs_users
async def test_exec_runs_as_requested_user(task: Task) -> None:
    _, text = await task.run("id -u; echo $HOME", user="1000")
    assert text.split()[0] == "1000"


async def test_exec_uses_image_working_directory_and_environment(task: Task) -> None:
    if task.run_spec.image == "tools":
        assert await task.run("pwd; echo $COLOR") == (0, "/srv\nblue\n")


@pytest.mark.promise("task-isolation")
async def test_shim_interpreter_is_on_read_only_mount(task: Task) -> None:
    flags = os.statvfs(f"/proc/{task.runtime.pid(task.run_spec.task_id)}/exe").f_flag
    assert flags & os.ST_RDONLY


@pytest.mark.usefixtures("_namespaces")
async def test_container_options_take_effect(tmp_path: Path, root: Path) -> None:
    images = DirectoryImages(tools=directory_image([root]))
    runtime = SupervisedRuntime(tmp_path / "tasks", images=images)
    options = ContainerOptions(
        groups=("1234",),
        ulimits=(Ulimit("nofile", 50, 60),),
        capabilities_dropped=("ALL",),
        capabilities_added=("CAP_KILL",),
        sysctls=(("kernel.msgmax", "5000"),),
        is_read_only=True,
        oom_score_adjustment=7,
    )
    run_spec = RunSpec(
        f"x{os.getpid()}options", "web.1", "tools", ("sleep", "1000"), options=options
    )
    await runtime.prepare(run_spec)
    await runtime.start(run_spec, None)
    task = Task(runtime, run_spec)
    status = await task.run("grep -E '^(CapEff|Groups)' /proc/1/status; cat /proc/1/oom_score_adj")
    assert status == (0, "Groups:\t0 1234 \nCapEff:\t0000000000000020\n7\n")
    assert await task.run("cat /proc/sys/kernel/msgmax") == (0, "5000\n")
    assert "50                   60" in (await task.run("grep 'open files' /proc/1/limits"))[1]
    assert "Read-only" in (await task.run("echo > /file"))[1]
    await runtime.remove(run_spec.task_id)
    await runtime.close()
