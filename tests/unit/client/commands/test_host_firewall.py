"""Deployments and problems name the ports that a firewall denies, and an upgrade closes none."""

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.control.problem_rules.observations import Observations
from cluster.control.problems import find_problems
from cluster.model.faults import Fault, FaultKind, bounded_faults
from cluster.model.problems import Problem
from cluster.model.service import HOST_FIREWALLS, Endpoint, Service
from cluster.state.changes import AllocateService, PutNode, PutService
from cluster.state.firewall import denial_faults, read_denied_untrusted
from dataplane.firewall import Admitted, DeniedPorts
from tests.support.remedies import Remedy
from tests.unit.client.conftest import Shell

UFW = DeniedPorts("ufw", 4, "tcp", Admitted.NOBODY, ((1, 21), (23, 65535)))
OPEN_IT = "`sudo ufw allow 8080/tcp`"
CREATE = "service create -d --name web -p 8080:80 host true"


async def run(shell: Shell, command: str) -> str:
    return await shell.run(*command.split())


async def report(shell: Shell, *denied: DeniedPorts) -> None:
    (node,) = shell.backend.snapshot().nodes.values()
    description = replace(node.description, faults=bounded_faults(denial_faults(denied)))
    await shell.backend.propose(
        [PutNode(replace(node, description=description), node.meta.version)]
    )


def stored(shell: Shell) -> Service:
    (service,) = shell.backend.snapshot().services.values()
    return service


async def problems(shell: Shell) -> list[Problem]:
    service = stored(shell)
    allocation = AllocateService(service.id, Endpoint(service.spec.ports), service.meta.version)
    await shell.backend.propose([allocation])
    found = find_problems(shell.backend.snapshot(), Observations(shell.backend.now()))
    return [it for it in found if it.kind in ("port-closed", "firewall-bypassed")]


async def make_old(shell: Shell) -> None:
    """Turn the service into one that an earlier release has stored."""
    service = stored(shell)
    old = replace(service, follows_firewall=False)
    await shell.backend.propose([PutService(old, service.meta.version)])


@pytest.mark.parametrize(
    ("denied", "options", "is_named"),
    [
        (UFW, "", True),
        (replace(UFW, version=6), "", True),
        (replace(UFW, protocol="udp"), "", False),
        (replace(UFW, ranges=((1, 8079), (8081, 65535))), "", False),
        (replace(UFW, admitted=Admitted.LISTED), "", False),
        (replace(UFW, admitted=Admitted.TRUSTED), "", True),
        (replace(UFW, admitted=Admitted.TRUSTED), "-l hivewire.port.8080.from=10.0.0.0/8", False),
        (UFW, "-l hivewire.port.8080.from=10.0.0.0/8", True),
        (UFW, "-l hivewire.port.8080.address=127.0.0.1", False),
        (replace(UFW, version=6), "-l hivewire.port.8080.address=0.0.0.0", False),
    ],
)
async def test_deployment_and_problem_name_the_command_unless_the_denial_is_intended(
    shell: Shell, denied: DeniedPorts, options: str, *, is_named: bool
) -> None:
    await report(shell, denied)
    assert (OPEN_IT in await run(shell, CREATE.replace("-d", f"-d {options}"))) is is_named
    assert stored(shell).follows_firewall
    assert [OPEN_IT in it.remedy for it in await problems(shell)] == [True] * is_named


@pytest.mark.promise("host-firewall")
@pytest.mark.remedy("firewall-bypassed")
async def test_port_of_an_earlier_release_is_a_problem_until_it_is_deployed(shell: Shell) -> None:
    await run(shell, CREATE)
    await run(shell, "service update -d --env-add A=1 web")
    await make_old(shell)
    assert await problems(shell) == []
    await report(shell, replace(UFW, admitted=Admitted.LISTED))
    for command in ("service rollback -d web", "service scale -d web=2"):
        await run(shell, command)
        assert not stored(shell).follows_firewall
    (found,) = await problems(shell)
    assert (found.kind, OPEN_IT in found.remedy) == ("firewall-bypassed", True)

    version = stored(shell).spec_version
    command = Remedy(found.remedy).command("hivewire service update")
    await run(shell, f"{command.removeprefix('hivewire ')} -d")
    assert (stored(shell).follows_firewall, stored(shell).spec_version) == (True, version)
    assert await problems(shell) == []
    await run(shell, "service rollback -d web")
    assert stored(shell).follows_firewall


async def test_unchanged_stack_is_deployed_only_if_that_closes_a_port(
    shell: Shell, tmp_path: Path
) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text("services: {web: {image: host, command: [sleep], ports: ['8080:80']}}")
    deploy = f"stack deploy -d -c {file} shop"
    await run(shell, deploy)
    await make_old(shell)
    assert await problems(shell) == []
    await run(shell, deploy)
    assert not stored(shell).follows_firewall

    await report(shell, UFW)
    version = stored(shell).spec_version
    assert OPEN_IT in await run(shell, deploy)
    assert (stored(shell).follows_firewall, stored(shell).spec_version) == (True, version)


async def test_port_bypasses_the_firewall_while_a_node_has_the_previous_release(
    outside: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.fakes.backend.LEVEL", HOST_FIREWALLS.level - 1)
    await run(outside, "swarm init")
    await run(outside, CREATE)
    await run(outside, "service update -d --env-add A=1 web")
    assert not stored(outside).follows_firewall


@given(st.lists(st.tuples(st.integers(1, 65535), st.integers(1, 65535)), min_size=1, max_size=99))
def test_report_reaches_the_managers_intact(ranges: list[tuple[int, int]]) -> None:
    sent = replace(UFW, firewall="nft/inet/filter/input", ranges=tuple(ranges))
    read = [read_denied_untrusted(it.subject) for it in bounded_faults(denial_faults([sent]))]
    assert {span for it in read if it for span in it.ranges} == set(ranges)


@given(st.text() | st.from_regex(r"nft/inet/.{1,4}/.{1,4}", fullmatch=True))
def test_worker_cannot_put_its_own_command_into_a_remedy(firewall: str) -> None:
    fault = Fault(FaultKind.PORTS_DENIED, f"{firewall}:4:tcp:nobody:1-9")
    if (denied := read_denied_untrusted(fault.subject)) is not None and firewall != "firewalld":
        words = denied.opening_command(9).split(" ")
        assert words[1] in ("nft", "ufw") or "tables-" in words[1]
        assert all(
            it.strip("-").translate(dict.fromkeys(map(ord, "_./-"), "x")).isalnum() for it in words
        )
