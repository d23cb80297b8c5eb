"""Tasks run under their own AppArmor profile, whatever profiles the host has.

These tests load and remove profiles, so they run only in the VM of `test_host_policies`.
"""

import asyncio
import shlex
import signal
import subprocess
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from cluster.aio.waiting import poll_until
from cluster.linux.apparmor import PROFILE, profile_of
from cluster.model.container import ContainerOptions, Mount, MountKind
from cluster.node.doctor.host_checks import check_apparmor
from cluster.runtime import archiver
from cluster.runtime.base import RunSpec, TaskRuntimeError
from cluster.runtime.remount import remount
from cluster.runtime.supervision import apparmor_profile
from dataplane.kernel.netns import create_namespace, delete_namespace
from tests.support.images import copy_programs
from tests.unit.runtime.harness import KINDS, Harness

HOST_PROFILES = """
abi <abi/3.0>,
profile head /{usr/,}bin/head flags=(attach_disconnected) {
  /{usr/,}{bin,lib,lib64}/** mr,
  /etc/ld.so.cache r,
  signal,
}
profile crun /usr/bin/crun flags=(attach_disconnected, complain) {
  /** pix,
}
"""
"""Like Ubuntu's for mosquitto, the first allows only the files that the host's copy needs."""
REMOVE = Path("/sys/kernel/security/apparmor/.remove")
READ = "head -c 3 /etc/hosts"
LABEL = "cat /proc/self/attr/apparmor/current"
CONFINED = f"{PROFILE} (enforce)\n"
EVERYDAY = """
set -e; cd /tmp; busybox ip link set lo up
echo one >a; busybox ln a b; busybox mv b c; busybox chown 5:5 c; flock c cat c
busybox mkfifo f; echo two >f & cat f
busybox httpd -f -p 127.0.0.1:80 -h /tmp & server=$!
get() { printf 'GET /a HTTP/1.0\\r\\n\\r\\n' | busybox nc 127.0.0.1 80 2>/dev/null; }
for _ in 1 2 3 4 5; do get | grep one && break; sleep 1; done
busybox readlink /proc/$server/exe >/dev/null; kill $server
busybox mount -t tmpfs none /mnt; busybox umount /mnt
echo three >/dev/stdout
"""
PROCESSES = """
import multiprocessing, socket
server = socket.create_server("/tmp/socket", family=socket.AF_UNIX)
client = socket.socket(socket.AF_UNIX)
client.connect("/tmp/socket")
socket.send_fds(client, [b"passed"], [1])
with multiprocessing.Pool(2) as pool:
    print(pool.map(abs, [-1, -2]), socket.recv_fds(server.accept()[0], 9, 1)[0].decode())
"""


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    assert "machine=" in Path("/proc/cmdline").read_text(), "this must run in a test VM"
    root = tmp_path_factory.mktemp("programs")
    copy_programs(root, "sh", "sleep", "cat", "grep", "head", "flock", "busybox")
    for name in ("tmp", "mnt"):
        (root / name).mkdir()
    subprocess.run(["apparmor_parser", "-rK"], input=HOST_PROFILES, text=True, check=True)
    return root


@pytest.fixture
async def harness(tmp_path: Path, programs: Path) -> AsyncIterator[Harness]:
    harness = Harness(tmp_path, programs)
    harness.sandbox = tmp_path / "network"
    create_namespace(harness.sandbox)
    yield harness
    await harness.close()
    delete_namespace(harness.sandbox)


def findings(tmp_path: Path) -> list[str]:
    return [it.cause for it in check_apparmor("vm", tmp_path / "state")]


async def label_of(harness: Harness, task: RunSpec) -> str:
    return profile_of(await harness.runtime.main_pid(task.task_id))


@pytest.mark.parametrize("kind", KINDS)
async def test_task_and_exec_escape_the_hosts_profile(harness: Harness, kind: str) -> None:
    options = ContainerOptions(has_no_new_privileges=True)
    assert await harness.run(kind, f"{LABEL}; {READ}", options=options) == f"{CONFINED}127"
    task = await harness.start(kind)
    for user in ("", "5"):  # the second command reuses the exec server
        assert await harness.execute(task, f"{LABEL}; {READ}", user=user) == f"{CONFINED}127"
    assert CONFINED.strip() in await harness.execute(task, LABEL, has_tty=True)


async def test_task_with_a_user_namespace_is_confined(harness: Harness, tmp_path: Path) -> None:
    delete_namespace(harness.sandbox)
    create_namespace(harness.sandbox, has_user_namespace=True)
    options = ContainerOptions(capabilities_added=("CAP_NET_ADMIN",))
    task = await harness.start("container", options=options)
    assert await label_of(harness, task) == PROFILE
    script = f"busybox ip link set lo up && {LABEL}"
    assert await harness.execute(task, script) == CONFINED
    assert "run under" in findings(tmp_path)[0]


async def test_everyday_programs_work(harness: Harness) -> None:
    options = ContainerOptions(capabilities_added=("CAP_SYS_ADMIN", "CAP_NET_ADMIN"), has_init=True)
    assert await harness.run("container", EVERYDAY, options=options) == "one\ntwo\none\nthree\n"


async def test_python_works_with_processes_semaphores_and_unix_sockets(harness: Harness) -> None:
    script = f"/usr/bin/python3 -ISc {shlex.quote(PROCESSES)}"
    assert await harness.run("host", script, user="65534") == "[1, 2] passed\n"


async def test_profile_survives_a_reload_of_the_hosts_profiles(harness: Harness) -> None:
    task = await harness.start("container")
    reload = await asyncio.create_subprocess_exec("/lib/apparmor/apparmor.systemd", "reload")
    assert await reload.wait() == 0
    assert await label_of(harness, task) == PROFILE


async def test_task_cannot_leave_the_profile(harness: Harness) -> None:
    script = f"echo changeprofile unconfined 2>&- >/proc/self/attr/apparmor/current; {LABEL}"
    assert await harness.run("container", script) == CONFINED


@pytest.mark.parametrize("kind", ["container", "host"])
async def test_signals_reach_the_task(harness: Harness, kind: str) -> None:
    task = await harness.start(kind, "trap 'exit 7' TERM; echo ready; while :; do sleep 1; done")
    lines = harness.runtime.logs(task.task_id, follow=True, tail=None, since_ns=0)
    await anext(lines)
    await lines.aclose()
    await harness.runtime.stop(task.task_id, signal="SIGTERM", grace_s=60)
    assert (await harness.runtime.wait(task.task_id)).code == 7
    task = await harness.start(kind, "trap '' TERM; exec sleep 1000")
    await harness.runtime.stop(task.task_id, signal="SIGKILL", grace_s=60)
    assert (await harness.runtime.wait(task.task_id)).code == 128 + signal.SIGKILL


@pytest.mark.parametrize("mechanism", ["cgroup", "signal"])
async def test_task_is_paused_and_resumed(harness: Harness, mechanism: str, monkeypatch) -> None:
    if mechanism == "signal":
        monkeypatch.setattr(harness.runtime._pauser, "_control_file", lambda _: None)
    task = await harness.start("container", "while :; do :; done")
    process = psutil.Process(await harness.runtime.main_pid(task.task_id))
    assert profile_of(process.pid) == PROFILE
    async with harness.runtime.paused([task.task_id], 60):
        frozen_at = process.cpu_times()
        await asyncio.sleep(1)
        assert process.cpu_times() == frozen_at
    assert await poll_until(lambda: process.cpu_times() != frozen_at, 60, 0.1)


async def test_helpers_work_under_the_profile(harness: Harness, tmp_path: Path) -> None:
    for name in ("old", "new"):
        (tmp_path / name).write_text(name)
    mounts = (Mount(MountKind.BIND, "/file", str(tmp_path / "old")),)
    task = await harness.start("container", mounts=mounts)
    pid = await harness.runtime.main_pid(task.task_id)
    assert await remount(pid, tmp_path / "new", "/file") == ""
    command = archiver.command(pid, "unpack", "/mnt")
    helper = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, env={})
    await helper.stdout.readline()
    assert profile_of(helper.pid) == PROFILE
    tar = ["tar", "-cC", tmp_path, "old"]
    await helper.communicate(await asyncio.to_thread(subprocess.check_output, tar))
    assert await harness.execute(task, "cat /file /mnt/old") == "newold"


async def test_profile_is_loaded_again_after_its_removal(harness: Harness, tmp_path: Path) -> None:
    old = await harness.start("container")
    assert await harness.execute(old, LABEL) == CONFINED
    await asyncio.to_thread(REMOVE.write_text, PROFILE)  # as aa-remove-unknown does
    assert await harness.execute(old, LABEL) == CONFINED
    new = await harness.start("container")
    assert await label_of(harness, new) == PROFILE
    assert findings(tmp_path)[0].endswith(f": {old.task_id}")


async def test_hosts_profile_denies_the_program_without_ours(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These tasks start as those of release 0.6 did."""
    with monkeypatch.context() as patch:
        patch.setattr(apparmor_profile, "find_obstacle", lambda: "disabled")
        assert "Permission denied" in await harness.run("directory", READ)
        old = await harness.start("directory")
    await harness.restart()
    assert findings(tmp_path)[0].endswith(f": {old.task_id}")
    assert await harness.execute(old, f"{READ}; kill 2") == "127"
    assert (await harness.runtime.wait(old.task_id)).code == 128 + signal.SIGTERM


async def test_task_fails_when_the_parser_fails(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(apparmor_profile, "_TEXT", "nonsense")
    with suppress(FileNotFoundError):
        await asyncio.to_thread(REMOVE.write_text, PROFILE)
    with pytest.raises(TaskRuntimeError, match="failed to load the AppArmor profile"):
        await harness.start("container")
