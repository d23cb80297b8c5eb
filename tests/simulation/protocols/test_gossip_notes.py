"""Notes between two gossip nodes, under packet loss, restarts and attacks."""

from random import Random

import pytest

from gossip.messages import KEY_BYTES_MAX, NOTE_BYTES_MAX, NOTES_MAX, MemberState, Note, Receipt
from gossip.notes import NotesByNode
from tests.simulation.protocols.gossip_attacker import NAME, Attacker, AttackerNetwork
from tests.simulation.protocols.gossip_network import SEEDS, SimNetwork, decrypt_packet

pytestmark = pytest.mark.promise("graceful-stop")


def show(net: SimNetwork, sender: str, notes: NotesByNode) -> None:
    net.do(sender, lambda it: it.set_notes(notes, now=net.now))


def seen(net: SimNetwork, topic: str = "a", sender: str = "n1") -> bytes:
    return net.protocol("n0").note(sender, topic)


def watch(net: SimNetwork) -> list[tuple[str, Note | Receipt]]:
    """Return a list that collects all delivered notes and receipts, with their receivers."""
    found: list[tuple[str, Note | Receipt]] = []
    net.on_packet = lambda node, data: found.extend(
        (node.name, it) for it in decrypt_packet(net, data)[2] if isinstance(it, Note | Receipt)
    )
    return found


def attacked() -> tuple[AttackerNetwork, Attacker]:
    net = AttackerNetwork(2, seed=0)
    net.add(NAME)
    assert net.run(5, net.all_alive)
    return net, Attacker(net, Random(0))


@pytest.mark.parametrize("nodes", [10, 50])
def test_note_costs_its_sender_one_receipt_and_no_signature(nodes: int) -> None:
    net = SimNetwork(nodes, seed=0, skip_handshakes=True)
    senders = list(net.nodes)[1:]
    delivered = watch(net)
    for sender in senders:
        show(net, sender, {"n0": {"a": sender.encode()}})
    net.run(1)
    assert all(seen(net, sender=sender) == sender.encode() for sender in senders)
    assert sorted(name for name, _ in delivered if name != "n0") == sorted(senders)
    assert len(delivered) == 2 * len(senders)
    assert not any(node.protocol.counters.checked for node in net.up)


@pytest.mark.parametrize("seed", SEEDS)
def test_notes_converge_and_never_go_back_despite_faults(seed: int) -> None:
    net, rng = SimNetwork(4, seed=seed, loss=0.2, duplicates=0.2), Random(seed)
    net.faults.latency_s = (0.001, 0.2)
    newest = dict.fromkeys("abc", b"")
    notes: dict[str, bytes] = {}

    def check(_: object) -> None:
        for topic in newest:
            if value := seen(net, topic):
                assert value >= newest[topic]
                newest[topic] = value

    net.on_step = check
    for step in range(100):
        notes = {topic: bytes([step]) for topic in newest if rng.random() < 0.6}
        show(net, "n1", {"n0": notes})
        net.run(rng.uniform(0, 0.1))
    net.run(10)
    assert {topic: seen(net, topic) for topic in newest if seen(net, topic)} == notes


def test_late_receipt_does_not_confirm_a_newer_value() -> None:
    net = SimNetwork(2, seed=0, skip_handshakes=True)
    show(net, "n1", {"n0": {"a": b"old"}})
    net.cut.add(("n1", "n0"))
    show(net, "n1", {})
    net.run(0.1)
    assert seen(net) == b"old"
    net.heal()
    assert net.run(0.1, lambda: not seen(net))


def test_largest_note_passes_through_a_relay() -> None:
    net = SimNetwork(3, seed=0, skip_handshakes=True)
    net.cut |= {("n0", "n1"), ("n1", "n0")}
    topic, value = "t" * KEY_BYTES_MAX, bytes(NOTE_BYTES_MAX)
    show(net, "n1", {"n0": {topic: value}})
    net.run(0.2)
    assert seen(net, topic) == value
    delivered = watch(net)
    net.run(3)
    assert not delivered, "the receipt came back through the relay"


@pytest.mark.parametrize("nodes", [3, 8])
def test_notes_of_many_scopes_pass_through_a_relay_together(nodes: int) -> None:
    net = SimNetwork(nodes, seed=0, skip_handshakes=True)
    net.cut |= {("n0", "n1"), ("n1", "n0")}
    topics = [f"applied {number:025}" for number in range(30)]
    show(net, "n1", {"n0": dict.fromkeys(topics, bytes(6))})
    net.run(0.5)
    assert all(seen(net, topic) for topic in topics)


def test_notes_reach_a_member_that_stalled_until_it_was_declared_dead() -> None:
    net = SimNetwork(3, seed=0, skip_handshakes=True)
    show(net, "n1", {"n0": {"a": b"1"}})
    net.run(0.1)
    net.pause("n0")
    show(net, "n1", {"n0": {"a": b"1", "b": b"2"}})
    net.run(40)
    assert net.protocol("n1").counters.deaths == 1
    show(net, "n1", {"n0": {"c": b"3"}})
    net.resume("n0")
    net.run(2)
    assert [seen(net, topic) for topic in "abc"] == [b"", b"", b"3"]


def test_restarted_receiver_gets_its_notes_again() -> None:
    net = SimNetwork(2, seed=0)
    show(net, "n1", {"n0": {"a": b"1"}})  # before the first handshake
    assert net.run(1, lambda: seen(net) == b"1")
    net.run(1)
    net.restart("n0")
    assert net.run(0.5, lambda: seen(net) == b"1")


def test_notes_end_with_the_daemon_of_their_sender_despite_replay() -> None:
    net, attacker = attacked()
    show(net, "n1", {"n0": {"a": b"1"}})
    assert net.run(1, lambda: seen(net) == b"1")
    captured = list(attacker.captured)
    net.restart("n1")
    assert net.run(0.5, lambda: not seen(net))
    for packet in captured:
        attacker.inject(net.nodes["n0"], packet, net.nodes["n1"].address)
    assert not seen(net)
    show(net, "n1", {"n0": {"a": b"2"}})
    assert net.run(0.5, lambda: seen(net) == b"2")


def test_changes_wait_for_a_dead_member() -> None:
    net = SimNetwork(3, seed=0, skip_handshakes=True)
    show(net, "n1", {"n0": {"a": b"1"}})
    net.run(0.1)
    net.split(["n0"])
    assert net.run(60, lambda: net.all_report("n0", MemberState.DEAD), every_s=0.5)
    show(net, "n1", {"n0": {"b": b"2"}})
    net.heal()
    assert net.run(10, lambda: (seen(net), seen(net, "b")) == (b"", b"2"))


@pytest.mark.promise("daemon-shares")
def test_note_flood_is_bounded_and_does_not_affect_other_members() -> None:
    net, attacker = attacked()
    delivered = watch(net)
    topics = [str(number) for number in range(3 * NOTES_MAX)]
    net.faults.latency_s = (0.001, 0.001)  # keeps the packets in order
    attacker.send("n0", *(Note(2**60 + int(it), it, b"lie") for it in topics))
    attacker.send("n0", *(Note(2**61 + int(it), it, b"lie") for it in topics))
    net.run(3)
    attacker.send("n0", *(Note(2**62 + int(it), it, b"lie") for it in topics[-NOTES_MAX:]))
    show(net, "n1", {"n0": {"0": b"1"}})
    assert net.run(0.02, lambda: seen(net, "0") == b"1")
    assert sum(bool(seen(net, it, NAME)) for it in topics) == NOTES_MAX
    assert sum(name == NAME for name, _ in delivered) < len(topics)
