"""A manager keeps working on a full disk, and stops without data loss if its reserve runs out.

The first manager's data root is a small separate file system, so these tests need root.
"""

import base64
import itertools
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

from cluster.formats.local_cluster import Layout
from cluster.local.control import ControlRequest, send_request
from cluster.model.errors import ClusterError
from deploy.demo.api import Api
from tests.e2e import lab
from tests.support import live_files
from tests.support.deadlines import PROMPT_S
from tests.support.prerequisites import LOCAL_CLUSTER, NAMESPACES, requires
from tests.support.recovery import assert_recovered

pytestmark = [
    pytest.mark.promise("full-disk"),
    requires(LOCAL_CLUSTER, NAMESPACES),
    pytest.mark.slow,
]
DISK_MB = 24
REPLICAS = 4


@pytest.fixture
def layout() -> Generator[Layout]:
    directory = lab.short_directory()
    small = ("-t", "tmpfs", "-o", f"size={DISK_MB}m,mode=0700", "small")
    with lab.mounted(directory / "m1", small), lab.local_cluster(directory, 3, 0) as made:
        yield made


def test_manager_stops_and_recovers_when_disk_reserve_is_exhausted(layout: Layout) -> None:
    m1, m2 = (Api(layout.socket(layout.node(name))) for name in ("m1", "m2"))
    assert lab.leader(m1) == "m1"
    lab.create_web(m1, replicas=REPLICAS, port=8080)
    before = {task.id for task in m1.running("web")}
    acknowledged: set[str] = set()

    def write(api: Api, name: str) -> None:
        body = {"Name": name, "Driver": "overlay"}
        api.call("POST", "/networks/create", body)
        acknowledged.add(name)

    def swarm_error() -> str:
        return str(json.loads(m1.call("GET", "/info"))["Swarm"]["Error"])

    write(m1, "before")
    ballast = lab.fill(layout.data_root(layout.node("m1")))
    numbers = itertools.count()

    def write_until_error() -> str:
        with suppress(ClusterError, OSError):
            write(m1, f"n{next(numbers)}")
            create_large_config(m1, f"c{next(numbers)}")  # the state outgrows the reserve
        return swarm_error()

    reported = lab.wait_until("the manager on m1 has stopped", write_until_error)
    assert "No space left on device" in reported
    with pytest.raises(ClusterError, match="No space left on device"):
        m1.call("GET", "/nodes")
    acknowledged.add(lab.wait_until_writable(m2, seconds=PROMPT_S))
    assert lab.leader(m2) in {"m2", "m3"}
    assert acknowledged <= lab.networks(m2)

    check_node_keeps_running(layout, m2, before)

    # The daemon also starts on a full disk. Its manager waits for free space, unless the state
    # fits: m1 may have lacked only a few blocks, which another file has released since.
    for number in range(5):
        create_large_config(m2, f"outgrown-{number}")
    send_request(layout.control_socket, ControlRequest(command="kill", node="m1"))
    send_request(layout.control_socket, ControlRequest(command="start", node="m1"))
    lab.wait_until("m1 reports the cause", lambda: "No space left on device" in swarm_error())
    write(m2, "while-it-is-full")

    ballast.unlink()
    lab.wait_until("m1 has caught up", lambda: acknowledged <= lab.networks(m1))
    acknowledged.add(lab.wait_until_writable(m1))
    assert not swarm_error()
    assert acknowledged <= lab.networks(m2)
    reachable = json.loads(m2.call("GET", "/nodes"))
    assert {n["ManagerStatus"]["Reachability"] for n in reachable} == {"reachable"}
    lab.wait_until("all replicas run", lambda: len(m2.running("web")) == REPLICAS)
    check_recovery(layout)


def check_recovery(layout: Layout) -> None:
    log = layout.log(layout.node("m1")).read_text()
    assert "the manager on this node has stopped" in log
    assert "Traceback" not in log, log[log.find("Traceback") - 500 :]
    assert_recovered(layout)


def check_node_keeps_running(layout: Layout, other: Api, tasks: set[str]) -> None:
    """Check that m1 is still ready, and that its tasks, DNS and published port still work."""
    with pytest.raises(ClusterError, match="leaving may erase the state of the swarm"):
        lab.api_of(layout, "m1").call("POST", "/swarm/leave")
    status = [sys.executable, "-m", "cluster.cli.main", "local", "status", "--dir"]
    shown = subprocess.run([*status, layout.directory], check=True, capture_output=True, text=True)
    assert "Warning: m1: the manager on this node has stopped" in shown.stderr
    all_ready = dict.fromkeys((node.name for node in layout.nodes), "ready")
    lab.wait_until("all nodes are ready", lambda: lab.states(other) == all_ready)
    assert len(lab.resolve(layout, layout.node("m1"), "tasks.web")) == REPLICAS
    assert lab.responding_task(layout, layout.node("m1"))
    assert {task.id for task in other.running("web")} == tasks


@pytest.fixture
def single_manager() -> Generator[Layout]:
    directory = lab.short_directory()
    small = ("-t", "tmpfs", "-o", "size=64m,nr_inodes=2000,mode=0700", "small")
    with lab.mounted(directory / "m1", small), lab.local_cluster(directory, 1, 0) as made:
        yield made


def create_large_config(api: Api, name: str) -> None:
    data = base64.b64encode(os.urandom(300_000)).decode()
    api.call("POST", "/configs/create", {"Name": name, "Data": data})


def create_service(api: Api, name: str, script: str, *mounts: dict[str, str]) -> None:
    command = ["sh", "-c", f"{script}; exec sleep 600"]
    container = {"Image": "host", "Command": command, "Mounts": mounts, "User": "root"}
    template = {"ContainerSpec": container, "RestartPolicy": {"Condition": "none"}}
    api.call("POST", "/services/create", {"Name": name, "TaskTemplate": template})


def test_manager_keeps_working_while_a_task_fills_a_volume(single_manager: Layout) -> None:
    api, root = lab.api_of(single_manager, "m1"), single_manager.directory / "m1"
    script = "while :; do cat /dev/zero >>/data/fill 2>&-; sleep 0.01; done"
    create_service(api, "filler", script, {"Type": "volume", "Source": "data", "Target": "/data"})
    lab.wait_until("the disk is full", lambda: not shutil.disk_usage(root).free)
    snapshots: set[Path] = set()
    for _ in range(30):
        create_large_config(api, "large")
        api.call("DELETE", "/configs/large")
        snapshots.update(root.glob("raft/snapshot-*[0-9]"))
    assert len(snapshots) > 2
    send_request(single_manager.control_socket, ControlRequest(command="kill", node="m1"))
    send_request(single_manager.control_socket, ControlRequest(command="start", node="m1"))
    (task,) = lab.wait_until("the manager is back", lambda: api.running("filler"))
    api.call("DELETE", "/services/filler")
    lab.wait_until("the task is removed", lambda: not (root / "tasks" / task.id).exists())
    (kept,) = live_files.matching(root, "**/volumes/data/_data/fill")
    assert kept.stat().st_size > 32 << 20
    lab.fill(root)
    api.call("DELETE", "/volumes/data")
    assert shutil.disk_usage(root).free > 32 << 20


@pytest.mark.promise("node-shares")
def test_task_that_fills_its_layer_is_evicted(single_manager: Layout) -> None:
    api, root = lab.api_of(single_manager, "m1"), single_manager.directory / "m1"
    create_service(api, "innocent", "head -c 1M /dev/zero >/tmp/small")
    (innocent,) = lab.wait_until("the task runs", lambda: api.running("innocent"))
    create_service(api, "bytes", "head -c 100M /dev/zero >/tmp/fill")
    lab.wait_until("the task is evicted", lambda: b"low on disk space" in api.call("GET", "/tasks"))
    lab.wait_until("the task's layer is deleted", lambda: shutil.disk_usage(root).free > 32 << 20)
    create_service(api, "hosts", "head -c 100M /dev/zero >>/etc/hosts")
    lab.wait_until(
        "the task is evicted", lambda: api.call("GET", "/tasks").count(b"on disk space") > 1
    )
    lab.wait_until("the file is deleted", lambda: shutil.disk_usage(root).free > 32 << 20)
    create_service(api, "files", "cd /tmp; seq 3000 | xargs touch 2>&-")
    lab.wait_until("the task is evicted", lambda: b"low on inodes" in api.call("GET", "/tasks"))
    assert [task.id for task in api.running("innocent")] == [innocent.id]
