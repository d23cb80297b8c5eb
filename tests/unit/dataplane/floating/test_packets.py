"""ARP and Neighbor Discovery packets are decoded safely, and cannot overload the election."""

from ipaddress import IPv4Address, IPv6Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dataplane.floating import packets
from dataplane.floating.election import PEERS_MAX, STEP_S, Election, Fitness
from dataplane.floating.packets import Beacon, Claim, IpAddress, Role, Sender

TAG = packets.cluster_tag("cluster")
SENDER = Sender(bytes.fromhex("020000000001"), IPv6Address("fe80::1"))
ADDRESSES = st.sampled_from([IPv4Address("192.0.2.50"), IPv6Address("2001:db8::50")])
BEACONS = st.builds(Beacon, st.integers(0, 0xFFFF), st.sampled_from(Role), st.booleans())


@given(ADDRESSES, BEACONS)
def test_probe_is_decoded_only_for_its_address_and_cluster(
    address: IpAddress, beacon: Beacon
) -> None:
    packet = packets.probe(address, SENDER, TAG, beacon)
    assert packets.decode_untrusted(packet + bytes(18), address, TAG) == beacon
    assert packets.decode_untrusted(packet, address + 1, TAG) is None
    assert packets.decode_untrusted(packet, address, packets.cluster_tag("other")) is None


@given(ADDRESSES)
def test_announcement_is_claim_and_plain_probe_is_not(address: IpAddress) -> None:
    assert packets.decode_untrusted(packets.announcement(address, SENDER), address, TAG) == Claim()
    assert packets.decode_untrusted(packets.probe(address, SENDER, TAG, None), address, TAG) is None


def test_routed_advertisement_is_ignored() -> None:
    address = IPv6Address("2001:db8::50")
    packet = bytearray(packets.announcement(address, SENDER))
    packet[7] = 254
    assert packets.decode_untrusted(bytes(packet), address, TAG) is None


@given(ADDRESSES, BEACONS, st.integers(0, 80), st.binary(max_size=8), st.integers(0, 90))
def test_damaged_packet_raises_nothing(
    address: IpAddress, beacon: Beacon, offset: int, damage: bytes, length: int
) -> None:
    packet = packets.probe(address, SENDER, TAG, beacon)
    damaged = packet[:offset] + damage + packet[offset + len(damage) :]
    packets.decode_untrusted(damaged[:length], address, TAG)


@pytest.mark.promise("node-shares")
@given(ADDRESSES, st.lists(BEACONS | st.just(Claim()), min_size=1, max_size=20), st.booleans())
def test_flood_keeps_state_bounded_and_unready_node_out(
    address: IpAddress, flood: list[Beacon | Claim], is_ready: bool
) -> None:
    election = Election(address, 1, holds=False, now=0.0)
    for step in range(20):
        received = [(bytes([step, n, 0, 0, 0, 0]), it) for n, it in enumerate(flood)]
        election.step(received, Fitness.FIT if is_ready else Fitness.UNREADY, step * STEP_S)
        assert is_ready or not election.holds
    assert len(vars(election)["_peers"]) <= PEERS_MAX
