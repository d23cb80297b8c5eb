"""In an encrypted cluster, gossip may reach a node at an address that it does not advertise."""

from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from tests.unit.agent.objects import B, C, endpoint
from tests.unit.agent.plan.plan_inputs import overlay, planned, view

LEARNED = IPv4Address("198.51.100.2")


@pytest.mark.promise("nat")
def test_only_wireguard_uses_a_learned_address() -> None:
    seen = view(endpoint(B, 2))
    nodes = tuple(replace(it, tunnel_key=bytes([it.index]) * 32) for it in seen.info.nodes)
    seen = replace(
        seen,
        info=replace(seen.info, nodes=nodes, is_ingress_encrypted=True, encrypted_path_port=7947),
        reading=replace(seen.reading, live={B: str(LEARNED)}),
    )
    made = planned(seen)
    assert made.encryption is not None
    assert [it.address for it in made.encryption.peers] == [LEARNED]
    assert [str(it.address) for it in made.peers] == ["192.0.2.2"]
    assert [str(it.tunnel) for it in overlay(seen).remotes] == ["192.0.2.2"]
    assert LEARNED in made.node_addresses  # tasks cannot reach the cluster's ports there


def test_node_with_only_a_private_address_is_behind_nat_for_public_peers() -> None:
    seen = view(endpoint(B, 2))
    nodes = tuple(
        replace(
            it,
            tunnel_key=bytes([it.index]) * 32,
            address=f"192.168.1.{it.index}",
            data_address=f"192.168.1.{it.index}",
        )
        for it in seen.info.nodes
    )
    info = replace(seen.info, nodes=nodes, is_ingress_encrypted=True, encrypted_path_port=7947)
    for address, keepalive_s in (("192.168.1.2", 0), (str(LEARNED), 25)):
        reading = replace(seen.reading, live={B: address, C: "192.168.1.3"})
        made = planned(replace(seen, info=info, reading=reading))
        assert made.encryption is not None
        assert made.underlay is not None
        assert [it.keepalive_s for it in made.encryption.peers] == [keepalive_s, 0]
        assert made.underlay.is_behind_nat == bool(keepalive_s)


def test_underlay_stays_while_the_only_public_peer_is_down() -> None:
    """Another underlay would replace the node's firewall and the routes of all its tasks."""
    seen = view(endpoint(B, 2))
    addresses = {it.id: f"192.168.1.{it.index}" for it in seen.info.nodes} | {B: str(LEARNED)}
    nodes = tuple(
        replace(
            it,
            tunnel_key=bytes([it.index]) * 32,
            address=addresses[it.id],
            data_address=addresses[it.id],
        )
        for it in seen.info.nodes
    )
    info = replace(seen.info, nodes=nodes, is_ingress_encrypted=True, encrypted_path_port=7947)
    alive = replace(seen.reading, live={B: addresses[B]})
    dead = replace(seen.reading, live={}, down={B: addresses[B]})
    before, after = (planned(replace(seen, info=info, reading=it)) for it in (alive, dead))
    assert after.underlay == before.underlay


def test_address_of_a_router_is_not_trusted_with_plain_vxlan() -> None:
    seen = view(endpoint(B, 2))
    nodes = tuple(replace(it, is_behind_nat=it.id == B) for it in seen.info.nodes)
    made = planned(replace(seen, info=replace(seen.info, nodes=nodes, is_ingress_encrypted=True)))
    assert [str(it.address) for it in made.peers if it.is_shared] == ["192.0.2.2"]
