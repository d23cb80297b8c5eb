"""Restores and exports whose client, target or manager is killed, on real daemons."""

import subprocess
import sys
from collections.abc import Generator
from contextlib import suppress

import pytest

from cluster.formats.local_cluster import Layout
from cluster.volumes.catalog import data_directory
from tests.e2e.lab import local_cluster, short_directory, wait_until
from tests.e2e.node_control import hivewire, stopped
from tests.support.deadlines import PROMPT_S
from tests.unit.volumes.exports import archive_of, member

ROWS = b"rows" * 2**22
ARCHIVE = archive_of(member("data/rows", content=ROWS))


@pytest.fixture(scope="module")
def cluster() -> Generator[Layout]:
    with local_cluster(short_directory(), managers=1, workers=1) as layout:
        yield layout


def start(layout: Layout, command: str) -> subprocess.Popen[bytes]:
    host = f"unix://{layout.socket(layout.node('m1'))}"
    line = [sys.executable, "-m", "cluster.cli.main", "-H", host, "volume", *command.split()]
    pipe = subprocess.PIPE
    return subprocess.Popen(line, stdin=pipe, stdout=pipe, stderr=pipe)


def restore(layout: Layout, name: str, archive: bytes = ARCHIVE) -> bool:
    with start(layout, f"restore {name} --node w1 --force") as client:
        client.communicate(archive)
    return client.returncode == 0


@pytest.mark.parametrize("victim", ["client", "w1", "m1"])
def test_interrupted_restore_changes_nothing(cluster: Layout, victim: str) -> None:
    root, name = cluster.data_root(cluster.node("w1")), f"data-{victim}"
    wait_until("the worker is ready", lambda: "Down" not in hivewire(cluster, "m1", "node ls"))
    hivewire(cluster, "w1", f"volume create {name}")
    (data_directory(root, name) / "old").touch()
    with start(cluster, f"restore {name} --node w1 --force") as client:
        assert client.stdin
        client.stdin.write(ARCHIVE[: len(ARCHIVE) // 2])
        wait_until("data arrives", lambda: any(root.glob("docker/.staging/*/*/_data/rows")))
        if victim == "client":
            client.kill()
        else:
            with stopped(cluster, victim):
                pass
        with suppress(BrokenPipeError):
            client.communicate(ARCHIVE[len(ARCHIVE) // 2 :])
        assert client.wait()
    wait_until(
        "the copy is deleted",
        lambda: not any((root / "docker/.staging").iterdir()),
        seconds=PROMPT_S,
    )
    assert [it.name for it in data_directory(root, name).iterdir()] == ["old"]
    wait_until("another restore succeeds", lambda: restore(cluster, name))
    assert (data_directory(root, name) / "rows").read_bytes() == ROWS
    assert any(root.glob(f"docker/volumes/{name}-before-*/_data/old"))


def test_export_fails_if_its_node_is_killed(cluster: Layout) -> None:
    assert restore(cluster, "exported")
    with start(cluster, "export exported") as client:
        assert client.stdout
        assert client.stdout.read(1)
        with stopped(cluster, "w1"):
            _, errors = client.communicate()
    assert client.returncode == 1
    assert b"The file is unusable" in errors


def test_export_from_another_node_has_a_file_that_changed_on_the_way(cluster: Layout) -> None:
    wait_until("a restore succeeds", lambda: restore(cluster, "busy"))
    root = cluster.data_root(cluster.node("w1"))
    with start(cluster, "export busy") as client:
        assert client.stdout
        first = client.stdout.read(2**20)
        assert b"rowsrows" in first  # the first pass has read the old content
        (data_directory(root, "busy") / "rows").write_bytes(ROWS.upper())
        exported = first + client.stdout.read()
    assert client.returncode == 0
    assert restore(cluster, "copy", exported)
    assert (data_directory(root, "copy") / "rows").read_bytes() == ROWS.upper()
