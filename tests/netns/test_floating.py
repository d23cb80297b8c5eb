"""The floating address driver on a real segment, in both address families."""

import errno
import socket
import subprocess
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import Mock

import pytest

from dataplane.floating import link, packets
from dataplane.floating.driver import AddressState, DesiredAddress, FloatingDriver
from dataplane.floating.election import STEP_S, Fitness
from dataplane.kernel import netns
from dataplane.kernel.host import uplink

pytestmark = pytest.mark.promise("floating-address")
ADDRESSES = (ip_address("198.18.0.50"), ip_address("2001:db8::50"))
STEPS_MAX = 200


@dataclass
class Host:
    """A namespace with the addresses 198.18.0.N and 2001:db8::N."""

    number: int
    namespace: Path
    driver: FloatingDriver
    fitness: Fitness = Fitness.FIT

    def ip(self, commands: str) -> str:
        return ip(self.namespace, commands)

    def step(self) -> None:
        desired = [DesiredAddress(it, self.fitness) for it in ADDRESSES]
        netns.run_in_namespace(
            self.namespace, lambda: self.driver.step(desired, self.number, time.monotonic())
        )

    def check(self, address: str, *, interface: str = "", is_routed: bool = False) -> None:
        check = partial(link.check_available, ip_address(address), interface, is_routed=is_routed)
        netns.run_in_namespace(self.namespace, check)

    def held(self) -> int:
        """Return the number of `ADDRESSES` that the kernel has."""
        shown = self.ip("address show")
        return sum(f" {it}/" in shown for it in ADDRESSES)

    def is_in(self, state: AddressState) -> bool:
        return [it.state for it in self.driver.statuses.values()] == [state] * len(ADDRESSES)


def ip(namespace: Path, commands: str) -> str:
    return netns.run_in_namespace(
        namespace,
        lambda: subprocess.check_output(["ip", "-batch", "-"], input=commands, text=True),
    )


def run_until(condition: Callable[[], bool], *hosts: Host) -> None:
    for _ in range(STEPS_MAX):
        for host in hosts:
            host.step()
        if condition():
            return
        time.sleep(STEP_S)
    raise AssertionError([host.driver.statuses for host in hosts])


@pytest.fixture
def hosts(tmp_path: Path) -> Generator[list[Host]]:
    """Yield three hosts on a switch. The first one has a second interface on the same segment."""
    switch = tmp_path / "switch"
    made = [Host(n, tmp_path / f"host{n}", FloatingDriver("cluster")) for n in (1, 2, 3)]
    paths = [switch, *(host.namespace for host in made)]
    for path in paths:
        netns.create_namespace(path)
    ip(switch, "link add lan up type bridge")
    for port, (host, name) in enumerate([*((it, "eth0") for it in made), (made[0], "eth1")]):
        ip(switch, f"link add p{port} up master lan type veth peer {name} netns {host.namespace}")
        host.ip(f"link set lo up\nlink set {name} up")
    for host in made:
        host.ip(f"address add 198.18.0.{host.number}/24 dev eth0")
        host.ip(f"address add 2001:db8::{host.number}/64 dev eth0 nodad")
    yield made
    for host in made:
        host.driver.close()
    for path in paths:
        netns.delete_namespace(path)


def test_handover_updates_neighbors_and_restart_adopts(hosts: list[Host]) -> None:
    first, second, client = hosts
    run_until(lambda: first.is_in(AddressState.HOLDER), first)
    for address in ADDRESSES:
        client.ip(f"neighbor replace {address} lladdr 02:00:00:00:00:99 nud stale dev eth0")
    run_until(lambda: second.is_in(AddressState.STANDBY), first, second)

    first.fitness = Fitness.STOPPING

    def has_moved() -> bool:
        assert first.held() + second.held() >= len(ADDRESSES)
        return first.held() == 0

    run_until(has_moved, first, second)
    mac = second.ip("link show eth0").partition("link/ether ")[2].split()[0]
    run_until(lambda: all(mac in client.ip(f"neighbor show {it}") for it in ADDRESSES), second)

    second.driver.close()
    second.driver = FloatingDriver("cluster")
    second.step()
    assert (second.is_in(AddressState.HOLDER), second.driver.takeovers) == (True, 0)
    second.ip(f"address del {ADDRESSES[0]}/32 dev eth0")
    run_until(lambda: second.held() == len(ADDRESSES), second)


def test_floating_address_is_never_the_hosts_own(hosts: list[Host]) -> None:
    host = hosts[0]
    run_until(lambda: host.is_in(AddressState.HOLDER), host)
    held_since = time.monotonic()
    run_until(lambda: time.monotonic() > held_since + 1, host)
    assert (host.held(), host.driver.takeovers) == (2, 2), "it yielded to its own second interface"
    own = netns.run_in_namespace(host.namespace, uplink.node_addresses)
    assert own["eth0"] == ("198.18.0.1", "2001:db8::1")


def test_address_of_another_machine_is_given_up_and_not_modified(hosts: list[Host]) -> None:
    _, holder, owner = hosts
    run_until(lambda: holder.is_in(AddressState.HOLDER), holder)
    owner.ip(f"address add {ADDRESSES[0]}/32 dev eth0\naddress add {ADDRESSES[1]} dev eth0 nodad")
    run_until(lambda: holder.held() == 0, holder, owner)
    assert owner.is_in(AddressState.CONFLICT)
    netns.run_in_namespace(owner.namespace, lambda: owner.driver.step([], 3, time.monotonic()))
    assert owner.held() == len(ADDRESSES)
    assert "dynamic" not in owner.ip("address show")
    for address in ADDRESSES:
        with pytest.raises(link.AddressInUseError, match="in use by the machine"):
            holder.check(str(address))


def test_packets_of_a_stacked_interface_are_ignored(hosts: list[Host]) -> None:
    """A socket on a trunk also receives the frames of its VLANs, as of this macvlan device."""
    _, holder, attacker = hosts
    holder.ip("link add link eth0 name other address 02:00:00:00:00:77 up type macvlan")
    run_until(lambda: holder.is_in(AddressState.HOLDER), holder)
    sender = packets.Sender(bytes.fromhex("020000000066"))
    ends_at = time.monotonic() + 1
    with netns.open_socket_in(attacker.namespace, socket.AF_PACKET, socket.SOCK_DGRAM) as raw:

        def forge() -> bool:
            for address in ADDRESSES:
                target = ("eth0", packets.destination(address)[0], 0, 0, b"\x02\0\0\0\0\x77")
                claim = packets.announcement(address, sender)
                netns.run_in_namespace(attacker.namespace, partial(raw.sendto, claim, target))
            assert holder.is_in(AddressState.HOLDER)
            return time.monotonic() > ends_at

        run_until(forge, holder)


def test_bridge_holds_address_but_its_port_cannot(hosts: list[Host]) -> None:
    _, host, other = hosts
    host.ip("address flush eth0\nlink add br0 up type bridge\nlink set eth0 master br0")
    host.ip("address add 198.18.0.2/24 dev br0\naddress add 2001:db8::2/64 dev br0 nodad")
    with pytest.raises(link.UnusableAddressError, match="eth0 is a port of br0"):
        host.check("198.18.0.3", interface="eth0")
    run_until(lambda: other.is_in(AddressState.HOLDER), other)
    other.fitness = Fitness.STOPPING
    run_until(lambda: (host.held(), other.held()) == (2, 0), host, other)


@pytest.mark.parametrize("is_routed", [False, True])
def test_gateway_and_broadcast_are_rejected(hosts: list[Host], is_routed: bool) -> None:
    host = hosts[1]
    host.ip("route add default via 198.18.0.254\nroute add default via 2001:db8::fe")
    for address in ("198.18.0.254", "2001:db8::fe"):
        with pytest.raises(link.AddressInUseError, match="gateway"):
            host.check(address, is_routed=is_routed)
    with pytest.raises(link.UnusableAddressError, match="reserved"):
        host.check("198.18.0.255", is_routed=is_routed)


def test_holder_keeps_address_and_source_despite_local_faults(
    hosts: list[Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    host = hosts[1]
    run_until(lambda: host.is_in(AddressState.HOLDER), host)
    # A DHCP client that restarts puts the host's own address after the floating one.
    host.ip("address del 198.18.0.2/24 dev eth0\naddress add 198.18.0.2/24 dev eth0")
    host.ip("route add default via 192.0.2.1 dev eth0 onlink")
    run_until(lambda: "src 198.18.0.2 " in host.ip("route get 203.0.113.1"), host)
    with monkeypatch.context() as patch:
        patch.setattr(link, "locate", Mock(side_effect=OSError(errno.EMFILE, "too many files")))
        run_until(lambda: host.is_in(AddressState.UNAVAILABLE), host)
    assert host.held() == len(ADDRESSES)
    run_until(lambda: host.is_in(AddressState.HOLDER), host)
    assert host.driver.takeovers == len(ADDRESSES)
