"""Concurrent deployments of one stack, with real clients on different managers."""

import os
import signal
import subprocess
import sys
from collections.abc import Generator
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster.formats.local_cluster import Layout, LocalNode
from tests.e2e.lab import api_of, daemon_of, leader, local_cluster, short_directory, wait_until
from tests.support.prerequisites import LOCAL_CLUSTER, requires

pytestmark = [pytest.mark.promise("deployment-order"), requires(LOCAL_CLUSTER), pytest.mark.slow]
STACK = """
services:
  migrate:
    image: host
    command: sh -c "until test -e /tmp/go; do sleep 0.2; done"
    tmpfs: /tmp
    deploy: {placement: {constraints: ["node.hostname==${NODE}"]}}
  web-%s:
    image: host
    command: sleep 1000
    depends_on: {migrate: {condition: service_completed_successfully}}
"""


@pytest.fixture
def layout() -> Generator[Layout]:
    with local_cluster(short_directory(), managers=3, workers=0) as made:
        yield made


def test_lock_survives_an_election_and_is_lost_by_a_suspended_client(
    layout: Layout, tmp_path: Path
) -> None:
    leading = leader(api_of(layout, layout.nodes[0].name))
    one, two, old_leader = sorted(layout.nodes, key=lambda it: it.name == leading)
    (tmp_path / ".env").write_text(f"NODE={one.name}")

    def command(node: LocalNode, text: str) -> list[str]:
        host = f"unix://{layout.socket(node)}"
        return [sys.executable, "-m", "cluster.cli.main", "-H", host, *text.split()]

    def run(text: str) -> str:
        return subprocess.check_output(command(one, text), text=True)

    def locks() -> str:
        return run("config ls -q --filter label=com.docker.stack.lock")

    def deploy(node: LocalNode, name: str) -> subprocess.Popen[bytes]:
        (tmp_path / f"{name}.yaml").write_text(STACK % name)
        arguments = command(node, f"stack deploy --detach -c {tmp_path}/{name}.yaml s")
        with (tmp_path / name).open("w") as log:
            process = clients.enter_context(subprocess.Popen(arguments, stdout=log, stderr=log))
        clients.callback(process.kill)
        return process

    with ExitStack() as clients:
        first = deploy(one, "first")
        wait_until("the migration exists", lambda: run("service ls -q"))
        wait_until("the migration runs", lambda: "1/1" in run("service ls"))
        held = locks()
        second = deploy(two, "second")
        waiting = f"Waiting for process {first.pid} "
        wait_until("the second client waits", lambda: waiting in (tmp_path / "second").read_text())

        os.kill(daemon_of(layout, old_leader), signal.SIGKILL)
        wait_until("another leads", lambda: leader(api_of(layout, one.name)) not in ("", leading))
        assert (locks(), first.poll(), second.poll()) == (held, None, None)

        first.send_signal(signal.SIGSTOP)
        # The task may end before the command does.
        subprocess.run(command(one, "exec s_migrate -- touch /tmp/go"), check=False)
        assert second.wait(120) == 0, (tmp_path / "second").read_text()
        first.send_signal(signal.SIGCONT)
        assert first.wait(60) == 1

    assert "lost the stack's lock" in (tmp_path / "first").read_text()
    assert run("service ls --format {{.Name}}").split() == ["s_migrate", "s_web-second"]
    assert run("stack history s --format {{.Result}}") == "detached\n"
    assert not locks()
