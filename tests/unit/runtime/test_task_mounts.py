"""Volumes, bind mounts, tmpfs mounts and secrets in host, directory and container tasks."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from cluster.formats.images.image import ImageConfig
from cluster.linux import syscalls
from cluster.linux.syscalls import MNT_DETACH
from cluster.model.container import ContainerOptions, Mount, MountKind
from cluster.runtime.base import RunSpec, TaskFile, TaskRuntimeError
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.supervised import SupervisedRuntime
from cluster.volumes.mounts import TaskMounts
from cluster.volumes.store import VolumeStore
from tests.support import live_files
from tests.support.disks import MS_SHARED
from tests.support.images import DirectoryImages, copy_programs, directory_image
from tests.support.logs import each_line
from tests.support.prerequisites import CONTAINERS, NAMESPACES, OTHER_USERS, require, requires
from tests.unit.trees import nest

SHOW = ("sh", "-c")
needs_root = requires(NAMESPACES, OTHER_USERS)


class Node:
    """A runtime and a volume store that run shell scripts as tasks of one image."""

    def __init__(self, directory: Path, tools: Path, image: str) -> None:
        self.state = directory / "state"
        self.volumes = VolumeStore(self.state, lambda: 1.0)
        self.image = image
        config = ImageConfig(volumes=("/var/lib/db",), user="0")
        self.runtime = SupervisedRuntime(
            self.state / "tasks",
            images=DirectoryImages(tools=directory_image([tools], config)),
            mounts=TaskMounts(self.volumes, socket=self.state / "api.sock", private=[self.state]),
        )
        self._tasks = 0

    async def run(
        self, script: str, *mounts: Mount, user: str = "0", files: tuple[TaskFile, ...] = ()
    ) -> str:
        """Run a script and return its output, followed by its exit code if that is not 0."""
        self._tasks += 1
        task = RunSpec(
            f"task{os.getpid()}x{self._tasks}", "web.1", self.image, (*SHOW, script),
            user=user, mounts=mounts, files=files,
        )  # fmt: skip
        await self.runtime.prepare(task)
        await self.runtime.start(task, None)
        exit_ = await self.runtime.wait(task.task_id)
        lines = self.runtime.logs(task.task_id, follow=False, tail=None, since_ns=0)
        text = b"".join([line.data async for line in each_line(lines)]).decode(errors="replace")
        return text if not exit_.code else f"{text}({exit_.code})"

    async def close(self) -> None:
        for task in await self.runtime.adopt():
            await self.runtime.remove(task)
        await self.runtime.close()
        self.volumes.close()


@pytest.fixture(scope="session")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("image")
    copy_programs(root, "sh", "cat", "ls", "stat", "readlink")
    root.chmod(0o755)
    (root / "var/lib/db").mkdir(parents=True)
    (root / "var/lib/db").chmod(0o750)
    (root / "var/lib/db/settings").write_text("from the image\n")
    return root


@pytest.fixture(params=["host", "directory", "container"])
async def node(
    request: pytest.FixtureRequest, tmp_path: Path, image: Path, _namespaces: None
) -> AsyncIterator[Node]:
    if request.param == "container":
        require(CONTAINERS)
    names = {"host": "host", "directory": str(image), "container": "tools"}
    node = Node(tmp_path, image, names[request.param])
    yield node
    await node.close()


def bind(
    source: Path | str, target: str, *, is_read_only: bool = False, propagation: str = ""
) -> Mount:
    return Mount(
        MountKind.BIND, target, str(source), is_read_only=is_read_only, propagation=propagation
    )


def written_below(directory: Path) -> bytes:
    return b"".join(live_files.contents(directory).values())


def volume(name: str, target: str) -> Mount:
    return Mount(MountKind.VOLUME, target, name)


async def test_standby_attaches_its_volumes_only_at_its_start(node: Node) -> None:
    data = volume("rows", "/data")
    task = RunSpec(
        f"standby{os.getpid()}", "db.1", node.image, (*SHOW, "echo new > /data/file"),
        user="0", mounts=(data,), is_standby=True,
    )  # fmt: skip
    await node.runtime.prepare(task)
    assert not list(node.state.rglob("_data"))
    await node.runtime.start(task, None)
    await node.runtime.wait(task.task_id)
    assert await node.run("cat /data/file", data) == "new\n"


async def test_named_volume_outlives_its_tasks(node: Node) -> None:
    data = volume("db", "/data/deep")
    assert await node.run("echo kept > /data/deep/file", data) == ""
    assert await node.run("cat /data/deep/file", data) == "kept\n"
    assert [it.name for it in await node.volumes.volumes() if it.name == "db"] == ["db"]


async def test_bind_mounts_support_read_only_files_and_nesting(node: Node, tmp_path: Path) -> None:
    directory = tmp_path / "directory"
    (directory / "sub").mkdir(parents=True)
    (directory / "file").write_text("the machine's\n")
    assert (
        await node.run("cat /x/file; echo new > /x/new", bind(directory, "/x")) == "the machine's\n"
    )
    assert (directory / "new").read_text() == "new\n"
    read_only = bind(directory, "/x", is_read_only=True)
    assert "Read-only" in await node.run("echo new 2>&1 > /x/new", read_only)
    file = bind(directory / "file", "/etc/deep/file", is_read_only=True)
    nested = bind(directory, "/x"), volume("db", "/x/sub")
    assert await node.run("cat /etc/deep/file; echo > /x/sub/new", file, *nested) == (
        "the machine's\n"
    )
    assert list((directory / "sub").iterdir()) == []
    assert (node.volumes.docker_root / "volumes/db/_data/new").exists()


async def test_tmpfs_mount_has_requested_mode_and_size(node: Node) -> None:
    plain = Mount(MountKind.TMPFS, "/cache")
    small = Mount(MountKind.TMPFS, "/small/one", size_bytes=8192, mode=0o700)
    show = "stat -c '%a %u' /cache /small/one; echo > /cache/x; stat -f -c '%b %S' /small/one"
    assert await node.run(show, plain, small) == "1777 0\n700 0\n2 4096\n"


async def test_programs_run_from_a_tmpfs_only_with_exec(node: Node) -> None:
    mounts = Mount(MountKind.TMPFS, "/x/no"), Mount(MountKind.TMPFS, "/x/yes", is_executable=True)
    script = "cat /proc/self/mounts"
    lines = map(str.split, (await node.run(script, *mounts)).splitlines())
    flags = {it[1]: {"nosuid", "nodev", "noexec"} & {*it[3].split(",")} for it in lines}
    assert flags["/x/no"] == {"nosuid", "nodev", "noexec"}
    assert flags["/x/yes"] == {"nosuid", "nodev"}


@needs_root
async def test_secrets_and_configs_are_read_only_with_requested_owner_and_mode(node: Node) -> None:
    files = (
        TaskFile("/run/secrets/key", b"hush\n", uid=7, gid=8, mode=0o400),
        TaskFile("/page", b"page\n", mode=0o444),
        TaskFile("/run/secrets/deep/key", b"deep\n", mode=0o440, gid=8),
        TaskFile("/srv/deep/page", b"\0\xff\n", mode=0o755),
    )
    paths = " ".join(file.path for file in files)
    script = f"cat {paths}; stat -c '%u %g %a %F' {paths}; ls /run/secrets; stat -f -c %T {paths}"
    assert (await node.run(script, user="7:8", files=files)).splitlines() == [
        "hush", "page", "deep", "\0\ufffd",
        "7 8 400 regular file", "0 0 444 regular file", "0 8 440 regular file",
        "0 0 755 regular file", "deep", "key", *["tmpfs"] * 4,
    ]  # fmt: skip
    for path in (*(file.path for file in files), "/run/secrets/new"):
        assert "Read-only" in await node.run(f"echo x 2>&1 > {path}", files=files), path
    assert "Permission" in await node.run("cat /run/secrets/key 2>&1", user="9:9", files=files)


async def test_config_is_a_program_only_with_an_executable_mode(node: Node) -> None:
    script = f"#!{shutil.which('sh')}\necho ran\n".encode()
    files = (TaskFile("/srv/yes", script, mode=0o555), TaskFile("/srv/no", script, mode=0o444))
    assert await node.run("/srv/yes; /srv/no 2>/dev/null", files=files) == "ran\n(126)"


async def test_read_only_tmpfs_holds_configs_and_mounts_and_hides_the_image(node: Node) -> None:
    outer = Mount(MountKind.TMPFS, "/var/lib/db", is_read_only=True)
    mounts = (outer, Mount(MountKind.TMPFS, "/var/lib/db/inner"))
    files = (TaskFile("/var/lib/db/deep/page", b"page\n", mode=0o444),)
    script = "cd /var/lib/db; ls; cat deep/page; stat -c %a deep; echo >inner/x; echo 2>&1 >new"
    lines = (await node.run(script, *mounts, files=files)).splitlines()
    assert lines[:4] == ["deep", "inner", "page", "755"]
    assert "new: Read-only" in lines[4]


async def test_start_fails_when_secret_target_is_directory(node: Node) -> None:
    with pytest.raises(TaskRuntimeError, match="director"):
        await node.run("true", files=(TaskFile("/etc", b"hush"),))


@needs_root
async def test_secrets_are_never_on_the_disk(node: Node, tmp_path: Path) -> None:
    task = RunSpec(
        f"secrets{os.getpid()}", "web.1", node.image, ("sh", "-c", "cat /dev/zero >/dev/null"),
        user="0",
        files=(TaskFile("/run/secrets/key", b"hush-hush"), TaskFile("/page", b"hush-hush")),
    )  # fmt: skip
    await node.runtime.prepare(task)
    await node.runtime.start(task, None)
    kept = written_below(tmp_path)
    assert b"localhost" in kept
    assert b"hush-hush" not in kept


@pytest.mark.parametrize("above", ["/", "parent"])
async def test_private_paths_are_hidden_in_bind_mounts(
    node: Node, tmp_path: Path, above: str
) -> None:
    (node.state / "key").write_text("secret")
    (tmp_path / "link").symlink_to(node.state)
    source = Path("/") if above == "/" else tmp_path
    inside = f"/seen/{tmp_path.relative_to(source)}"
    script = f"ls -a {inside}/state; ls {inside}/link/; ls {inside}"
    seen = await node.run(script, bind(source, "/seen"))
    assert "key" not in seen
    assert "link" in seen
    for path in (node.state, node.state / "key", tmp_path / "link", tmp_path / "link/tasks"):
        with pytest.raises(TaskRuntimeError, match="the path is private to the hivewire daemon"):
            await node.run("true", bind(path, "/seen"))


async def test_bind_source_must_exist_unless_creation_is_requested(
    node: Node, tmp_path: Path
) -> None:
    missing = tmp_path / "missing/one"
    with pytest.raises(TaskRuntimeError) as caught:
        await node.run("true", bind(missing, "/x"))
    assert str(caught.value) == (
        f'invalid mount config for type "bind": bind source path does not exist: {missing}'
    )
    assert list(await node.runtime.adopt()) == []
    made = Mount(MountKind.BIND, "/x", str(missing), creates_source=True)
    assert await node.run("echo > /x/file", made) == ""
    assert (missing / "file").exists()


async def test_docker_paths_are_redirected_to_node(node: Node) -> None:
    await node.volumes.create("db", {}, {})
    (node.state / "api.sock").write_text("the API")
    docker = bind("/var/lib/docker/", "/var/lib/docker"), bind("/var/run/docker.sock", "/s")
    assert await node.run("ls /var/lib/docker/volumes/db; cat /s", *docker) == "_data\nthe API"


@needs_root
async def test_api_socket_is_renewed_in_running_task(node: Node) -> None:
    api = node.state / "api.sock"
    api.write_text("the old API")
    mount = bind("/var/run/docker.sock", "/s")
    task = RunSpec(
        f"task{os.getpid()}", "web.1", node.image, (*SHOW, "cat; cat /s"), user="0",
        mounts=(mount,), options=ContainerOptions(is_stdin_open=True),
    )  # fmt: skip
    await node.runtime.prepare(task)
    await node.runtime.start(task, None)
    api.unlink()
    api.write_text("the new API")
    await node.runtime.resume(task)
    client = await node.runtime.attach(task.task_id)
    await client.close_input()
    assert b"".join([data async for _, data in client.output()]) == b"the new API"
    await client.close()


@pytest.fixture
def host_run(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a stand-in for the host's /run, with a directory, a file and a symlink."""
    run = tmp_path / "run"
    (run / "udev").mkdir(parents=True)
    (run / "udev/data").write_text("data\n")
    (run / "pid").write_text("pid\n")
    (run / "link").symlink_to("pid")
    node.state.mkdir(exist_ok=True)
    (node.state / "api.sock").write_text("the API\n")
    monkeypatch.setattr("cluster.volumes.mounts.HOST_SOCKET", run / "docker.sock")
    return run


@pytest.mark.parametrize(
    ("is_linked", "is_read_only"), [(False, False), (False, True), (True, True)]
)
async def test_api_socket_mounts_into_its_parent_and_leaves_no_file(
    node: Node, host_run: Path, *, is_linked: bool, is_read_only: bool
) -> None:
    if is_linked:  # as the package does
        (host_run / "docker.sock").symlink_to(node.state / "api.sock")
    before = await asyncio.to_thread(os.listdir, host_run)
    parent = bind(host_run, "/x", is_read_only=is_read_only)
    socket = bind("/var/run/docker.sock", "/x/docker.sock")
    script = "cat /x/docker.sock /x/link /x/udev/data; { echo new > /x/udev/data; } 2> /dev/null; :"
    assert await node.run(script, socket, parent) == "the API\npid\ndata\n"
    assert await asyncio.to_thread(os.listdir, host_run) == before
    assert (host_run / "udev/data").read_text() == ("data\n" if is_read_only else "new\n")


async def test_parent_directory_alone_gives_no_access_to_the_api(
    node: Node, host_run: Path, tmp_path: Path
) -> None:
    (host_run / "docker.sock").symlink_to("../state/api.sock")
    script = "cat /x/run/docker.sock /x/state/api.sock"
    assert "the API" not in await node.run(script, bind(tmp_path, "/x"))


async def test_private_files_stay_hidden_beside_the_api_socket(
    node: Node, host_run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.volumes.mounts.HOST_SOCKET", tmp_path / "docker.sock")
    mounts = (bind(host_run.parent, "/x"), bind("/run/docker.sock", "/x/docker.sock"))
    assert await node.run("ls /x/state; cat /x/docker.sock", *mounts) == "the API\n"


@needs_root
async def test_host_devices_cannot_be_opened_through_bind_mount(node: Node, tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    os.mknod(disk, 0o060600, os.makedev(1, 0))  # /dev/ram0
    script = "cat /x/disk 2>&1; echo > /machine/null; echo ok; ls /machine/pts > /machine/null"
    text = await node.run(script, bind(tmp_path, "/x"), bind("/dev", "/machine", is_read_only=True))
    assert text == "cat: /x/disk: Permission denied\nok\n"


@needs_root
@pytest.mark.parametrize("propagation", ["", "rslave"])
async def test_later_host_mount_propagates_only_with_rslave(
    node: Node, shared: Path, propagation: str
) -> None:
    (shared / "later").mkdir()
    os.mkfifo(shared / "go")
    async with asyncio.TaskGroup() as group:
        script = "read _ < /x/go; ls /x/later"
        seen = group.create_task(node.run(script, bind(shared, "/x", propagation=propagation)))
        go = await asyncio.to_thread(os.open, shared / "go", os.O_WRONLY)
        syscalls.mount("tmpfs", str(shared / "later"), "tmpfs", 0)
        (shared / "later/file").touch()
        os.close(go)
    assert seen.result() == ("file\n" if propagation else "")


@pytest.fixture
def shared(tmp_path: Path) -> Iterator[Path]:
    """Return a mount with shared propagation, which is the default on systemd hosts."""
    directory = tmp_path / "directory"
    directory.mkdir()
    syscalls.mount("tmpfs", str(directory), "tmpfs", 0)
    syscalls.mount("none", str(directory), "", MS_SHARED)
    yield directory
    syscalls.unmount(str(directory), MNT_DETACH)


async def test_deeply_nested_task_directory_is_removed(tmp_path: Path) -> None:
    (tmp_path / "deeptask").mkdir()
    nest(tmp_path / "deeptask", 1100)
    runtime = SupervisedRuntime(tmp_path, cgroups=Cgroups.detect())
    await runtime.remove("deeptask")
    assert not await runtime.adopt()
    await runtime.close()


async def link_to_another_disk(node: Node, linked: str, disk: Path) -> Mount:
    """Create a volume with a file, and replace one of its directories with a symlink."""
    data = node.volumes.mount_point(await node.volumes.create("db", {}, {}))
    (data / "rows").write_text("rows")
    link = node.volumes.docker_root / linked
    link.symlink_to(link.rename(disk))
    return Mount(MountKind.VOLUME, "/mnt", "db")


@needs_root
async def test_volume_is_mounted_if_the_directory_of_all_volumes_is_a_link(
    node: Node, tmp_path: Path
) -> None:
    volume = await link_to_another_disk(node, "volumes", tmp_path / "disk")
    assert await node.run("cat /mnt/rows", volume) == "rows"


@needs_root
@pytest.mark.parametrize("linked", ["volumes/db", "volumes/db/_data"])
async def test_link_cannot_redirect_a_single_volume(
    node: Node, tmp_path: Path, linked: str
) -> None:
    volume = await link_to_another_disk(node, linked, tmp_path / "disk")
    with pytest.raises(TaskRuntimeError, match="replace it with a bind mount"):
        await node.run("cat /mnt/rows", volume)
