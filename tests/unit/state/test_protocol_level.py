"""The protocol level keeps new features away from older nodes, and older nodes away from them."""

from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated, ClassVar, cast

import msgspec
import pytest

from cluster.consensus.errors import StorageError
from cluster.consensus.members import CommandEntry
from cluster.consensus.sessions import Sessions
from cluster.model import protocol_level
from cluster.model.errors import FailedPreconditionError
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.model.ids import NodeId, ServiceId
from cluster.model.node import Node, NodeDescription, NodeSpec, NodeState, Role
from cluster.model.protocol_level import Since, check_features, without_newer_fields
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.state.apply import apply
from cluster.state.changes import Change, DeleteNode, DescribeNode, PutNode, PutService
from cluster.state.codec import encode_changes, encode_snapshot
from cluster.state.snapshot import Snapshot
from cluster.store.proposer import Proposer
from cluster.store.replica import Replica
from tests.fakes.consensus import LocalConsensus

pytestmark = pytest.mark.promise("rolling-upgrade")


class Color(StrEnum):
    RED = "red"
    BLUE = "blue"

    @property
    def since(self) -> Since | None:
        return Since(2, "blue") if self is Color.BLUE else None


class Part(msgspec.Struct, frozen=True):
    weight: Annotated[int, Since(2, "weights")] = 1
    color: Color = Color.RED


@dataclass(frozen=True)
class Whole:
    parts: dict[str, tuple[Part, ...]] = field(default_factory=dict)
    tags: Annotated[list[str], Since(3, "tags")] = field(default_factory=list)


@dataclass(frozen=True)
class NewChange:
    since: ClassVar[Since] = Since(2, "new changes")


@dataclass(frozen=True, slots=True)
class NewSpec(ServiceSpec):
    weight: Annotated[int, Since(2, "weights")] = 0


@pytest.fixture
def _level_3(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol_level, "LEVEL", 3)


def joined(index: int, level: int) -> PutNode:
    description = NodeDescription(f"n{index}", protocol_level=level)
    node_id, spec = NodeId(f"n{index}"), NodeSpec(Role.WORKER)
    return PutNode(Node(node_id, spec, description, index, state=NodeState.DOWN))


def described(index: int, level: int) -> DescribeNode:
    node = joined(index, level).node
    return DescribeNode(node.id, node.description, "", node.gossip_port, "", "")


def after(*changes: Change) -> Snapshot:
    return apply(Snapshot(), changes, 1)


def test_level_is_the_lowest_of_all_nodes() -> None:
    mixed = (joined(1, 1), joined(2, 1), described(1, 2))
    assert after(*mixed).level == 1
    assert after(*mixed, described(2, 999)).level == 2
    assert after(*mixed, DeleteNode(NodeId("n2"))).level == 2
    assert after(joined(1, 2), DeleteNode(NodeId("n1"))).level == 2


def test_node_may_be_downgraded_until_the_level_rises() -> None:
    assert after(joined(1, 1), joined(2, 2), described(2, 1), described(1, 2)).level == 1


@pytest.mark.parametrize("older", [joined(2, 1), joined(1, 1), described(1, 1)])
def test_older_node_is_rejected_if_the_level_rose_first(older: Change) -> None:
    with pytest.raises(FailedPreconditionError, match="needs level 2: upgrade the node"):
        after(joined(1, 1), described(1, 2), older)


@pytest.mark.usefixtures("_level_3")
@pytest.mark.parametrize(
    ("value", "feature", "level"),
    [
        ([Whole({"a": (Part(), Part(weight=0))})], "weights", 2),
        (Whole({"a": (Part(color=Color.BLUE),)}), "blue", 2),
        (Whole(tags=["a"]), "tags", 3),
        ((NewChange(),), "new changes", 2),
    ],
)
def test_feature_is_rejected_below_its_level(value: object, feature: str, level: int) -> None:
    with pytest.raises(FailedPreconditionError, match=f"support {feature}: finish the upgrade"):
        check_features(value, level - 1)
    check_features(value, level)
    check_features(value, 0)


@pytest.mark.usefixtures("_level_3")
def test_default_values_need_no_level() -> None:
    check_features(Whole({"a": (Part(),)}), 1)


@pytest.mark.usefixtures("_level_3")
def test_reported_field_is_reset_below_its_level() -> None:
    assert without_newer_fields(Whole({"a": ()}, ["a"]), 2) == Whole({"a": ()})
    assert without_newer_fields(Whole(tags=["a"]), 3).tags == ["a"]


@pytest.mark.usefixtures("_level_3")
async def test_proposer_rejects_a_feature_until_the_last_node_is_upgraded() -> None:
    replica = Replica()
    proposer = Proposer(LocalConsensus(replica), replica)
    await proposer.propose([joined(1, 1), joined(2, 2)])
    change = PutService(Service(ServiceId("s"), NewSpec("s", TaskSpec("image"), weight=1)))
    with pytest.raises(FailedPreconditionError, match="weights"):
        await proposer.propose([change])
    assert not replica.snapshot().services
    await proposer.propose([described(1, 2)])
    await proposer.propose([change])


def test_manager_stops_when_the_log_passes_its_level() -> None:
    sessions = Sessions(Replica(), sessions_max=1)
    sessions.open(1)
    command = encode_changes([joined(1, protocol_level.LEVEL + 1)])
    with pytest.raises(StorageError, match="install the release that the other nodes run"):
        sessions.apply(2, CommandEntry(1, 1, 1, command))


def test_manager_refuses_a_snapshot_above_its_level() -> None:
    newer = Snapshot(level=protocol_level.LEVEL + 1)
    state = encode_snapshot(replace(newer, nodes={NodeId("n"): cast("Node", "a newer format")}))
    with pytest.raises(StorageError, match="install the release that the other nodes run"):
        Sessions(Replica(), sessions_max=1).restore(msgspec.msgpack.encode(((), state)))


def test_level_rises_before_the_cluster_object_exists() -> None:
    assert after(joined(1, 2), described(1, 3)).level == 3


def test_node_reports_no_fault_that_an_older_manager_would_reject() -> None:
    known, new = Fault(FaultKind.BACKUP_FAILED), Fault(FaultKind.PORTS_DENIED)
    board = FaultBoard()
    board.set("test", [known, new])
    assert board.reportable(3) == (known,)
    assert board.reportable(4) == (known, new)
