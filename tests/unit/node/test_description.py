"""A node reports the ports of other programs, and never its own."""

import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.node.member import description


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """Yield a port on which only another process listens."""
    monkeypatch.setattr(description, "MACHINE_FACTS_MAX", None)  # other tests open many ports
    with socket.create_server(("127.0.0.1", 0)) as server:
        number = server.getsockname()[1]
        holder = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[server.fileno()])
    with holder:
        yield number


def test_port_of_another_program_is_reported(port: int, tmp_path: Path) -> None:
    found = description.listening_ports(tmp_path)
    assert [it.program for it in found if it.port == port] == ["cat"]


@pytest.mark.parametrize("proxy_has_it", [(False, True), (True, False)], ids=["gains", "loses"])
def test_port_that_the_proxy_gains_or_loses_during_the_scan_is_not_reported(
    port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, proxy_has_it: tuple[bool, bool]
) -> None:
    replies = (frozenset({("tcp", port, 4)} if it else ()) for it in proxy_has_it)
    monkeypatch.setattr(description, "proxy_ports", lambda _run_root: next(replies))
    assert port not in {it.port for it in description.listening_ports(tmp_path)}
