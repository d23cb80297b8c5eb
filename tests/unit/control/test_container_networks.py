"""Tests of connecting standalone containers to networks, and of disconnecting them."""

import contextlib
from dataclasses import replace
from ipaddress import IPv4Network

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.control.standalone.containers import (
    ConnectContainer,
    ContainerRequest,
    DisconnectContainer,
    StartContainer,
    decide,
)
from cluster.endpoint_records.build import gateway_address
from cluster.model.errors import ClusterError
from cluster.model.ids import NetworkId
from cluster.model.network import Network, NetworkSpec, SubnetSpec
from cluster.model.service import NetworkAttachmentSpec
from cluster.model.task import Task, interface_layout
from cluster.state.apply import apply
from cluster.state.changes import DeleteNetwork, PutNetwork, PutNode
from cluster.state.snapshot import Snapshot
from tests.unit.control.container_requests import ME, OTHER, after, make
from tests.unit.control.world import World

BOX = make().id
ONE_ADDRESS = (SubnetSpec("10.9.0.0/24", ip_range="10.9.0.2/32"),)
SPECS = (
    NetworkSpec("a", attachable=True),
    NetworkSpec("b", attachable=True),
    NetworkSpec("vault", attachable=True, internal=True),
    NetworkSpec("tiny", attachable=True, subnets=ONE_ADDRESS),
    NetworkSpec("closed"),
)
NAMES = ("a", "b", "vault", "bridge")


def with_box(*networks: str) -> Snapshot:
    world = World()
    world.handle("cluster\nnode n1\nnode n2")
    snapshot = after(world.snapshot, *(PutNetwork(Network(NetworkId(s.name), s)) for s in SPECS))
    return requested(snapshot, make(1, "box", *networks))


def requested(snapshot: Snapshot, request: ContainerRequest) -> Snapshot:
    return after(snapshot, *decide(snapshot, ME, request, 9.0))


def connect(network: str, *aliases: str) -> ConnectContainer:
    return ConnectContainer(BOX, NetworkAttachmentSpec(NetworkId(network), aliases))


def has_egress(snapshot: Snapshot) -> bool:
    subnet = IPv4Network("100.64.1.0/24")
    return gateway_address(snapshot.tasks[BOX], snapshot.networks, subnet) is not None


def numbers(task: Task) -> dict[str, int]:
    return {network: number for number, network in enumerate(interface_layout(task)) if network}


def test_connect_allocates_an_address_that_outranks_its_previous_owner() -> None:
    before = with_box("a")
    snapshot = requested(before, connect("tiny", "db"))
    task = snapshot.tasks[BOX]
    assert (task.attachments[1].address, task.attachments[1].aliases) == ("10.9.0.2", ("db",))
    assert task.allocation > before.index


@pytest.mark.parametrize("network", ["tiny", "vault"])
def test_second_connect_replaces_the_settings_until_the_container_starts(network: str) -> None:
    before = with_box(network)
    snapshot = requested(before, connect(network, "db"))
    assert [it.aliases for it in snapshot.tasks[BOX].attachments] == [("db",)]
    assert has_egress(snapshot) == has_egress(before)
    started = requested(snapshot, StartContainer(BOX))
    for text in ("already exists in network", "is already attached to network"):
        with pytest.raises(ClusterError, match=f"{text} {network}"):
            requested(started, connect(network, "db"))


@pytest.mark.promise("docker-networks")
@settings(deadline=None, max_examples=60)
@given(
    st.lists(st.sampled_from(NAMES[:3]), unique=True),
    st.lists(st.tuples(st.booleans(), st.sampled_from(NAMES)), max_size=10),
)
def test_interfaces_keep_their_numbers_and_egress_follows_the_networks(
    first: list[str], steps: list[tuple[bool, str]]
) -> None:
    snapshot, expected = with_box(*first), set(first or ["bridge"])
    for is_connect, name in steps:
        request = connect(name) if is_connect else DisconnectContainer(BOX, name)
        is_valid = is_connect or name in expected
        changes = []
        with contextlib.nullcontext() if is_valid else pytest.raises(ClusterError):
            changes = decide(snapshot, ME, request, 9.0)
            expected = expected | {name} if is_connect else expected - {name}
        old, waiting = numbers(snapshot.tasks[BOX]), apply(snapshot, changes, snapshot.index + 1)
        snapshot = after(waiting)
        task = snapshot.tasks[BOX]
        assert has_egress(snapshot) == bool(expected - {"vault"})
        assert has_egress(waiting) <= has_egress(snapshot)
        assert {it.network for it in task.attachments} == expected - {"bridge"}
        assert numbers(task).keys() == expected | {"bridge"}
        assert all(old.get(network, number) == number for network, number in numbers(task).items())


@pytest.mark.parametrize(
    ("request_", "message"),
    [
        (connect("closed"), "not manually attachable"),
        (connect("host"), "network host not found"),
        (connect("tiny"), "no available IPv4 addresses"),
        (connect("bridge", "db"), "only supported for user-defined networks"),
        (DisconnectContainer(BOX, "b"), "is not connected to the network b"),
    ],
)
def test_invalid_request_is_rejected(request_: ContainerRequest, message: str) -> None:
    snapshot = requested(with_box("a"), make(2, "other", "tiny"))
    with pytest.raises(ClusterError, match=message):
        decide(snapshot, ME, request_, 9.0)


@pytest.mark.parametrize("request_", [connect("b"), DisconnectContainer(BOX, "a")])
def test_request_is_rejected_from_another_node(
    request_: ContainerRequest,
) -> None:
    snapshot = with_box("a")
    with pytest.raises(ClusterError, match="No such container"):
        decide(snapshot, OTHER, request_, 9.0)


def test_connect_is_undone_if_the_network_is_deleted_before_the_allocation() -> None:
    snapshot = with_box("a")
    changes = decide(snapshot, ME, connect("b"), 9.0)
    task = after(snapshot, *changes, DeleteNetwork(NetworkId("b"))).tasks[BOX]
    assert task.spec == snapshot.tasks[BOX].spec


def test_dual_stack_network_is_rejected_on_a_node_without_ipv6() -> None:
    snapshot = with_box("a")
    node = snapshot.nodes[ME]
    node = replace(node, description=replace(node.description, lacks_ipv6=True))
    six = Network(NetworkId("six"), NetworkSpec("six", attachable=True, is_dual_stack=True))
    with pytest.raises(ClusterError, match="IPv6 is disabled"):
        decide(after(snapshot, PutNode(node), PutNetwork(six)), ME, connect("six"), 9.0)
