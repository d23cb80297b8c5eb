"""A worker cannot use its self-reported hostname or gossip port to displace nodes or services."""

from dataclasses import replace

import pytest

from cluster.api.http.lookup import find_node
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import NodeId
from cluster.model.node import NodeSpec, Role
from cluster.state.changes import PutNode
from cluster.state.snapshot import Snapshot
from tests.fakes.backend import MemoryBackend, make_node
from tests.unit.api.caller import Caller, container

pytestmark = pytest.mark.promise("worker-input")
WORKER = NodeId("z" * 25)
VICTIM = replace(
    make_node(NodeId("w1" + "a" * 23), "host1", Role.WORKER), spec=NodeSpec(Role.WORKER, name="db")
)


def with_hostname(hostname: str) -> Snapshot:
    return Snapshot(nodes={VICTIM.id: VICTIM, WORKER: make_node(WORKER, hostname, Role.WORKER)})


@pytest.mark.parametrize("text", [VICTIM.id[:4], VICTIM.id[:12], "host1"])
def test_hostname_is_ambiguous_when_it_also_identifies_another_node(text: str) -> None:
    with pytest.raises(InvalidArgumentError, match="ambiguous"):
        find_node(with_hostname(text), text)


@pytest.mark.parametrize("text", [VICTIM.id, "db"])
def test_id_and_assigned_name_precede_hostname(text: str) -> None:
    assert find_node(with_hostname(text), text) == VICTIM


def test_short_hostname_precedes_id_prefix() -> None:
    assert find_node(with_hostname("w1"), "w1").id == WORKER


async def test_gossip_port_of_worker_is_published_with_a_warning(
    api: Caller, backend: MemoryBackend
) -> None:
    worker = replace(make_node(WORKER, "w9", Role.WORKER), index=99, gossip_port=8080)
    await backend.propose([PutNode(worker)])
    spec = {**container(), "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}}
    (warning,) = (await api.post("/services/create", spec, 201))["Warnings"]
    assert "port 8080 is the gossip port of w9" in warning
