"""Tests of the driver's building blocks: namespaces, sysctls, netlink, nftables and host checks."""

import asyncio
import ctypes
import os
import resource
import signal
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from unittest import mock

import pytest

from dataplane.kernel import netns, preflight
from dataplane.kernel.host import firewalls, uplink
from dataplane.kernel.listeners import listening_programs, open_ports
from dataplane.kernel.netlink import dumps, nft_dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel, NetlinkError
from dataplane.kernel.netlink.rtnetlink import (
    create_bridge,
    list_links,
    set_address,
    set_link,
    set_route,
)
from dataplane.kernel.rules.nftables import (
    CommandNft,
    LibraryNft,
    Nft,
    NftError,
    OwnerNft,
    find_nft,
    shortened,
)


def own_namespace() -> int:
    return Path("/proc/thread-self/ns/net").stat().st_ino


def test_run_in_namespace_does_not_move_the_caller(place: Path) -> None:
    outside = own_namespace()
    inside = netns.run_in_namespace(place, own_namespace)

    assert inside == place.stat().st_ino
    assert inside != outside
    assert own_namespace() == outside


def test_exceptions_propagate_from_namespace_thread(place: Path) -> None:
    with pytest.raises(ZeroDivisionError):
        netns.run_in_namespace(place, lambda: 1 // 0)
    errors = netns.run_in_each([place], lambda path: path.rmdir(), threads_max=1)
    assert [type(error) for error in errors.values()] == [NotADirectoryError]


def test_socket_stays_in_its_namespace(place: Path) -> None:
    with (
        netns.open_socket_in(place, socket.AF_INET, socket.SOCK_DGRAM) as inside,
        pytest.raises(OSError, match="unreachable"),
    ):
        # No interface is up in that namespace, not even loopback.
        inside.connect(("198.18.0.1", 9))


def test_missing_namespace_is_an_error_and_leaves_nothing(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        netns.run_in_namespace(tmp_path / "none", own_namespace)
    (tmp_path / "plain").touch()
    assert not netns.is_namespace(tmp_path / "plain")
    assert not netns.is_namespace(tmp_path / "none")
    with pytest.raises(FileExistsError):
        netns.create_namespace(tmp_path / "plain")
    netns.delete_namespace(tmp_path / "plain")
    assert list(tmp_path.iterdir()) == []


def test_write_sysctl_applies_inside_namespace(place: Path) -> None:
    assert netns.run_in_namespace(place, lambda: netns.write_sysctl("net/ipv4/ip_forward", "1"))
    assert not netns.run_in_namespace(place, lambda: netns.write_sysctl("net/ipv4/none", "1"))
    read = Path("/proc/sys/net/ipv4/ip_forward").read_text
    assert netns.run_in_namespace(place, read) == "1\n"


def test_netlink_batch_raises_first_error_and_runs_the_rest(place: Path) -> None:
    def create() -> list[str]:
        with Channel() as channel, pytest.raises(NetlinkError, match="File exists"):
            channel.request(create_bridge("one"), create_bridge("one"), create_bridge("two"))
        return [name for _, name in socket.if_nameindex()]

    assert {"one", "two"} <= set(netns.run_in_namespace(place, create))


@pytest.mark.parametrize("kind", [LibraryNft, CommandNft])
def test_nft_commands_are_one_transaction(place: Path, kind: type[Nft]) -> None:
    nft = kind()

    def chains() -> list[tuple[int, str]]:
        with Channel(NETLINK_NETFILTER) as channel:
            return nft_dumps.read_chains(channel.dump(nft_dumps.list_chains()), "t")

    def run(commands: str, *, is_check: bool = False) -> list[tuple[int, str]]:
        netns.run_in_namespace(place, lambda: nft.run(commands, is_check=is_check))
        return netns.run_in_namespace(place, chains)

    assert run("table ip t {\n chain a {\n }\n}\n", is_check=True) == []
    assert run("table ip t {\n chain a {\n }\n}\n") == [(socket.AF_INET, "a")]
    with pytest.raises(NftError, match=r"No such file"):
        run("add chain ip t b\ndelete chain ip t c\n")
    assert netns.run_in_namespace(place, chains) == [(socket.AF_INET, "a")]


def test_preflight_passes_on_this_host() -> None:
    assert preflight.missing() == []


@pytest.mark.parametrize(("word", "module"), [("jhash", "nft_hash"), ("socket ", "nft_socket")])
def test_preflight_only_warns_about_a_kernel_without_an_optional_module(
    monkeypatch: pytest.MonkeyPatch, word: str, module: str
) -> None:
    real = find_nft()

    class WithoutModule:
        is_in_process = True

        def run(self, commands: str, *, is_check: bool = False) -> None:
            if word in commands:
                raise NftError("No such file or directory")
            assert real is not None
            real.run(commands, is_check=is_check)

    monkeypatch.setattr(preflight, "find_nft", WithoutModule)
    assert preflight.missing() == []
    assert any(module in warning for warning in preflight.degraded())


def test_preflight_blames_no_kernel_module_when_nft_cannot_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    program = tmp_path / "nft"
    program.write_text("#!/bin/sh\necho 'libjansson.so.4: cannot open' >&2\nexit 127\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(preflight, "find_nft", CommandNft)

    (message,) = preflight.missing()

    assert message.startswith("failed to use nftables: libjansson.so.4: cannot open")


FORWARD = "chain {name} {{ type filter hook forward priority 0; policy {policy}; }}"
OTHERS = {
    "the FORWARD chain of iptables-nft": (
        "ip filter",
        FORWARD.format(name="FORWARD", policy="drop"),
        "mine",
    ),
    "ufw": ("ip filter", FORWARD.format(name="FORWARD", policy="drop"), "ufw-user-forward"),
    "firewalld": ("inet firewalld", FORWARD.format(name="any", policy="accept"), "trusted"),
    "the nftables chain inet mine fw": (
        "inet mine",
        FORWARD.format(name="fw", policy="drop"),
        "mine",
    ),
}


@pytest.mark.parametrize("firewall", OTHERS)
def test_blocking_firewall_is_reported_until_ingress_is_allowed(place: Path, firewall: str) -> None:
    table, forward, chain = OTHERS[firewall]

    def run(commands: str) -> list[str]:
        LibraryNft().run(commands)
        return firewalls.find_conflicts()

    accepting = FORWARD.format(name="FORWARD", policy="accept")
    own = f"table ip hivewire {{ {FORWARD.format(name='forward', policy='drop')}\n }}\n"
    assert (
        netns.run_in_namespace(place, lambda: run(f"table ip x {{ {accepting}\n }}\n{own}")) == []
    )
    findings = netns.run_in_namespace(
        place, lambda: run(f"table {table} {{ {forward}\n chain {chain} {{ }}\n }}\n")
    )
    assert [line.partition(" drops ")[0] for line in findings] == [firewall]
    accept_rule = f'add rule {table} {chain} iifname "vx-ing" accept'
    assert netns.run_in_namespace(place, lambda: run(accept_rule)) == []


@pytest.mark.parametrize(
    "rules", ["ip saddr 192.0.2.1 drop", "meta mark set 1", "accept; drop", "return; reject"]
)
def test_firewall_that_accepts_by_default_is_not_reported(place: Path, rules: str) -> None:
    forward = "chain fw { type filter hook forward priority 0; jump user; }"
    table = f"table inet mine {{ chain unused {{ drop; }}; chain user {{ {rules}; }}; {forward}; }}"
    netns.run_in_namespace(place, lambda: LibraryNft().run(table))
    assert netns.run_in_namespace(place, firewalls.find_conflicts) == []


def test_suggested_nft_command_resolves_the_conflict(place: Path) -> None:
    def repair() -> list[str]:
        drop = FORWARD.format(name="fw", policy="drop")
        LibraryNft().run(f"table inet mine {{ {drop}\n }}\n")
        for line in firewalls.find_conflicts():
            for command in line.partition("As root: ")[2].split(" && "):
                LibraryNft().run(command.removeprefix("nft '").removesuffix("'"))
        return firewalls.find_conflicts()

    assert netns.run_in_namespace(place, repair) == []


def test_preflight_leaves_no_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))  # parallel tests run the check too
    assert preflight.missing() == []
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()


def test_own_addresses_include_secondary_addresses(place: Path) -> None:
    def add() -> dict[str, tuple[str, ...]]:
        with Channel() as channel:
            channel.request(create_bridge("own", mtu=1234))
            (link,) = [
                link for link in dumps.read_links(channel.dump(list_links()))
                if link.name == "own"
            ]  # fmt: skip
            for address in ("198.18.9.1", "198.18.9.2", "192.0.2.1"):
                channel.request(set_address(link.index, IPv4Address(address), 24))
        assert uplink.device_mtu(IPv4Address("198.18.9.2")) == 1234
        assert uplink.device_mtu(IPv4Address("203.0.113.9")) == 1234  # an address behind NAT
        return uplink.own_addresses()

    assert netns.run_in_namespace(place, add)["own"][0] == "198.18.9.1"
    assert set(netns.run_in_namespace(place, uplink.own_addresses)["own"]) == {
        "198.18.9.1", "198.18.9.2", "192.0.2.1",
    }  # fmt: skip


def test_nft_program_is_the_fallback_without_the_library(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mock.patch.object(ctypes, "CDLL", side_effect=OSError):
        assert isinstance(find_nft(), CommandNft)
        monkeypatch.setenv("PATH", str(tmp_path))
        assert find_nft() is None
    with pytest.raises(NftError, match="failed to run nft"):
        CommandNft().run("")


def test_nft_error_is_one_printable_line() -> None:
    assert shortened("did you mean\n  '\x1b[2J'") == "did you mean '?[2J'"


def test_nft_commands_do_not_run_without_private_descriptors(place: Path) -> None:
    """The library would abort a daemon that has many open files."""
    with mock.patch("dataplane.kernel.rules.nftables.libc") as libc:
        libc().syscall.return_value = -1
        with pytest.raises(OSError, match="close_range"):
            netns.run_in_namespace(place, lambda: LibraryNft().run("add table ip t"))


def test_nft_commands_print_nothing(place: Path, capfd: pytest.CaptureFixture[str]) -> None:
    netns.run_in_namespace(place, lambda: LibraryNft().run("add table ip t"))
    netns.run_in_namespace(place, lambda: LibraryNft().run("list ruleset"))
    ctypes.CDLL(None).fflush(None)

    assert capfd.readouterr().out == ""


def test_nft_commands_run_with_over_1024_open_files(place: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 4096), hard))
    with ExitStack() as stack, Path("/dev/null").open() as first:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        for _ in range(1100):
            stack.callback(os.close, os.dup(first.fileno()))
        netns.run_in_namespace(place, lambda: LibraryNft().run("table ip t {\n}\n"))
        netns.run_in_namespace(place, lambda: OwnerNft("add table ip u")).close()
        assert not first.closed
        os.fstat(first.fileno())


def test_nft_context_is_freed_after_a_rejected_transaction(place: Path) -> None:
    """The context's socket shows that, but only until its thread ends."""
    is_open: list[bool] = []

    class WatchedNft(LibraryNft):
        def run_in_this_thread(self, commands: str, *, is_check: bool) -> None:
            with pytest.raises(NftError):
                super().run_in_this_thread(commands, is_check=is_check)
            is_open.append(Path("/proc/thread-self/fd/3").is_socket())

    netns.run_in_namespace(place, lambda: WatchedNft().run("delete table ip absent"))

    assert is_open == [False]


def test_context_of_an_owner_is_freed_if_its_first_transaction_is_rejected(place: Path) -> None:
    """The flush guard tries again, so each attempt would leak one."""
    is_open: list[bool] = []

    class WatchedThread(ThreadPoolExecutor):
        def __exit__(self, *_error: object) -> None:
            is_open.append(self.submit(Path("/proc/thread-self/fd/3").is_socket).result())
            self.shutdown()

    with (
        mock.patch("dataplane.kernel.rules.nftables.ThreadPoolExecutor", WatchedThread),
        pytest.raises(NftError),
    ):
        netns.run_in_namespace(place, lambda: OwnerNft("delete table ip absent"))

    assert is_open == [False]


def test_later_nft_commands_load_no_library(place: Path) -> None:
    """Each `CDLL` leaves a class behind until the daemon's next garbage collection."""
    nft = LibraryNft()
    netns.run_in_namespace(place, lambda: nft.run("add table ip first"))
    with mock.patch.object(ctypes, "CDLL", wraps=ctypes.CDLL) as load:
        netns.run_in_namespace(place, lambda: nft.run("add table ip second"))
    load.assert_not_called()


async def test_event_loop_gets_a_signal_that_arrives_during_an_nft_command() -> None:
    class SignaledNft(LibraryNft):
        def run_in_this_thread(self, *_: object, **__: object) -> None:
            # This signals the process, but the kernel prefers the thread with this ID.
            os.kill(threading.get_native_id(), signal.SIGUSR2)

    loop, received = asyncio.get_running_loop(), asyncio.Event()
    loop.add_signal_handler(signal.SIGUSR2, received.set)
    try:
        SignaledNft().run("")
        await asyncio.wait_for(received.wait(), 5)
    finally:
        loop.remove_signal_handler(signal.SIGUSR2)


def test_open_ports_lists_only_listening_sockets(place: Path) -> None:
    def open_some() -> list[socket.socket]:
        with Channel() as channel:
            channel.request(set_link(1))
        listening = socket.create_server(("0.0.0.0", 80), family=socket.AF_INET)
        unreachable = socket.create_server(("127.0.0.1", 81), family=socket.AF_INET)
        client = socket.create_connection(("127.0.0.1", 80))
        datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        datagrams.bind(("0.0.0.0", 53))
        return [listening, unreachable, client, datagrams]

    with ExitStack() as stack:
        for opened in netns.run_in_namespace(place, open_some):
            stack.enter_context(opened)
        assert open_ports(place) == {("tcp", 80), ("udp", 53)}


@pytest.mark.promise("node-shares")
def test_task_cannot_make_the_daemon_read_all_its_sockets(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dataplane.kernel.listeners.TASK_SOCKETS_MAX", 10)
    with ExitStack() as stack:
        for port in range(1000, 1300):
            flood = netns.open_socket_in(place, socket.AF_INET, socket.SOCK_DGRAM)
            stack.enter_context(flood).bind(("0.0.0.0", port))
        server = netns.open_socket_in(place, socket.AF_INET6, socket.SOCK_DGRAM)
        stack.enter_context(server).bind(("::", 53))
        found = open_ports(place)
    assert len(found) == 11
    assert ("udp", 53) in found


def test_own_networks_include_addresses_and_routes(place: Path) -> None:
    def use() -> tuple[IPv4Network, ...]:
        with Channel() as channel:
            channel.request(create_bridge("own"), create_bridge("hw-gw"))
            own, ours = socket.if_nametoindex("own"), socket.if_nametoindex("hw-gw")
            channel.request(
                set_address(own, IPv4Address("198.18.9.1"), 24),
                set_address(ours, IPv4Address("198.18.10.1"), 24),
                set_link(own),
                set_link(ours),
                set_route(IPv4Network("100.100.100.100/32"), index=own),
                set_route(IPv4Network("0.0.0.0/1"), index=own),
            )
        return uplink.own_networks()

    found = netns.run_in_namespace(place, use)
    assert found == (IPv4Network("100.100.100.100/32"), IPv4Network("198.18.9.0/24"))


def test_listening_programs_names_other_processes() -> None:
    program = "import socket; s = socket.create_server(('127.0.0.1', 0)); "
    program += "print(s.getsockname()[1], flush=True); input()"
    with (
        subprocess.Popen(
            ["python3", "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as other,
        socket.create_server(("127.0.0.1", 0)) as own,
    ):
        assert other.stdout is not None
        port = int(other.stdout.readline())
        found = {(it.protocol, it.port): name for it, name in listening_programs().items()}
        other.communicate("\n")
        assert found["tcp", port].startswith("python3")
        assert ("tcp", own.getsockname()[1]) not in found
