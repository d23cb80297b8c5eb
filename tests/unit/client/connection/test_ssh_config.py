"""The real ssh's view of our commands, under settings that users have in ssh_config(5)."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from cluster.client.connection.ssh_address import SshAddress
from cluster.client.connection.ssh_tunnel import SshTunnel
from cluster.client.errors import CliError
from cluster.client.provision.ssh import connect

TUNNEL_ONLY = "SessionType none\nStdinNull yes\nForkAfterAuthentication yes\n"


@pytest.fixture
def effective(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make ssh fail instead of connecting, and return the file with the settings of its runs."""
    config, output, wrapper = tmp_path / "config", tmp_path / "output", tmp_path / "ssh"
    config.write_text("RemoteCommand tmux attach\nClearAllForwardings yes\n" + TUNNEL_ONLY)
    ssh = shutil.which("ssh")
    wrapper.write_text(
        f'#!/bin/sh\n[ "$1" != -G ] || exec {ssh} -F {config} "$@"\n'
        f'{ssh} -G -F {config} "$@" >>{output} 2>&1\nexit 255\n'
    )
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return output


def test_provisioning_overrides_the_remote_command(effective: Path) -> None:
    with pytest.raises(CliError, match="ssh failed"), connect("node", (), str):
        pass
    assert "Cannot execute" not in effective.read_text()
    assert "hostname node\n" in effective.read_text()
    assert not set(TUNNEL_ONLY.lower().splitlines()) & set(effective.read_text().splitlines())


def test_tunnel_keeps_its_forwarding(effective: Path) -> None:
    with closing(SshTunnel(SshAddress("", "node", "", ""))) as tunnel, pytest.raises(CliError):
        tunnel.connect()
    assert "\nlocalforward " in effective.read_text()
    assert not set(TUNNEL_ONLY.lower().splitlines()) & set(effective.read_text().splitlines())
