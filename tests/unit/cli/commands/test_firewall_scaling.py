"""A request that changes nothing and is no deployment leaves an earlier release's port open."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cluster.state.changes import PutService
from tests.unit.cli.conftest import Shell


@pytest.mark.parametrize("command", ["service scale -d web=1", "service rollback -d web"])
async def test_port_stays_open_if_scaling_or_a_rollback_keeps_the_spec(
    shell: Shell, command: str
) -> None:
    await shell.run("service", "create", "-d", "--name", "web", "-p", "8080:80", "host", "true")
    (service,) = shell.backend.snapshot().services.values()
    old = replace(service, previous_spec=service.spec, follows_firewall=False)
    await shell.backend.propose([PutService(old, service.meta.version)])
    await shell.run(*command.split())
    assert not shell.backend.snapshot().services[service.id].follows_firewall
