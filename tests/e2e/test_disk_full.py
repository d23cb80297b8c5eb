"""The leader's disk fills up: only its manager stops, another one leads, nothing is lost.

Real processes; the first manager's state is on a small file system of its own, so it needs root.
"""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from collections.abc import Generator
from contextlib import suppress

import pytest

from cluster.local.client import Api
from cluster.local.control import Request, ask
from cluster.local.layout import Layout
from cluster.model.errors import ClusterError
from tests.e2e import lab
from tests.prerequisites import LOCAL_CLUSTER, NAMESPACES, requires

pytestmark = [requires(LOCAL_CLUSTER, NAMESPACES), pytest.mark.timeout(180)]
DISK_MB = 24
REPLICAS = 4


@pytest.fixture
def layout() -> Generator[Layout]:
    directory = lab.short_directory()
    small = ("-t", "tmpfs", "-o", f"size={DISK_MB}m,mode=0700", "small")
    with lab.mounted(directory / "m1", small), lab.local_cluster(directory, 3, 0) as made:
        yield made


def test_only_the_manager_stops_without_room_and_it_comes_back(layout: Layout) -> None:
    m1, m2 = (Api(layout.socket(layout.node(name))) for name in ("m1", "m2"))
    assert lab.leader(m1) == "m1"
    lab.create_web(m1, replicas=REPLICAS, port=8080)
    before = {task.id for task in m1.running("web")}
    acknowledged: set[str] = set()

    def write(api: Api, name: str) -> bool:
        labels = {"padding": "x" * 8000}  # so that the log grows
        body = {"Name": name, "Driver": "overlay", "Labels": labels}
        api.call("POST", "/networks/create", body)
        acknowledged.add(name)
        return True

    def trouble() -> str:
        return str(json.loads(m1.call("GET", "/info"))["Swarm"]["Error"])

    write(m1, "before")
    ballast = lab.fill(layout.data_root(layout.node("m1")))
    numbers = itertools.count()

    def a_write_ends_it() -> str:
        with suppress(ClusterError, OSError):
            write(m1, f"n{next(numbers)}")
        return trouble()

    told = lab.wait_until("its manager has stopped", a_write_ends_it)
    assert "No space left on device" in told
    with pytest.raises(ClusterError, match="No space left on device"):
        m1.call("GET", "/nodes")
    lab.wait_until("another one takes a write", lambda: write(m2, "meanwhile"))
    assert lab.leader(m2) in {"m2", "m3"}
    assert acknowledged <= lab.networks(m2)

    check_that_the_node_goes_on(layout, m2, before)

    # Nor does a daemon that starts meanwhile need room; its manager waits.
    ask(layout.control_socket, Request(do="kill", node="m1"))
    ask(layout.control_socket, Request(do="start", node="m1"))
    assert "No space left on device" in lab.wait_until("it says why", trouble)
    write(m2, "while-it-is-full")

    ballast.unlink()
    lab.wait_until("it has all there is", lambda: acknowledged <= lab.networks(m1))
    lab.wait_until("it takes a write", lambda: write(m1, "after"))
    assert not trouble()
    assert acknowledged <= lab.networks(m2)
    reachable = json.loads(m2.call("GET", "/nodes"))
    assert {n["ManagerStatus"]["Reachability"] for n in reachable} == {"reachable"}
    lab.wait_until("all replicas run", lambda: len(m2.running("web")) == REPLICAS)
    log = layout.log(layout.node("m1")).read_text()
    assert "the manager of this node has stopped" in log
    assert "Traceback" not in log, log[log.find("Traceback") - 500 :]


def check_that_the_node_goes_on(layout: Layout, other: Api, tasks: set[str]) -> None:
    """Its tasks, their names and its ports are as before, and it is ready for more."""
    status = [sys.executable, "-m", "cluster.cli.main", "local", "status", "--dir"]
    shown = subprocess.run([*status, layout.directory], check=True, capture_output=True, text=True)
    assert "Warning: m1: the manager of this node has stopped" in shown.stderr
    all_ready = dict.fromkeys((node.name for node in layout.nodes), "ready")
    lab.wait_until("all nodes are ready", lambda: lab.states(other) == all_ready)
    assert len(lab.resolve(layout, layout.node("m1"), "tasks.web")) == REPLICAS
    assert lab.answer_at(layout, layout.node("m1"))
    assert {task.id for task in other.running("web")} == tasks
