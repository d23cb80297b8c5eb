"""Promotion, demotion and removal of live and dead managers, while a service stays available."""

from __future__ import annotations

from collections.abc import Generator
from functools import partial
from pathlib import Path

import docker as docker_py
import pytest

from cluster.local.control import ControlRequest, send_request
from cluster.local.layout import Layout
from tests.e2e.clients.test_docker_cli import Docker
from tests.e2e.lab import (
    api_of,
    assert_no_outage,
    create_web,
    local_cluster,
    managers,
    short_directory,
    states,
    wait_until,
)
from tests.prerequisites import LOCAL_CLUSTER, requires
from tests.recovery import assert_recovered

pytestmark = [requires(LOCAL_CLUSTER), pytest.mark.slow]
SECRETS = ("raft", "raft.key")
"""Entries of the data root that only managers have."""


@pytest.fixture(scope="module")
def layout() -> Generator[Layout]:
    with local_cluster(short_directory(), managers=1, workers=2) as made:
        create_web(api_of(made, "m1"), replicas=3, port=8080, listens_late=True)
        yield made


def has_secrets(layout: Layout, name: str) -> bool:
    root = layout.data_root(layout.node(name))
    return any((root / entry).exists() for entry in SECRETS)


def test_managers_are_replaced_one_by_one(layout: Layout, tmp_path: Path) -> None:
    """Promoting a worker and demoting the only other manager moves the cluster to another host."""
    first, second = Docker(layout, 0, tmp_path), Docker(layout, 1, tmp_path)
    with assert_no_outage(layout, "m1"):
        text = first("node", "demote", "m1", code=1)
        assert "attempting to demote the last manager of the swarm" in text
        assert first("node", "promote", "w1") == "Node w1 promoted to a manager in the swarm."
        wait_until("w1 is a manager", lambda: managers(api_of(layout, "w1")) == {"m1", "w1"})
        second("node", "demote", "m1")
        wait_until("m1 is demoted", lambda: managers(api_of(layout, "w1")) == {"w1"})
        wait_until("m1 has deleted its Raft state", lambda: not has_secrets(layout, "m1"))
    assert "This node is not a swarm manager" in first("node", "ls", code=1)
    assert len(api_of(layout, "w1").running("web")) == 3


def test_node_applies_role_change_made_while_it_was_down(layout: Layout) -> None:
    client = docker_py.DockerClient(base_url=f"unix://{layout.socket(layout.node('w1'))}")
    api = api_of(layout, "w1")

    def give_role(name: str, role: str) -> None:
        node = client.nodes.get(name)
        node.update({**node.attrs["Spec"], "Role": role})

    def is_as(expected: tuple[bool, ...]) -> bool:
        return ("w2" in managers(api), has_secrets(layout, "w2")) == expected

    for name in ("m1", "w2"):
        give_role(name, "manager")
    wait_until("all nodes are managers", lambda: len(managers(api)) == 3)
    for roles in (("worker",), ("manager",), ("worker", "manager")):
        send_request(layout.control_socket, ControlRequest(command="kill", node="w2"))
        for role in roles:
            give_role("w2", role)
        send_request(layout.control_socket, ControlRequest(command="start", node="w2"))
        expected = (roles[-1] == "manager",) * 2
        wait_until(f"w2 is a {roles[-1]}", partial(is_as, expected))
    wait_until("w2 has caught up", lambda: len(managers(api_of(layout, "w2"))) == 3)
    client.close()
    assert_recovered(layout)


def test_dead_manager_is_removed(layout: Layout, tmp_path: Path) -> None:
    """When the removed manager restarts, it deletes its Raft state and key."""
    docker, api = Docker(layout, 1, tmp_path), api_of(layout, "w1")
    assert "must be demoted to worker" in docker("node", "rm", "--force", "m1", code=1)
    send_request(layout.control_socket, ControlRequest(command="kill", node="m1"))
    wait_until("m1 is down", lambda: states(api)["m1"] == "down")
    assert "must be demoted to worker" in docker("node", "rm", "m1", code=1)
    assert "loss of quorum" in docker("node", "demote", "w2", code=1)
    docker("node", "rm", "--force", "m1")
    wait_until("two managers remain", lambda: managers(api) == {"w1", "w2"})
    send_request(layout.control_socket, ControlRequest(command="start", node="m1"))
    wait_until("m1 has deleted its Raft state", lambda: not has_secrets(layout, "m1"))
    text = Docker(layout, 0, tmp_path)("info", "--format", "{{.Swarm.Error}}")
    assert "was removed from the swarm" in text
