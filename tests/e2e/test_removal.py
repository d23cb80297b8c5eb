"""A removed node stays excluded, although it still has its certificate, keys and tasks."""

from __future__ import annotations

import json
import time
from collections.abc import Generator

import pytest

from cluster.agent.state_file import StateFile
from cluster.local.control import ControlRequest, send_request
from cluster.local.layout import Layout
from cluster.model.errors import ClusterError
from deploy.demo.api import Api
from tests.deadlines import PROMPT_S
from tests.e2e import malicious_worker
from tests.e2e.lab import (
    compromised_node,
    create_web,
    local_cluster,
    responding_task,
    short_directory,
    wait_until,
)
from tests.prerequisites import LOCAL_CLUSTER, requires

pytestmark = [requires(LOCAL_CLUSTER), pytest.mark.slow]
REPLICAS = 4
MANAGERS = ("m1", "m2", "m3")
WATCHED_S = 3.0
"""Long enough for several incarnations of the malicious worker, and rounds of gossip and planning.
"""


@pytest.fixture(scope="module")
def layout() -> Generator[Layout]:
    with local_cluster(short_directory(), managers=3, workers=1) as made:
        create_web(Api(made.socket(made.nodes[0])), replicas=REPLICAS, port=8080)
        wait_until("all replicas answer", lambda: serves(made))
        yield made


def api_of(layout: Layout, name: str) -> Api:
    return Api(layout.socket(layout.node(name)))


def members(layout: Layout, name: str) -> dict[str, str]:
    """Return one node's view of the gossip member states, by node ID."""
    found = json.loads(api_of(layout, name).call("GET", "/hivewire/gossip/members"))
    return {member["ID"]: member["State"] for member in found}


def is_ready(api: Api, node: str) -> bool:
    """Return whether the managers report a node as ready."""
    state: str = json.loads(api.call("GET", f"/nodes/{node}"))["Status"]["State"]
    return state == "ready"


def visible(layout: Layout, name: str, owner: str) -> list[str]:
    """Return the tables in which a node sees records of `owner`."""
    logs = json.loads(api_of(layout, name).call("GET", "/hivewire/gossip/tables"))
    return [log["Scope"] for log in logs if log["Owner"] == owner and log["Visible"]]


def refused(layout: Layout) -> int:
    """Return the number of gossip packets from unknown nodes that m1 has dropped."""
    text = api_of(layout, "m1").call("GET", "/metrics").decode()
    line = next(
        x for x in text.splitlines() if "gossip_packets_bad_total{" in x and "unknown_sender" in x
    )
    return int(float(line.split()[-1]))


def serves(layout: Layout) -> bool:
    """Return whether each manager's published port reaches exactly the running tasks."""
    running = {task.id for task in api_of(layout, "m1").running("web")}
    return len(running) == REPLICAS and all(
        {responding_task(layout, layout.node(name)) for _ in range(2 * REPLICAS)} == running
        for name in MANAGERS
    )


def check_node_is_excluded(layout: Layout, gone: str) -> None:
    """Check for `WATCHED_S` that no manager shows the removed node, its tasks or its endpoints."""
    until = time.monotonic() + WATCHED_S
    while time.monotonic() < until:
        for name in MANAGERS:
            assert gone not in members(layout, name)
            assert visible(layout, name, gone) == []
        running = {task.id: task.node for task in api_of(layout, "m1").running("web")}
        assert gone not in running.values()
        for name in MANAGERS:
            assert responding_task(layout, layout.node(name)) in running


def test_removed_node_stays_excluded_until_it_rejoins(layout: Layout) -> None:
    api, worker = api_of(layout, "m1"), api_of(layout, "w1")
    token = json.loads(api.call("GET", "/swarm"))["JoinTokens"]["Worker"]
    gone = api.nodes()["w1"].id
    networks = json.loads(api.call("GET", "/networks"))
    shop = next(n["Id"] for n in networks if n["Name"] == "shop")
    state = StateFile(layout.data_root(layout.node("w1")) / "worker")
    wait_until(
        "the assignment is saved", lambda: (kept := state.load().assignment) and kept.allocations
    )

    with compromised_node(layout, "w1", malicious_worker.__name__, shop) as process:
        wait_until("w1 is alive", lambda: members(layout, "m1")[gone] == "alive")
        api.call("DELETE", f"/nodes/{gone}?force=1")
        for name in MANAGERS:
            wait_until(
                "w1 is removed from gossip",
                lambda name=name: gone not in members(layout, name),  # type: ignore[misc]
                seconds=PROMPT_S,
            )
        wait_until("the other nodes serve all replicas", lambda: serves(layout))
        check_node_is_excluded(layout, gone)
        wait_until("packets from w1 are dropped", lambda: refused(layout) > 2)

        for name in MANAGERS:
            send_request(layout.control_socket, ControlRequest(command="kill", node=name))
        for name in MANAGERS:
            send_request(layout.control_socket, ControlRequest(command="start", node=name))
        for name in MANAGERS:
            wait_until("gossip has started", lambda name=name: members(layout, name))  # type: ignore[misc]
        wait_until("the managers serve all replicas", lambda: serves(layout))
        check_node_is_excluded(layout, gone)
        wait_until("packets from w1 are dropped", lambda: refused(layout) > 2)
        assert process.poll() is None

    # The real daemon restarts with the state that it had when it was killed.
    tasks = layout.tasks(layout.node("w1"))
    wait_until("w1 has stopped its tasks", lambda: not list(tasks.iterdir()))
    swarm = json.loads(worker.call("GET", "/info"))["Swarm"]
    assert "was removed from the swarm: run `docker swarm leave --force`" in swarm["Error"]
    wait_until(
        "w1 has left gossip", lambda: members(layout, "w1")[gone] == "left", seconds=PROMPT_S
    )
    check_node_is_excluded(layout, gone)

    worker.call("POST", "/swarm/leave?force=1")
    join = {
        "ListenAddr": "0.0.0.0:2377",
        "AdvertiseAddr": layout.node("w1").address,
        "RemoteAddrs": [f"{layout.node('m1').address}:2377"],
        "JoinToken": token,
    }
    worker.call("POST", "/swarm/join", join)
    fresh = api.nodes()["w1"].id
    assert fresh != gone
    for name in (*MANAGERS, "w1"):
        wait_until(
            "w1 is alive again",
            lambda name=name: members(layout, name).get(fresh) == "alive",  # type: ignore[misc]
        )
    wait_until("w1 is ready", lambda: is_ready(api, fresh))
    api.scale("web", 2 * REPLICAS)
    wait_until("w1 gets tasks", lambda: fresh in {task.node for task in api.running("web")})
    with pytest.raises(ClusterError, match=f"node {gone} not found"):
        api.call("GET", f"/nodes/{gone}")
    for node in layout.nodes:
        assert "Traceback" not in layout.log(node).read_text()
