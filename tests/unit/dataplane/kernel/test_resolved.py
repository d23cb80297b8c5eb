"""The settings that an attached host's interface gets in systemd-resolved."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from dataplane.kernel.guests import resolved


def test_link_overrides_global_settings_before_it_gets_its_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "resolvectl"
    program.write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/calls\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(resolved, "_is_running_here", lambda: True)
    monkeypatch.setattr(resolved, "TIMEOUT_S", None)

    resolved.route_queries("hwg-shop", SimpleNamespace(domain="shop", gateway="10.0.1.1"))

    *settings, server = (tmp_path / "calls").read_text().splitlines()
    assert server == "dns hwg-shop 10.0.1.1"
    assert set(settings) == {
        "default-route hwg-shop no",
        "dnsovertls hwg-shop no",
        "dnssec hwg-shop no",
        "domain hwg-shop ~shop.hivewire.internal",
    }
