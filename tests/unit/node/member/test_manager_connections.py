"""The addresses at which a node has reached its managers."""

from __future__ import annotations

from random import Random
from unittest.mock import AsyncMock

from cluster.dispatch.manager_client import ManagerClient
from cluster.dispatch.messages import ManagerAddress
from cluster.model.ids import ClusterId, NodeId
from cluster.node.member.manager_connections import ManagerConnections
from cluster.node.storage.state_file import MembershipRecord

HOST = "203.0.113.1"


async def test_manager_is_forgotten_when_another_answers_at_its_join_address() -> None:
    first, second = f"{HOST}:2377", f"{HOST}:2378"
    record = MembershipRecord(
        ClusterId("cluster"),
        NodeId("worker"),
        listen="0.0.0.0:2377",
        address="192.0.2.1",
        control_port=2377,
        data_address="192.0.2.1",
        device="eth0",
        data_device="eth0",
        managers=(),
        names=(first, second),
    )
    managers = ManagerConnections(AsyncMock(ManagerClient), record, lambda _: None, Random(1))
    for node, address in (("old", first), ("neighbor", second), ("new", first)):
        await managers.open_session(ManagerAddress(NodeId(node), address), 0.0)
    assert managers.join_hosts == {"neighbor": HOST, "new": HOST}
