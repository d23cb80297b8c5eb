"""Tests that tables are compared by identity, and that a restored snapshot shares equal specs."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from cluster.state.codec import decode_snapshot, encode_snapshot
from cluster.state.snapshot import differing
from tests.unit.control.world import World

VERSIONS = [(object(), object()) for _ in range(5)]
tables = st.dictionaries(st.integers(0, 4), st.integers(0, 1))


@given(tables, tables)
def test_differing_returns_added_replaced_and_removed_keys(
    old: dict[int, int], new: dict[int, int]
) -> None:
    before, after = ({key: VERSIONS[key][v] for key, v in t.items()} for t in (old, new))
    assert list(differing(before, after)) == [k for k in new | old if old.get(k) != new.get(k)]


def test_restored_replicas_share_their_spec() -> None:
    world = World()
    world.handle("cluster\nnode a\nservice web replicas=3\nservice db image=other\nrun")
    restored = decode_snapshot(encode_snapshot(world.snapshot))
    assert restored == world.snapshot
    assert restored.tasks.by_node == world.snapshot.tasks.by_node
    assert len({id(task.spec) for task in restored.tasks.values()}) == 2
