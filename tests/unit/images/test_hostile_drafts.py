"""Drafts with a compromised helper, a killed daemon and an unusual store."""

import asyncio
import os
import signal
import subprocess
import sys
import tracemalloc
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from cluster.aio import process_output
from cluster.formats.images.image import ImageError, Progress
from cluster.formats.images.layer_archive import DRAFTS_MAX
from cluster.images import layers
from cluster.images.drafts import drafting
from cluster.images.gc import GarbageCollector
from cluster.images.store import ImageStore
from cluster.linux import syscalls
from cluster.linux.confinement import helper_command
from deploy.demo.registry.packing import Entry, Layer, archive, pack
from deploy.demo.registry.server import Registry as LoopbackRegistry
from tests.support import live_files
from tests.support.prerequisites import IMAGES, requires
from tests.unit.images.layers import HONEST, compressed, top_file, unpack
from tests.unit.polling import wait_until

pytestmark = [requires(IMAGES), pytest.mark.usefixtures("canary")]

LARGE_BYTES = 8 << 20
TIMEOUT_S = 30


def publish(registry: LoopbackRegistry, only: Layer) -> str:
    registry.images["hostile/draft:1"] = image = pack([only], {}, is_docker=False)
    registry.manifest("hostile/draft", "1")
    return f"hostile/draft@{image.manifests[0].digest}"


@contextmanager
def allocating_below(size_bytes: int) -> Generator[None]:
    tracemalloc.start()
    try:
        yield
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < size_bytes


def running(program: str) -> Callable[..., tuple[str, ...]]:
    """Return a `helper_command` for a helper that an archive has made run `program`."""
    return lambda *_: (sys.executable, "-S", "-c", program)


async def test_unlisted_layer_is_not_waited_for(image_store: ImageStore, tmp_path: Path) -> None:
    top, endless = image_store.directory, tmp_path / "endless"
    os.mkfifo(endless)
    with endless.open("r+b", buffering=0) as writer:
        writer.write(archive([Entry("first", bytes(1 << 20))])[: 32 << 10])
        async with drafting(image_store.layers, image_store.drafts, print) as drafts:
            drafts.start("unlisted", endless)
            await wait_until(lambda: bool(live_files.matching(top, "drafts/*/*/diff/first")))
            assert await asyncio.wait_for(drafts.finish({}), TIMEOUT_S) == {}
            assert not list(top.glob("drafts/*/*/diff"))


@pytest.mark.promise("file-helpers")
def test_helper_ends_with_the_daemon(tmp_path: Path) -> None:
    helper = helper_command("cluster.images.unpack", "draft", str(tmp_path))
    reader, writer = os.pipe()
    command = ("sh", "-c", '"$@"; exit', "daemon", *helper)
    with (
        subprocess.Popen(command, stdin=reader, stdout=subprocess.PIPE) as daemon,
        os.fdopen(writer, "wb") as blob,
    ):
        os.close(reader)
        # This returns when the helper is inside the file.
        blob.write(archive([Entry("large", bytes(LARGE_BYTES))])[: LARGE_BYTES // 2])
        blob.flush()
        daemon.kill()
        daemon.communicate(timeout=TIMEOUT_S)  # the helper has the same standard output


def test_helper_does_not_start_after_the_daemon_has_died(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    helper = helper_command("cluster.images.unpack", "draft", str(tmp_path))
    subprocess.run(helper, input=HONEST, stdout=writer, check=False)
    os.close(writer)
    assert not (tmp_path / "diff").exists()


@pytest.mark.parametrize("output", [b"\xff", b"1 2 3\n", b"-1\n", b"9" * 30 + b"\n"])
def test_invalid_output_of_a_helper_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, output: bytes
) -> None:
    monkeypatch.setattr(layers, "helper_command", running(f"import os; os.write(1, {output!r})"))
    with pytest.raises(ImageError, match="invalid output"):
        unpack(tmp_path, "only", [], HONEST)


def test_helper_cannot_fill_the_daemons_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flood = f"import os; [os.write(it, bytes({2 * LARGE_BYTES})) for it in (2, 1)]; os._exit(1)"
    monkeypatch.setattr(layers, "helper_command", running(flood))
    with allocating_below(LARGE_BYTES), pytest.raises(ImageError):
        unpack(tmp_path, "only", [], HONEST)


def test_killed_helper_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layers, "helper_command", running("import os; os.kill(os.getpid(), 9)"))
    with pytest.raises(ImageError, match="failed to unpack layer: killed"):
        unpack(tmp_path, "only", [], HONEST)


async def test_hung_helper_has_ended_when_its_timeout_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_output = AsyncMock(wraps=process_output.read_output)
    monkeypatch.setattr(layers, "read_output", read_output)
    monkeypatch.setattr(layers, "helper_command", running("import signal; signal.pause()"))
    monkeypatch.setattr(layers, "UNPACK_TIMEOUT_S", 0)
    with pytest.raises(ImageError, match="timed out"):
        await layers.unpack_draft(Path(os.devnull), tmp_path / "draft")
    (helper,) = read_output.call_args.args
    assert helper.returncode == -signal.SIGKILL


async def test_layers_may_be_on_another_file_system(
    image_store: ImageStore, registry: LoopbackRegistry
) -> None:
    image_store.create_directories()
    syscalls.mount("tmpfs", str(image_store.directory / "layers"), "tmpfs", 0, "mode=700")
    image = await image_store.ensure(publish(registry, compressed(HONEST)))
    assert top_file(image).read_text() == "honest"


@pytest.mark.parametrize("area", ["drafts", "staging"])
def test_damaged_entries_do_not_stop_garbage_collection(image_store: ImageStore, area: str) -> None:
    top = image_store.directory / area
    (top / "killed/lock").mkdir(parents=True)
    (top / "killed/busy").touch()
    (top / "file").touch()
    GarbageCollector(image_store).collect(0)
    assert not list(top.iterdir())


async def test_only_the_first_helpers_start_if_all_drafts_fail(
    image_store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def many_cpus(_pid: int) -> range:
        return range(64)

    monkeypatch.setattr(os, "sched_getaffinity", many_cpus)
    invalid = tmp_path / "invalid"
    invalid.write_bytes(b"x" * 512)
    started: list[Progress] = []
    async with drafting(image_store.layers, image_store.drafts, started.append) as drafts:
        await drafts.finish({str(it): invalid for it in range(2 * DRAFTS_MAX)})
    assert 0 < len(started) <= DRAFTS_MAX


KILLED_PULL = """
import asyncio, pathlib, signal, sys
from cluster.images.store import ImageStore
from cluster.linux import syscalls

def sync(directory):
    if directory.endswith(".new"):  # the draft is in `layers`, but not on the disk yet
        signal.raise_signal(signal.SIGKILL)

syscalls.sync_file_system = sync
asyncio.run(ImageStore(pathlib.Path(sys.argv[1])).ensure(sys.argv[2]))
"""


async def test_killed_pull_leaves_nothing_complete(
    image_store: ImageStore, registry: LoopbackRegistry
) -> None:
    top, name = image_store.directory, publish(registry, compressed(HONEST))
    daemon = await asyncio.create_subprocess_exec(
        sys.executable, "-c", KILLED_PULL, top, name, cwd=Path(__file__).parents[3]
    )
    assert await daemon.wait() == -signal.SIGKILL
    assert not any(map(image_store.layers.has, image_store.layers.names()))
    assert image_store.find(name) is None
    assert top_file(await image_store.ensure(name)).read_text() == "honest"
    GarbageCollector(image_store).collect(0)
    assert not [*top.glob("drafts/*"), *top.glob("layers/*.new")]
