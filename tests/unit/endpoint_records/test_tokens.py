"""Tests that a token is valid only for the signed record and the node that it was issued to."""

from dataclasses import fields, replace
from ipaddress import IPv4Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.endpoint_records.records import EndpointRecord, Phase, RecordPort, encode_body
from cluster.endpoint_records.tokens import TOKEN_BYTES, Signer, Verifier, new_key
from cluster.model.ids import ClusterId, NodeId, ServiceId, TaskId
from cluster.model.labels import Balance, TrafficSettings
from cluster.model.service import EndpointMode
from dataplane.access import Access
from dataplane.plan import Protocol
from tests.unit.agent.objects import CLUSTER, KEY, SIGNER, VERIFIER, A, B

RECORD = EndpointRecord(
    task=TaskId("t1"),
    task_name="web.1.t1",
    service=ServiceId("s1"),
    service_name="web",
    allocation=7,
    service_allocation=8,
    address=IPv4Address("10.0.1.5"),
    vip=IPv4Address("10.0.1.2"),
    aliases=("shop", "cart"),
    hostname="host",
    gateway_address=IPv4Address("100.64.1.2"),
    ports=(RecordPort(Protocol.TCP, 8080, 80),),
)
OTHERS: dict[str, object] = {
    "task": "t2",
    "task_name": "web.2.t1",
    "service": "s2",
    "service_name": "db",
    "allocation": 9,
    "service_allocation": 9,
    "mode": EndpointMode.DNSRR,
    "address": IPv4Address("10.0.1.6"),
    "vip": IPv4Address("10.0.1.6"),
    "aliases": ("shop",),
    "hostname": "db",
    "gateway_address": IPv4Address("100.64.1.3"),
    "ports": (RecordPort(Protocol.TCP, 8080, 81),),
    "is_guest": True,
    "traffic": TrafficSettings(Balance.LOCAL),
    "access": Access(sources=("192.0.2.0/24",)),
    "follows_firewall": True,
    "is_range": True,
}
SET_BY_THE_NODE = ("phase", "serves_ipv6", "open_ports", "readiness")
TRUE = SIGNER.allocate(A, "net1", "t1", encode_body(RECORD))


def allows(
    *,
    node: NodeId = A,
    scope: str = "net1",
    key: str = "t1",
    body: bytes = TRUE.body,
    token: bytes = TRUE.token,
    verifier: Verifier = VERIFIER,
) -> bool:
    return verifier.is_allocated_untrusted(node, scope, key, body, token)


def test_signed_record_is_accepted() -> None:
    assert allows()
    assert len(TRUE.token) == TOKEN_BYTES


@pytest.mark.parametrize(
    "field", [f.name for f in fields(EndpointRecord) if f.name not in SET_BY_THE_NODE]
)
def test_token_is_rejected_when_any_field_changes(field: str) -> None:
    other = replace(RECORD, **{field: OTHERS[field]})
    assert other != RECORD
    assert not allows(body=encode_body(other))


def test_token_stays_valid_when_the_phase_changes() -> None:
    assert allows(body=encode_body(replace(RECORD, phase=Phase.DRAINING)))


def test_token_is_rejected_for_another_node_scope_key_or_cluster() -> None:
    assert not allows(node=B)
    assert not allows(scope="net2")
    assert not allows(key="t1.1")
    assert not allows(verifier=Verifier(ClusterId("other"), VERIFIER.keys))


def test_token_is_rejected_when_field_boundaries_shift() -> None:
    assert not allows(scope="net", key="1t1")
    assert not allows(node=NodeId("an"), scope="et1")


@given(st.binary(max_size=80), st.binary(max_size=80))
def test_random_bodies_and_tokens_are_rejected(body: bytes, token: bytes) -> None:
    assert not allows(token=token)
    assert not allows(body=body)
    assert not allows(body=body, token=token)


@given(st.integers(0, TOKEN_BYTES - 1), st.integers(1, 255))
def test_token_is_rejected_when_any_byte_changes(place: int, mask: int) -> None:
    token = bytearray(TRUE.token)
    token[place] ^= mask
    assert not allows(token=bytes(token))


def test_signing_is_deterministic() -> None:
    again = Signer(CLUSTER, new_key(KEY.secret)).allocate(A, "net1", "t1", TRUE.body)
    assert again == TRUE


def test_verifier_accepts_exactly_its_keys_during_a_rotation() -> None:
    new = new_key(bytes(range(1, 33)))
    renewed = Signer(CLUSTER, new).allocate(A, "net1", "t1", TRUE.body)
    assert not allows(token=renewed.token)
    both = Verifier(CLUSTER, (KEY.public, new.public))
    assert allows(token=renewed.token, verifier=both)
    assert allows(verifier=both)
    assert not allows(verifier=Verifier(CLUSTER, (new.public,)))
    assert not allows(verifier=Verifier(CLUSTER, ()))


def test_key_repr_omits_the_secret() -> None:
    assert KEY.secret.hex() not in repr(KEY)
    assert repr(KEY.secret) not in repr(KEY)
