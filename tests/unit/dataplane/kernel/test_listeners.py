"""Listing the host's ports costs little for the proxy's sockets, and rarely scans processes."""

import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from dataplane.driver import Listener
from dataplane.kernel import listeners
from dataplane.kernel.listeners import listening_programs, own_listeners


def test_only_the_ignored_sockets_are_skipped() -> None:
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
        ignored, kept = (server.getsockname()[1] for server in servers)
        found = own_listeners(ignored={("tcp", ignored, 4), ("tcp", kept, 6), ("udp", kept, 4)})
    assert {("tcp", ignored, 4), ("tcp", kept, 4)} & {it.socket for it in found} == {
        ("tcp", kept, 4)
    }


def test_kernel_omits_exactly_the_ignored_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    read = listeners.read_listeners
    monkeypatch.setattr(listeners, "read_listeners", lambda dump, name, _: read(dump, name))
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        for ranges, is_listed in (
            ([range(1, 40), range(port - 40, port), range(port + 1, port + 40)], True),
            ([range(1, 40), range(port - 40, port + 1)], False),
            ([range(port, port + 40), range(port + 50, port + 90)], False),
        ):
            ignored = {("tcp", number, 4) for each in ranges for number in each if number < 65536}
            found = {it.socket for it in own_listeners(ignored=ignored)}
            assert (("tcp", port, 4) in found) is is_listed


def test_processes_are_scanned_only_when_the_sockets_change() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        own = ("tcp", server.getsockname()[1], 4)

        def is_wanted(listener: Listener) -> bool:
            return listener.socket == own

        assert not listening_programs(is_wanted=is_wanted)
        with pytest.MonkeyPatch.context() as patch:
            patch.delattr(Path, "glob")
            assert not listening_programs(is_wanted=is_wanted)


def test_own_port_is_omitted_after_a_lower_descriptor_was_closed() -> None:
    """The listing of /proc/self/fd takes the free number, and is gone when the links are read."""
    with socket.socket() as session, socket.create_server(("127.0.0.1", 0)) as server:
        own = ("tcp", server.getsockname()[1], 4)
        session.close()
        assert not listening_programs(is_wanted=lambda it: it.socket == own)
