"""Differences between versions of the cluster info."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from cluster.dispatch.cluster_info import difference, patch
from cluster.dispatch.messages import encode
from cluster.model.assignment import ClusterInfo, NodeInfo
from cluster.model.ids import ClusterId, NodeId
from cluster.model.node import NodeState, Role


def node(number: int, state: NodeState = NodeState.READY) -> NodeInfo:
    name = f"n{number:03}"
    return NodeInfo(NodeId(name), number, name, Role.WORKER, state, "::1", 7946, "::1", "")


nodes = st.dictionaries(st.integers(0, 9), st.sampled_from(NodeState)).map(
    lambda states: tuple(node(number, states[number]) for number in sorted(states))
)
facts = st.builds(ClusterInfo, st.just(ClusterId("c")), nodes, data_path_port=st.integers(1, 2))


@given(facts, facts)
def test_patch_reproduces_the_new_cluster_info(old: ClusterInfo, new: ClusterInfo) -> None:
    change = difference(old, new)
    assert patch(old, change) == new
    assert set(change.nodes) == set(new.nodes) - set(old.nodes)


def test_difference_size_is_independent_of_cluster_size() -> None:
    sizes = set[int]()
    for count in (3, 300):
        old = tuple(map(node, range(count)))
        new = (node(0, NodeState.DOWN), *old[1:])
        change = difference(ClusterInfo(ClusterId("c"), old), ClusterInfo(ClusterId("c"), new))
        sizes.add(len(encode(change)))
    assert len(sizes) == 1
