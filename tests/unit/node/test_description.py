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


def test_port_that_the_proxy_opens_during_the_scan_is_not_reported(
    port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    earlier_replies = [frozenset()]

    def proxy_ports(_run_root: Path) -> frozenset[tuple[str, int, int]]:
        return earlier_replies.pop() if earlier_replies else frozenset({("tcp", port, 4)})

    monkeypatch.setattr(description, "proxy_ports", proxy_ports)
    assert port not in {it.port for it in description.listening_ports(tmp_path)}
