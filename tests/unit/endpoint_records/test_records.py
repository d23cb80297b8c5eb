"""Tests of the encoding of endpoint records, including malformed input."""

import contextlib
from dataclasses import replace

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.endpoint_records.records import (
    BODY_BYTES_MAX,
    PORTS_MAX,
    RECORD_BYTES_MAX,
    EndpointRecord,
    MalformedRecordError,
    Phase,
    RecordPort,
    SignedRecord,
    decode_body,
    decode_body_untrusted,
    decode_untrusted,
    encode,
    encode_body,
    port_range,
)
from cluster.endpoint_records.tokens import TOKEN_BYTES
from cluster.model.ids import ServiceId, TaskId
from cluster.model.service import EndpointMode
from dataplane.plan import Protocol
from gossip.messages import VALUE_BYTES_MAX
from tests.unit.agent.objects import B, ingress_record, record, signed

GOLDEN = bytes.fromhex(
    "940101c45e9db97461736b303030303030303030303030303030303030303031bf7765622e312e7461736b30"
    "3030303030303030303030303030303030303031a6737663776562a3776562cd03e800a3766970c4040a0001"
    "0bc4040a00010290a0c090c440bd5171a00f61772c6b78f91b6eca13197d43a7d4df1cd07bb6644d463b4532"
    "5e2f4993a36e267b79d11a2ebb4ecd9d2717e1ad55a5bd2b45e1e08674d8e42908"
)
names = st.from_regex(r"[a-z0-9_]([a-z0-9_.-]{0,30}[a-z0-9])?", fullmatch=True)
addresses = st.none() | st.ip_addresses()
ports = st.builds(
    RecordPort, st.sampled_from(Protocol), st.integers(1, 65535), st.integers(1, 65535)
)
endpoint_records = st.builds(
    EndpointRecord,
    task=names.map(TaskId),
    task_name=names,
    service=names.map(ServiceId),
    service_name=names,
    phase=st.sampled_from(Phase),
    allocation=st.integers(0, 2**53),
    service_allocation=st.integers(0, 2**53),
    mode=st.sampled_from(EndpointMode),
    address=addresses,
    vip=addresses,
    aliases=st.lists(names, max_size=5).map(tuple),
    hostname=st.just("") | names,
    gateway_address=addresses,
    ports=st.lists(ports, max_size=PORTS_MAX).map(tuple),
)


def test_record_size_limit_equals_the_gossip_limit() -> None:
    assert RECORD_BYTES_MAX == VALUE_BYTES_MAX


def test_wire_format_is_stable() -> None:
    """The golden value includes the signature, because Ed25519 is deterministic."""
    assert signed(B, record(1)).hex() == GOLDEN.hex()
    decoded = decode_untrusted(GOLDEN)
    assert decode_body(decoded.body, decoded.phase) == record(1)


@settings(max_examples=50, deadline=None)
@given(endpoint_records)
def test_body_survives_a_round_trip(made: EndpointRecord) -> None:
    assert decode_body_untrusted(encode_body(made), made.phase) == made


@given(st.sampled_from(Phase), st.binary(max_size=BODY_BYTES_MAX), st.binary(max_size=TOKEN_BYTES))
def test_bodies_of_the_largest_size_fit(phase: Phase, body: bytes, token: bytes) -> None:
    data = encode(phase, body, token)
    assert len(data) <= RECORD_BYTES_MAX
    assert decode_untrusted(data) == SignedRecord(phase, body, token)


@given(st.binary(max_size=RECORD_BYTES_MAX + 10))
def test_decoders_raise_only_malformed_record_error_for_random_bytes(data: bytes) -> None:
    with contextlib.suppress(MalformedRecordError):
        decode_untrusted(data)
    with contextlib.suppress(MalformedRecordError):
        decode_body_untrusted(data, Phase.SERVING)


@given(st.sampled_from([record(1), ingress_record(B, 2)]), st.data())
def test_body_decoder_raises_only_malformed_record_error_for_mutated_bytes(
    made: EndpointRecord, data: st.DataObject
) -> None:
    wire = bytearray(encode_body(made))
    for _ in range(data.draw(st.integers(1, 4))):
        wire[data.draw(st.integers(0, len(wire) - 1))] = data.draw(st.integers(0, 255))
    with contextlib.suppress(MalformedRecordError):
        assert isinstance(decode_body_untrusted(bytes(wire), Phase.SERVING), EndpointRecord)


def test_deep_nesting_is_rejected() -> None:
    with pytest.raises(MalformedRecordError):
        decode_untrusted(b"\x91" * RECORD_BYTES_MAX)
    with pytest.raises(MalformedRecordError):
        decode_body_untrusted(b"\x91" * RECORD_BYTES_MAX, Phase.SERVING)


def test_fields_of_a_later_version_are_ignored() -> None:
    complete = replace(
        record(1), ports=port_range(RecordPort(Protocol.UDP, 1, 1), 40), is_range=True
    )  # the last field
    body = msgspec.msgpack.decode(encode_body(complete))
    later = msgspec.msgpack.encode([*body, {"new": 1}])
    assert decode_body_untrusted(later, Phase.SERVING) == complete
    fields = msgspec.msgpack.decode(signed(B, record(1)))
    assert decode_untrusted(
        msgspec.msgpack.encode([*fields, False, b"", 0, 7])
    ) == decode_untrusted(GOLDEN)


@pytest.mark.parametrize(
    "bad",
    [
        replace(record(1), task_name=""),
        replace(record(1), service_name="a b"),
        replace(record(1), aliases=("ok", "new\nline")),
        replace(record(1), hostname="-x"),
        replace(record(1), task_name="x" * 192),
        replace(record(1), aliases=("a",) * 65),
        replace(record(1), ports=(RecordPort(Protocol.TCP, -1, 80),)),
        replace(record(1), ports=(RecordPort(Protocol.TCP, 1, 80),) * (PORTS_MAX + 1)),
        replace(record(1), allocation=-1),
        replace(record(1), service_allocation=-1),
    ],
)
def test_body_with_an_invalid_field_is_rejected(bad: EndpointRecord) -> None:
    with pytest.raises(MalformedRecordError):
        decode_body_untrusted(encode_body(bad), Phase.SERVING)


@pytest.mark.parametrize(
    "bad",
    [
        encode(Phase.SERVING, b"x" * RECORD_BYTES_MAX, b""),
        encode(Phase.SERVING, b"x", b"x" * (TOKEN_BYTES + 1)),
        msgspec.msgpack.encode([1, len(Phase), b"", b""]),
        msgspec.msgpack.encode([7, 1, b"", b""]),
        b"\x92\x02\xc4\x00",
    ],
)
def test_malformed_envelope_is_rejected(bad: bytes) -> None:
    with pytest.raises(MalformedRecordError):
        decode_untrusted(bad)
