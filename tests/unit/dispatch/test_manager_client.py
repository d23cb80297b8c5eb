"""A node explains the responses of a manager that runs the previous release."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from cluster.control.standalone import UpdateContainer
from cluster.dispatch import manager_client
from cluster.model.errors import FailedPreconditionError, InvalidArgumentError
from cluster.model.ids import TaskId


async def test_unknown_container_operation_asks_to_finish_the_upgrade(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    response = InvalidArgumentError("malformed request: a call about no container")
    monkeypatch.setattr(manager_client, "call", AsyncMock(side_effect=response))
    client = manager_client.ManagerClient(Mock(), Mock())
    with pytest.raises(FailedPreconditionError, match="finish the upgrade first"):
        await client.change_container([Mock()], UpdateContainer(TaskId("box"), "new"))
