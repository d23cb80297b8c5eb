"""No task stays frozen when a daemon, the client or a link fails during the pause of an export.

Each node has a host task that writes to a volume. The shim of w2's task is suspended, so the pause
cannot proceed, and the tasks of m1 and w1 stay frozen until the test has injected its fault.
"""

import json
import os
import re
import signal
import subprocess
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from cluster.runtime.cgroups import MOUNT_POINT, Cgroups
from cluster.runtime.supervision.shim_lock import shim_pid
from cluster.volumes.catalog import data_directory
from tests.e2e.lab import wait_until
from tests.simulation.scenarios.node_steps import wait_for_nodes
from tests.support.clusters.base import HIVEWIRE
from tests.support.deadlines import DEADLINE_S, PROMPT_S
from tests.system.applications.archives import export_stack, restore_stack
from tests.system.applications.lab import Lab, Node, running_lab

NO_LIMIT = "--max-pause=5m"
"""Outlasts the test's wait for the thaw, which must therefore have another cause."""
_WRITER = """
import itertools, time
with open("/mnt/log", "a", buffering=1) as log:
    for number in itertools.count():
        print(number, file=log)
        time.sleep(0.05)
"""

type Client = subprocess.Popen[str]
type Fault = Callable[[Lab, Client], AbstractContextManager[object]]


@dataclass(frozen=True)
class Stack:
    lab: Lab
    is_rootless: bool

    def task_id(self, node: Node) -> str:
        (task,) = self.lab["m1"].wait_running(f"app_{node.name}", 1)
        return task.id

    def log(self, node: Node) -> Path:
        return node.path(data_directory(node.data_root, f"app_{node.name}") / "log")

    def is_frozen(self, node: Node, task_id: str) -> bool:
        """Ask the kernel, not the daemon."""
        if self.is_rootless:
            return "T" in node.run("ps -C python3 -o state=")
        groups = [Path(it).parent for it in Cgroups.detect().members_files(task_id)]
        files = (it / name for it in groups for name in ("freezer.state", "cgroup.events"))
        states = [it.read_text() for it in files if it.exists()]
        return any("FROZEN" in it or "frozen 1" in it for it in states)

    def assert_all_write(self) -> None:
        for node in self.lab.nodes:
            log = self.log(node)
            has_grown = partial(_is_larger, log, log.stat().st_size)
            wait_until(f"the task on {node.name} writes", has_grown, seconds=PROMPT_S)

    def export_with_fault(self, fault: Fault, file: Path, *options: str) -> tuple[int, str]:
        """Assert that all tasks continue during a fault. Return the client's status and error."""
        m1, w1, w2 = self.lab.nodes
        wait_for_nodes(self.lab)
        tasks = {node: self.task_id(node) for node in self.lab.nodes}
        shim = shim_pid(w2.path(w2.data_root / "tasks" / tasks[w2]))
        command = [HIVEWIRE, "-H", m1.api.address, "stack", "export", *options, "app"]
        os.kill(shim, signal.SIGSTOP)
        with (
            file.open("wb") as output,
            subprocess.Popen(command, stdout=output, stderr=subprocess.PIPE, text=True) as client,
        ):
            try:
                for node in (m1, w1):
                    is_frozen = partial(self.is_frozen, node, tasks[node])
                    wait_until(f"the task on {node.name} is frozen", is_frozen, interval_s=0.05)
                with fault(self.lab, client):
                    os.kill(shim, signal.SIGCONT)
                    self.assert_all_write()
                _, error = client.communicate(timeout=DEADLINE_S)
            finally:
                os.kill(shim, signal.SIGCONT)
                client.kill()
        wait_for_nodes(self.lab)
        assert {node: self.task_id(node) for node in self.lab.nodes} == tasks
        return client.returncode, error


def _is_larger(file: Path, size_bytes: int) -> bool:
    return file.stat().st_size > size_bytes


@pytest.fixture(scope="module", params=["root", "rootless"])
def stack(request: pytest.FixtureRequest) -> Generator[Stack]:
    is_rootless = request.param == "rootless"

    def prepare(node: Node) -> None:
        if is_rootless:  # it could otherwise use the freezer, whose files the lab's user owns
            node.hidden = [MOUNT_POINT]

    with running_lab(is_rootless=is_rootless, prepare=prepare) as lab:
        services = {
            node.name: {
                "image": "host",
                "command": ["/usr/bin/python3", "-ISc", _WRITER],
                "init": True,
                "volumes": [f"{node.name}:/mnt"],
                "deploy": {"placement": {"constraints": [f"node.hostname=={node.name}"]}},
            }
            for node in lab.nodes
        }
        project = {"services": services, "volumes": {name: {} for name in services}}
        lab["m1"].hivewire("stack deploy -c - app", stdin=json.dumps(project))
        made = Stack(lab, is_rootless)
        wait_until("the tasks write", lambda: all(made.log(it).exists() for it in lab.nodes))
        yield made
        for node in lab.nodes:
            assert "Traceback" not in node.read_log()


@contextmanager
def daemon_ended(name: str, number: int, lab: Lab, client: Client) -> Generator[None]:
    lab[name].stop_daemon(number)
    yield
    client.wait(DEADLINE_S)
    lab[name].start_daemon()


def daemon_hung(name: str, lab: Lab, _client: Client) -> AbstractContextManager[None]:
    return lab[name].daemon_hung()


@contextmanager
def link_cut(lab: Lab, client: Client) -> Generator[None]:
    lab["w1"].disconnect()
    yield
    client.wait(DEADLINE_S)
    lab["w1"].reconnect()


@contextmanager
def client_killed(_lab: Lab, client: Client) -> Generator[None]:
    client.kill()
    yield


@contextmanager
def client_stalled(_lab: Lab, client: Client) -> Generator[None]:
    client.send_signal(signal.SIGSTOP)
    yield
    client.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=lambda it: it.name)
@pytest.mark.parametrize(
    ("name", "cause"),
    [("m1", "lost the connection to the daemon|this manager's has stopped"), ("w1", "node w1")],
    ids=["manager", "worker"],
)
def test_tasks_thaw_at_once_if_a_daemon_ends(stack, tmp_path, name, cause, number):
    fault = partial(daemon_ended, name, number)
    status, error = stack.export_with_fault(fault, tmp_path / "app.tar", NO_LIMIT)
    assert status == 1
    assert re.search(cause, error)


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        pytest.param(partial(daemon_hung, "m1"), "reached its limit, 5 s", id="hung-manager"),
        pytest.param(partial(daemon_hung, "w1"), "reached its limit, 5 s", id="hung-worker"),
        pytest.param(link_cut, "node w1", id="link-cut"),
    ],
)
def test_tasks_thaw_at_the_limit_if_a_node_is_silent(stack, tmp_path, fault, cause):
    status, error = stack.export_with_fault(fault, tmp_path / "app.tar")
    assert (status, cause in error) == (1, True), error


def test_tasks_thaw_at_once_if_the_client_is_killed(stack, tmp_path):
    status, _ = stack.export_with_fault(client_killed, tmp_path / "app.tar", NO_LIMIT)
    assert status == -signal.SIGKILL


def test_stalled_client_neither_extends_the_pause_nor_fails_the_export(stack, tmp_path):
    status, error = stack.export_with_fault(client_stalled, tmp_path / "app.tar", NO_LIMIT)
    assert (status, "Paused 3 tasks" in error) == (0, True), error


def test_restore_returns_host_tasks_to_the_export(stack, tmp_path):
    manager, nodes = stack.lab["m1"], stack.lab.nodes
    before = [stack.log(it).read_text() for it in nodes]
    export_stack(manager, "app", tmp_path / "app.tar")
    for node in nodes:
        stack.log(node).unlink()
    restore_stack(manager, "app", tmp_path / "app.tar")
    stack.assert_all_write()
    for node, text in zip(nodes, before, strict=True):
        assert stack.log(node).read_text().startswith(text)
