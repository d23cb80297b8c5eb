"""After two of three managers fail, the third forces a new cluster without disrupting traffic."""

from __future__ import annotations

import json
from collections.abc import Generator
from pathlib import Path

import pytest

from cluster.local.control import ControlRequest, send_request
from cluster.local.layout import Layout
from deploy.demo.api import Api
from tests.deadlines import PROMPT_S
from tests.e2e.clients.test_docker_cli import Docker
from tests.e2e.lab import (
    api_of,
    assert_no_outage,
    create_web,
    local_cluster,
    managers,
    short_directory,
    wait_until,
)
from tests.prerequisites import LOCAL_CLUSTER, requires
from tests.recovery import assert_recovered

pytestmark = [requires(LOCAL_CLUSTER), pytest.mark.slow]
FORCE = ("swarm", "init", "--force-new-cluster")


@pytest.fixture(scope="module")
def layout() -> Generator[Layout]:
    with local_cluster(short_directory(), managers=3, workers=1) as made:
        yield made


def running_tasks(api: Api) -> set[str]:
    """Return the running tasks, including those that are kept on a node that is down."""
    tasks = json.loads(api.call("GET", "/tasks"))
    return {it["ID"] for it in tasks if it["Status"]["State"] == it["DesiredState"] == "running"}


def join_tokens(api: Api) -> set[str]:
    return set(json.loads(api.call("GET", "/swarm"))["JoinTokens"].values())


def preserved_state(api: Api) -> dict[str, object]:
    """Return the cluster state that a recovery must preserve."""
    swarm = json.loads(api.call("GET", "/swarm"))
    services = json.loads(api.call("GET", "/services"))
    networks = json.loads(api.call("GET", "/networks"))
    return {
        "swarm": (swarm["ID"], swarm["TLSInfo"]),
        "services": [(s["ID"], s["Spec"], s["Endpoint"]) for s in services],
        "networks": sorted((n["Id"], str(n["IPAM"])) for n in networks),
        "secrets": [s["ID"] for s in json.loads(api.call("GET", "/secrets"))],
        "tasks": running_tasks(api),
    }


def test_force_new_cluster_recovers_from_lost_quorum(layout: Layout, tmp_path: Path) -> None:
    docker, api = Docker(layout, 0, tmp_path), api_of(layout, "m1")
    create_web(api, replicas=4, port=8080)
    api.call("POST", "/secrets/create", {"Name": "key", "Data": "YQ=="})
    before, tokens = preserved_state(api), join_tokens(api)
    assert "a majority of managers is reachable" in docker(*FORCE, code=1)
    assert "this node is not a manager" in Docker(layout, 3, tmp_path)(*FORCE, code=1)

    for name in ("m2", "m3"):
        send_request(layout.control_socket, ControlRequest(command="kill", node=name))
    assert "does not have a leader" in docker("node", "ls", code=1)
    assert "does not have a leader" in docker("info", "--format", "{{.Swarm.Error}}")
    assert "state is 'without quorum'" in docker("image", "prune", "--force", code=1)
    wait_until(
        "doctor names it",
        lambda: b'"no-leader"' in api.call("GET", "/hivewire/doctor"),
        seconds=PROMPT_S,
    )
    with assert_no_outage(layout, "w1"):
        docker(*FORCE)
        assert preserved_state(api) == before
        assert join_tokens(api).isdisjoint(tokens)
        docker("service", "scale", "--detach", "web=5")
        wait_until("the service is scaled", lambda: len(running_tasks(api)) == 5)
        wait_until("m2 and m3 are down", lambda: docker("node", "ls").count("Down") == 2)
        # After a loss of quorum, their replicas are on hold until the operator drains the nodes.
        for name in ("m2", "m3"):
            docker("node", "update", "--availability", "drain", name)
        wait_until("all replicas are rescheduled", lambda: len(api.running("web")) == 5)
    assert managers(api) == {"m1"}

    for name in ("m2", "m3"):  # their Raft state still lists them as a majority
        send_request(layout.control_socket, ControlRequest(command="start", node=name))
    wait_until(
        "all managers have rejoined", lambda: managers(api_of(layout, "m2")) == {"m1", "m2", "m3"}
    )
    send_request(layout.control_socket, ControlRequest(command="kill", node="m1"))
    wait_until("m3 has the cluster state", lambda: preserved_state(api_of(layout, "m3"))["secrets"])
    for name in ("m2", "m3"):
        Docker(layout, 1, tmp_path)("node", "update", "--availability", "active", name)
    assert_recovered(layout, without=["m1"])
