"""A deployment rejects the settings that a deployed network cannot get."""

from pathlib import Path

import pytest

from tests.unit.client.conftest import Shell

pytestmark = pytest.mark.promise("checked-deployment")
SUBNET = "ipam: {config: [{subnet: 10.5.0.0/24%s}]}"
DUAL_STACK = "enable_ipv6: true, ipam: {config: [{subnet: '%s'}]}"


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


async def deploy(shell: Shell, network: str, code: int = 0) -> str:
    text = f"services: {{a: {{image: host, command: a}}}}\nnetworks: {{default: {{{network}}}}}"
    Path("compose.yaml").write_text(text)  # noqa: ASYNC240
    return await shell.run("stack", "deploy", "--detach", "x", code=code)


@pytest.mark.parametrize(
    ("old", "new", "setting"),
    [
        ("", SUBNET % "", "10.5.0.0/24"),
        (SUBNET % "", SUBNET.replace("10.5", "10.6") % "", "10.6.0.0/24"),
        (SUBNET % "", SUBNET % "}, {subnet: 10.6.0.0/24", "10.6.0.0/24"),
        (SUBNET % "}, {subnet: 10.6.0.0/24", SUBNET % "", "10.6.0.0/24"),
        (SUBNET % "", SUBNET % ", gateway: 10.5.0.9", "10.5.0.9"),
        (SUBNET % "", SUBNET % ", ip_range: 10.5.0.128/25", "10.5.0.128/25"),
        (SUBNET % "", SUBNET % ", aux_addresses: {printer: 10.5.0.7}", "10.5.0.7"),
        ("", "enable_ipv6: true", "EnableIPv6"),
        ("enable_ipv6: true", "", "EnableIPv6"),
        ("enable_ipv6: true", DUAL_STACK % "fd00:1::/64", "fd00:1::/64"),
        ("", "ipam: {driver: plugin}", "plugin"),
        ("", "labels: {team: a}", "team"),
    ],
)
async def test_new_setting_is_rejected(shell: Shell, old: str, new: str, setting: str) -> None:
    await deploy(shell, old)
    error = await deploy(shell, new, code=1)
    assert "a network cannot be changed" in error
    assert setting in error


async def test_renamed_network_gets_its_new_subnet(shell: Shell) -> None:
    await deploy(shell, "")
    assert "another `name`" in await deploy(shell, SUBNET % "", code=1)
    await deploy(shell, "name: moved, " + SUBNET % "")
    assert "10.5.0.0/24" in await shell.run("network", "inspect", "moved")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (SUBNET % ", gateway: 10.5.0.9, ip_range: 10.5.0.0/25, aux_addresses: {a: 10.5.0.7}", None),
        (DUAL_STACK % "FD00:0001::/64", None),
        (SUBNET % "", SUBNET % ", gateway: 10.5.0.1"),
        (SUBNET % "" + ", labels: {team: a}", ""),
    ],
)
async def test_network_that_has_all_requested_settings_is_unchanged(
    shell: Shell, old: str, new: str | None
) -> None:
    await deploy(shell, old)
    assert "unchanged network" in await deploy(shell, old if new is None else new)
