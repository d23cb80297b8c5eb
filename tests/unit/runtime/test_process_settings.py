"""Containers, `host` tasks, directory tasks and exec get the same settings."""

import os
from pathlib import Path

import pytest

from cluster.model.container import ContainerOptions, Ulimit
from cluster.model.task import Reason
from cluster.runtime.base import ExecSpec, RunSpec, TaskRuntimeError
from cluster.runtime.supervised import SupervisedRuntime
from tests.support.images import DirectoryImages
from tests.support.prerequisites import NAMESPACES, OTHER_USERS, requires
from tests.unit.runtime.harness import KINDS, Harness

pytestmark = requires(OTHER_USERS)
SHOW_SETTINGS = """
grep -E '^(Umask|Uid|Gid|Groups|Cap...|NoNewPrivs|Seccomp):' /proc/self/status
cat /proc/self/oom_score_adj /proc/self/limits /proc/sys/kernel/msgmax /proc/sys/kernel/hostname
export -p
for it in interrupts keys timer_list; do head -c9 /proc/$it; done
ls /sys/firmware /proc/self/fd
for it in sys irq bus fs; do grep -c " /proc/$it ro" /proc/self/mountinfo; done
"""


@pytest.mark.promise("task-isolation")
@pytest.mark.parametrize("user", ["0:0", "4000:4001"])
async def test_all_kinds_of_task_and_exec_have_equal_settings(harness: Harness, user: str) -> None:
    (harness.root / "etc/passwd").write_text("root:x:0:0::/root:\n")
    options = ContainerOptions(
        groups=("4242",),
        ulimits=(Ulimit("nofile", 500, 600),),
        capabilities_dropped=("CAP_KILL",),
        sysctls=(("kernel.msgmax", "5000"),),
        has_no_new_privileges=True,
        oom_score_adjustment=500,
    )
    fields = {"user": user, "hostname": "box", "working_directory": "/usr", "options": options}
    expected = await harness.run("container", SHOW_SETTINGS, **fields)
    for text in ("4242 \n", "\n500\n", "\n5000\n", f"CapInh:\t{0:016}", f"CapAmb:\t{0:016}"):
        assert text in expected
    for kind in KINDS:
        assert await harness.run(kind, SHOW_SETTINGS, **fields) == expected, kind
        task = await harness.start(kind, "exec sleep 1000", **fields)
        assert await harness.execute(task, SHOW_SETTINGS) == expected, kind


@pytest.mark.parametrize("kind", KINDS)
async def test_failed_start_has_its_reason_whatever_the_paths_say(
    harness: Harness, kind: str
) -> None:
    (harness.root / "etc/passwd").write_text("root:x:0:0::/root:\n")
    task = await harness.start(kind)
    for program, user, reason in (
        ("/permission denied", "0", Reason.NO_COMMAND),
        ("registry", "0", Reason.NO_COMMAND),
        ("/x` exists but it is not executable", "0", Reason.NO_COMMAND),
        ("/etc/passwd", "0", Reason.NOT_EXECUTABLE),
        ("/etc", "0", Reason.NOT_EXECUTABLE),
        ("sh", "executable file not found", Reason.NONE),
    ):
        with pytest.raises(TaskRuntimeError) as started:
            await harness.start(kind, command=(program,), user=user)
        with pytest.raises(TaskRuntimeError) as executed:
            await harness.runtime.execute(task, ExecSpec((program,), user=user))
        for error in (started.value, executed.value):
            assert error.reason is reason, error
            assert str(error).isprintable()


@pytest.mark.parametrize("program", ["/executable file `x` not found", "/file/program", "./loop"])
async def test_container_command_that_cannot_be_opened_is_not_executable(
    harness: Harness, program: str
) -> None:
    (harness.root / "executable file `x` not found").touch()
    (harness.root / "loop").symlink_to("loop")
    (harness.root / "file").touch()
    with pytest.raises(TaskRuntimeError) as started:
        await harness.start("container", command=(program,))
    assert started.value.reason is Reason.NOT_EXECUTABLE, started.value


async def test_only_explicit_exec_user_is_resolved_in_current_files(harness: Harness) -> None:
    (harness.root / "etc/passwd").write_text("app:x:1000:1000::/app:\n")
    task = await harness.start("container", user="app", options=ContainerOptions(groups=("7",)))
    await harness.execute(task, "echo app:x:0:0::/new: > /etc/passwd", user="0")
    show = "echo $(stat -c %u /proc/self/) $HOME $(grep Groups /proc/self/status)"
    assert await harness.execute(task, show) == "1000 /app Groups: 7 1000\n"
    assert await harness.execute(task, show, user="app") == "0 /new Groups: 0 7\n"


@pytest.mark.parametrize("kind", KINDS)
async def test_task_has_default_capabilities_and_a_seccomp_filter(
    harness: Harness, kind: str
) -> None:
    status = await harness.run(kind, "grep -E '^(CapEff|CapBnd|Seccomp):' /proc/self/status")
    default = "00000000a00405fb"  # Docker's, without CAP_MKNOD and CAP_NET_RAW
    assert status == f"CapEff:\t{default}\nCapBnd:\t{default}\nSeccomp:\t2\n"


@requires(NAMESPACES)
@pytest.mark.parametrize("path", ["/etc/shadow", "/etc/group"])
async def test_host_task_cannot_read_password_hashes_or_hidden_files(
    tmp_path: Path, path: str
) -> None:
    runtime = SupervisedRuntime(tmp_path, images=DirectoryImages(), hidden=[Path("/etc/group")])
    script = f"test -s /etc/passwd && ! test -s {path}"
    task = RunSpec(f"hidden{os.getpid()}", "web.1", "host", ("sh", "-c", script), user="0")
    try:
        await runtime.prepare(task)
        await runtime.start(task, None)
        assert (await runtime.wait(task.task_id)).code == 0
    finally:
        await runtime.remove(task.task_id)
        await runtime.close()
