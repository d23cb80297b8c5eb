"""A request that changes nothing and is no deployment leaves an earlier release's port open."""

from __future__ import annotations

import pytest

from tests.unit.cli.commands.test_host_firewall import CREATE, make_old, run, stored
from tests.unit.cli.conftest import Shell


@pytest.mark.parametrize("command", ["service scale -d web=1", "service rollback -d web"])
async def test_port_stays_open_if_scaling_or_a_rollback_keeps_the_spec(
    shell: Shell, command: str
) -> None:
    await run(shell, CREATE)
    await run(shell, "service update -d web")  # the previous spec is now the current one
    await make_old(shell)
    await run(shell, command)
    assert not stored(shell).follows_firewall
