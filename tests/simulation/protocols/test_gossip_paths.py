"""No third member decides at which address two members reach each other."""

from dataclasses import replace
from random import Random

import pytest

from gossip.keys import parse_header_untrusted
from gossip.members import Roaming
from gossip.messages import Address, Hello, MemberState, PingRequest
from gossip.views import AddressChanged, Event, MemberChanged
from tests.simulation.protocols.gossip_attacker import NAME, Attacker, AttackerNetwork
from tests.simulation.protocols.gossip_network import SEEDS, Node, SimNetwork, decrypt_packet

pytestmark = pytest.mark.promise("gossip-identity")
VICTIM = "n0"
LAN, NEW_PORT, NEW_HOST = ("192.168.1.9", 7946), ("10.0.0.0", 1024), ("198.51.100.2", 1024)
SECOND_SOCKET = ("203.0.113.66", 6666)
"""An address of the attacker that no member list contains."""


def allow_roaming(net: SimNetwork) -> None:
    for name, entry in net.listed.items():
        roaming = Roaming(lan_hosts=(LAN[0],) if name == VICTIM else ())
        net.listed[name] = replace(entry, roaming=roaming)
    net.distribute_members()
    net.run(3)
    assert net.all_alive()


def watch_victim(net: SimNetwork) -> set[tuple[str, Address | MemberState]]:
    """Collect the victim's moves and deaths, each with the honest node that has seen it."""
    seen: set[tuple[str, Address | MemberState]] = set()

    def note(node: Node, event: Event) -> None:
        if node.name == NAME:
            return
        if isinstance(event, AddressChanged) and event.node_id == VICTIM:
            seen.add((node.name, event.address))
        elif event == MemberChanged(VICTIM, MemberState.DEAD):
            seen.add((node.name, MemberState.DEAD))

    net.on_event = note
    return seen


class Claimant:
    """A worker that claims an address of the victim, in random ways."""

    def __init__(self, net: AttackerNetwork, address: Address) -> None:
        self._net = net
        self._address = address
        self._attacker = Attacker(net, net.rng)
        net.nodes[NAME].source = address  # as if the victim relayed all of its packets

    def attack(self, target: str) -> None:
        """Make the victim relay for this worker, which then answers at the victim's address."""
        self._attacker.send(VICTIM, PingRequest(0, target, b""))
        self._net.rng.choice((self._register, self._greet, self._greet_through_victim))(target)

    def _register(self, _target: str) -> None:
        net, (host, port) = self._net, self._address
        roaming = net.rng.choice((Roaming(), Roaming((host,)), Roaming(seen_hosts=(host,))))
        net.listed[NAME] = replace(net.listed[NAME], host=host, port=port, roaming=roaming)
        net.disconnected.add(VICTIM)  # it keeps relaying to the worker's real address
        net.distribute_members()

    def _greet(self, target: str) -> None:
        self._attacker.inject(self._net.nodes[target], self._hello(target), self._address)

    def _greet_through_victim(self, target: str) -> None:
        self._attacker.send(VICTIM, PingRequest(0, target, self._hello(target)))

    def _hello(self, target: str) -> bytes:
        scripted = self._net.scripted
        return scripted.packet(target, Hello(scripted.identity[1], *self._address, LAN[0], 0, 0))


@pytest.mark.parametrize("address", [LAN, NEW_PORT, NEW_HOST], ids=["lan", "port", "host"])
@pytest.mark.parametrize("seed", SEEDS)
def test_member_moves_to_an_address_that_a_worker_claims(seed: int, address: Address) -> None:
    net = AttackerNetwork(Random(seed).randint(2, 4), seed=seed)
    others = [it for it in net.nodes if it != VICTIM]
    net.add(NAME)
    allow_roaming(net)
    seen = watch_victim(net)
    claimant = Claimant(net, address)

    net.at(net.rng.uniform(0.2, 1), lambda: net.translate(VICTIM, address))
    for _ in range(80):
        for name in others:
            claimant.attack(name)
        net.run(net.rng.uniform(0.1, 0.3))

    assert seen == {(it, address) for it in others}


@pytest.mark.parametrize("seed", SEEDS)
def test_relay_that_forwards_everything_does_not_become_an_address(seed: int) -> None:
    """It would keep that role after the outage, and get the packets of the pair's tunnel."""
    net = AttackerNetwork(2, seed=seed)
    net.add(NAME)
    net.route(SECOND_SOCKET, NAME)
    allow_roaming(net)
    seen = watch_victim(net)
    attacker = Attacker(net, net.rng)

    def forward(node: Node, data: bytes) -> None:
        if node.name != NAME:
            return
        _, receiver, messages = decrypt_packet(net, data)
        if receiver != NAME:
            attacker.inject(net.nodes[receiver], data, SECOND_SOCKET)
            return
        for request in messages:
            if isinstance(request, PingRequest):
                attacker.inject(net.nodes[request.target], request.packet, SECOND_SOCKET)

    net.on_packet = forward
    net.cut |= {(VICTIM, "n1"), ("n1", VICTIM)}
    net.run(15)
    assert not seen

    net.translate(VICTIM, NEW_PORT)
    net.heal()
    net.run(15)
    assert ("n1", NEW_PORT) in seen


@pytest.mark.parametrize("seed", SEEDS)
def test_honest_relay_at_a_candidate_address_is_not_validated(seed: int) -> None:
    """Two sites may use the same private addresses."""
    net = SimNetwork(3, seed=seed)
    net.route(LAN, "n2")
    seen = watch_victim(net)
    allow_roaming(net)
    net.cut |= {(VICTIM, "n1"), ("n1", VICTIM)}
    net.run(40)

    assert net.protocol("n1").counters.probes_relayed
    assert not seen


@pytest.mark.parametrize("seed", SEEDS)
def test_member_that_moves_just_after_a_challenge_is_followed(seed: int) -> None:
    net = SimNetwork(2, seed=seed)
    allow_roaming(net)
    net.run(4)  # the next round is followed by a pause of eight seconds
    seen = watch_victim(net)
    challenged: set[str] = set()

    def note(node: Node, data: bytes) -> None:
        if parse_header_untrusted(data).is_direct:
            challenged.add(node.name)

    net.on_packet = note
    assert net.run(20, lambda: VICTIM in challenged, every_s=0)
    net.run(0.1)
    net.translate(VICTIM, NEW_PORT)
    net.attach(VICTIM, "net")  # it sends a packet at once
    net.run(15)

    assert seen == {("n1", NEW_PORT)}
