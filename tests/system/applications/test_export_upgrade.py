"""Exports and moves while a cluster is upgraded, with the tasks that the previous release began."""

import io
import subprocess
import tarfile
from pathlib import Path

from cluster.formats.volumes.stack_archive import StackDecoder
from tests.e2e.lab import wait_until
from tests.support import previous_release
from tests.support.clusters.base import HIVEWIRE
from tests.system.applications.lab import Node, running_lab

STACK = """
services:
  db:
    image: alpine
    command: [sh, -c, "echo kept >/anonymous/a; while :; do echo row >>/data/rows; sleep .01; done"]
    volumes: ["db:/data", /anonymous]
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.role==worker]}}
volumes:
  db:
"""


def client(node: Node, arguments: str, stdin: bytes = b"", release: Path | None = None):
    command = [HIVEWIRE, "-H", f"unix://{node.socket}", *arguments.split()]
    env = {"PYTHONPATH": str(release)} if release else None
    return subprocess.run(command, input=stdin, capture_output=True, env=env, check=False)


def rows(done: subprocess.CompletedProcess[bytes]) -> bytes:
    assert done.returncode == 0, done.stderr
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        assert archive.getnames()[-1] == "sha256"
        return archive.extractfile("data/rows").read()


def upgrade(node: Node) -> None:
    node.stop_daemon()
    node.environment = {}
    node.start_daemon()


# COMPAT(0.6): its nodes and shims cannot pause tasks.
def test_data_is_exported_at_each_step_of_an_upgrade(tmp_path: Path) -> None:
    previous = previous_release.unpack(tmp_path / "previous")

    def install_previous(node: Node) -> None:
        node.environment = {"PYTHONPATH": str(previous)}

    with running_lab(workers=1, prepare=install_previous) as lab:
        m1, w1 = lab.nodes
        m1.docker("stack deploy -c - shop", stdin=STACK)
        (task,) = m1.wait_running("shop_db", 1)
        assert rows(client(m1, "volume export --live shop_db")).startswith(b"row\n")
        assert b"in use" in client(m1, "volume export shop_db").stderr

        upgrade(m1)
        wait_until("w1 answers", lambda: not client(m1, "volume export --live shop_db").returncode)
        assert b"add --live" in client(m1, "volume export shop_db").stderr
        assert b"w1 runs an older release" in client(m1, "stack export shop").stderr
        assert b"w1 runs an older release" in client(m1, "volume move shop_db m1").stderr
        old = client(m1, "volume export shop_db", release=previous)
        assert not client(m1, "volume restore --force --node m1 copy", old.stdout).returncode
        new = client(m1, "volume export copy")
        assert rows(new) == rows(old)
        refusal = client(m1, "volume restore --force --node w1 back", new.stdout).stderr
        assert b"w1 runs an older release" in refusal

        upgrade(w1)
        wait_until("the stack is exported", lambda: not client(m1, "stack export shop").returncode)
        done = client(m1, "stack export shop")
        assert b"Paused 1 task" in done.stderr
        decoder = StackDecoder()
        data = b"".join(it.data for it in decoder.feed_untrusted(done.stdout))
        assert len(decoder.finish().volumes) == 2
        assert b"kept\n" in data
        before = rows(client(m1, "volume export shop_db", release=previous))
        wait_until("the task continues", lambda: rows(client(m1, "volume export shop_db")) > before)
        assert [it.id for it in m1.tasks("shop_db")] == [task.id]
