"""Recovery when nodes change address, leave, are removed, or all fail at once."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Generator
from functools import partial

import pytest

from cluster.local.control import ControlRequest, send_request
from cluster.local.layout import Layout
from cluster.model.errors import ClusterError
from deploy.demo.api import Api
from tests.deadlines import PROMPT_S
from tests.e2e.lab import (
    create_web,
    daemon_of,
    local_cluster,
    responding_task,
    short_directory,
    wait_until,
)
from tests.prerequisites import LOCAL_CLUSTER, requires
from tests.recovery import assert_recovered

pytestmark = requires(LOCAL_CLUSTER)
REPLICAS = 4


@pytest.fixture(scope="module")
def layout() -> Generator[Layout]:
    with local_cluster(short_directory(), managers=3, workers=1) as made:
        create_web(Api(made.socket(made.nodes[0])), replicas=REPLICAS, port=8080)
        yield made


def api_of(layout: Layout, name: str) -> Api:
    return Api(layout.socket(layout.node(name)))


def states(api: Api) -> list[tuple[str, str]]:
    nodes = json.loads(api.call("GET", "/nodes"))
    return sorted((n["Description"]["Hostname"], n["Status"]["State"]) for n in nodes)


def all_run(api: Api) -> bool:
    return len(api.running("web")) == REPLICAS


def replace_address(layout: Layout, name: str, old: str, new: str) -> None:
    """Change a node's IP address, as a DHCP server might."""
    pid = daemon_of(layout, layout.node(name))
    enter = ["nsenter", f"--target={pid}", "--net", "--preserve-credentials"]
    enter += [] if os.geteuid() == 0 else ["--user"]
    for verb, address in (("del", old), ("add", new)):
        change = ["ip", "address", verb, f"{address}/24", "dev", "eth0"]
        subprocess.run([*enter, *change], check=True)


def test_node_is_reachable_after_address_change(layout: Layout) -> None:
    api, entry = api_of(layout, "m1"), layout.node("m1")
    usual, other = layout.node("w1").address, "198.18.0.44"

    def has_address(address: str) -> bool:
        return bool(json.loads(api.call("GET", "/nodes/w1"))["Status"]["Addr"] == address)

    for old, new in ((usual, other), (other, usual)):
        replace_address(layout, "w1", old, new)
        wait_until("the new address is registered", partial(has_address, new), seconds=PROMPT_S)
        wait_until(
            "every replica answers",
            lambda: len({responding_task(layout, entry) for _ in range(REPLICAS)}) == REPLICAS,
        )
    assert all_run(api)
    assert_recovered(layout)


def test_worker_with_tasks_leaves_and_rejoins(layout: Layout) -> None:
    api, worker = api_of(layout, "m1"), api_of(layout, "w1")
    token = json.loads(api.call("GET", "/swarm"))["JoinTokens"]["Worker"]
    worker.call("POST", "/swarm/leave")
    wait_until("the node is down", lambda: ("w1", "down") in states(api), seconds=PROMPT_S)
    wait_until("the tasks are rescheduled", lambda: all_run(api), seconds=PROMPT_S)
    assert not list(layout.tasks(layout.node("w1")).iterdir())

    join = {
        "ListenAddr": "0.0.0.0:2377",
        "AdvertiseAddr": layout.node("w1").address,
        "RemoteAddrs": [f"{layout.node('m1').address}:2377"],
    }
    with pytest.raises(ClusterError, match="truncated"):
        worker.call("POST", "/swarm/join", {**join, "JoinToken": token[:40]})
    worker.call("POST", "/swarm/join", {**join, "JoinToken": token})
    wait_until("w1 is ready", lambda: ("w1", "ready") in states(api))


def test_force_removed_node_stops_its_tasks(layout: Layout) -> None:
    api, worker = api_of(layout, "m1"), api_of(layout, "w1")
    token = json.loads(api.call("GET", "/swarm"))["JoinTokens"]["Worker"]
    api.scale("web", 2 * REPLICAS)  # ensures that w1 gets tasks
    wait_until("w1 has tasks", lambda: list(layout.tasks(layout.node("w1")).iterdir()))
    nodes = json.loads(api.call("GET", "/nodes"))
    up = [n["ID"] for n in nodes
          if n["Description"]["Hostname"] == "w1" and n["Status"]["State"] == "ready"]  # fmt: skip
    api.call("DELETE", f"/nodes/{up[0]}?force=1")
    check_removal_is_detected(layout, worker)
    join_again(layout, api, worker, token)


def check_removal_is_detected(layout: Layout, worker: Api) -> None:
    """Check that w1 has stopped its tasks and reports its removal."""
    wait_until(
        "w1 has stopped its tasks", lambda: not list(layout.tasks(layout.node("w1")).iterdir())
    )
    swarm = json.loads(worker.call("GET", "/info"))["Swarm"]
    assert swarm["LocalNodeState"] == "error"
    assert "was removed from the swarm" in swarm["Error"]
    assert (
        "removed from the cluster, stopping all tasks" in layout.log(layout.node("w1")).read_text()
    )


def join_again(layout: Layout, api: Api, worker: Api, token: str) -> None:
    worker.call("POST", "/swarm/leave")
    join = {
        "ListenAddr": "0.0.0.0:2377",
        "AdvertiseAddr": layout.node("w1").address,
        "RemoteAddrs": [f"{layout.node('m1').address}:2377"],
        "JoinToken": token,
    }
    worker.call("POST", "/swarm/join", join)
    wait_until("w1 is ready again", lambda: ("w1", "ready") in states(api))
    api.scale("web", REPLICAS)
    wait_until("the service is scaled down", lambda: all_run(api))


def test_node_detects_removal_that_happened_while_it_was_down(layout: Layout) -> None:
    api, worker = api_of(layout, "m1"), api_of(layout, "w1")
    token = json.loads(api.call("GET", "/swarm"))["JoinTokens"]["Worker"]
    api.scale("web", 2 * REPLICAS)  # ensures that w1 gets tasks
    wait_until("w1 has tasks", lambda: list(layout.tasks(layout.node("w1")).iterdir()))
    # The node's tasks keep running.
    send_request(layout.control_socket, ControlRequest(command="kill", node="w1"))
    wait_until("the node is down", lambda: ("w1", "ready") not in states(api), seconds=PROMPT_S)
    nodes = json.loads(api.call("GET", "/nodes"))
    for node in nodes:
        if node["Description"]["Hostname"] == "w1":
            api.call("DELETE", f"/nodes/{node['ID']}?force=1")
    assert list(layout.tasks(layout.node("w1")).iterdir())

    send_request(layout.control_socket, ControlRequest(command="start", node="w1"))
    check_removal_is_detected(layout, worker)
    shown = subprocess.run(
        [sys.executable, "-m", "cluster.cli.main", "info"],
        env={**os.environ, "DOCKER_HOST": f"unix://{layout.socket(layout.node('w1'))}"},
        check=True, capture_output=True, text=True,
    ).stdout  # fmt: skip
    assert "was removed from the swarm" in shown
    join_again(layout, api, worker, token)
    assert_recovered(layout)


def test_manager_that_leaves_is_down_and_removed_from_raft(layout: Layout) -> None:
    api, leaver = api_of(layout, "m1"), api_of(layout, "m3")
    token = json.loads(api.call("GET", "/swarm"))["JoinTokens"]["Manager"]
    leaver.call("POST", "/swarm/leave?force=1")

    def standing() -> list[tuple[str, bool]]:
        nodes = json.loads(api.call("GET", "/nodes"))
        shown = [n for n in nodes if n["Description"]["Hostname"] == "m3"]
        return sorted((n["Status"]["State"], "ManagerStatus" in n) for n in shown)

    wait_until("the node is down", lambda: standing() == [("down", False)], seconds=PROMPT_S)
    wait_until("all tasks run", lambda: all_run(api), seconds=PROMPT_S)
    join = {
        "ListenAddr": "0.0.0.0:2377",
        "AdvertiseAddr": layout.node("m3").address,
        "RemoteAddrs": [f"{layout.node('m1').address}:2377"],
        "JoinToken": token,
    }
    leaver.call("POST", "/swarm/join", join)
    wait_until("m3 is a manager again", lambda: standing() == [("down", False), ("ready", True)])


def test_write_fails_without_quorum(layout: Layout) -> None:
    api = api_of(layout, "m1")
    for name in ("m2", "m3"):
        send_request(layout.control_socket, ControlRequest(command="kill", node=name))
    with pytest.raises(ClusterError):
        api.call("POST", "/networks/create", {"Name": "late", "Driver": "overlay"})
    for name in ("m2", "m3"):
        send_request(layout.control_socket, ControlRequest(command="start", node=name))
    wait_until("all tasks run", lambda: all_run(api), seconds=PROMPT_S)
    assert_recovered(layout)


def test_cluster_recovers_when_all_daemons_and_tasks_are_killed(layout: Layout) -> None:
    for node in layout.nodes:
        send_request(
            layout.control_socket, ControlRequest(command="kill", node=node.name, tasks=True)
        )
    for node in layout.nodes:
        send_request(layout.control_socket, ControlRequest(command="start", node=node.name))
    api = api_of(layout, "m1")
    wait_until("all tasks run again", lambda: all_run(api))
    logs = "".join(layout.log(node).read_text() for node in layout.nodes)
    assert "Traceback" not in logs
    assert_recovered(layout)
