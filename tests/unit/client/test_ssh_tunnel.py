"""The options of the SSH login. `tests/tutorial` uses a real server."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from cluster.client.errors import DaemonUnreachableError
from cluster.client.ssh_address import parse_ssh_address
from cluster.client.ssh_tunnel import SshTunnel


def test_login_does_not_prompt_after_ctrl_c(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "ssh").write_text(f'#!/bin/sh\necho "$@" >{tmp_path}/arguments\n')
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))

    def may_prompt() -> bool:
        tunnel = SshTunnel(parse_ssh_address("ssh://node"))
        with closing(tunnel), pytest.raises(DaemonUnreachableError):
            tunnel.connect()
        return "BatchMode" not in (tmp_path / "arguments").read_text()

    assert may_prompt()
    try:
        raise KeyboardInterrupt  # noqa: TRY301
    except KeyboardInterrupt:
        assert not may_prompt()
