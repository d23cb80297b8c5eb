"""PROXY protocol headers of both versions: complete, fragmented and malformed."""

from ipaddress import IPv4Address, IPv6Address, ip_address
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dataplane.proxy.proxy_protocol import (
    LOCAL_HEADER,
    AddressPair,
    MalformedProxyHeaderError,
    ProxyHeader,
    read_proxy_header_untrusted,
    write_proxy_header,
)
from tests.unit.dataplane.proxy.proxy_headers import V4, V6, check_any_cut

SIGNATURE = bytes.fromhex("0d0a0d0a000d0a515549540a")
HELLO = bytes.fromhex("160301")

_ports = st.integers(0, 65535)
_v4 = st.integers(1, 2**32 - 1).map(lambda number: str(IPv4Address(number)))
_v6 = st.integers(2**64, 2**128 - 1).map(lambda number: str(IPv6Address(number)))
ENDS = st.one_of(*(st.builds(AddressPair, each, _ports, each, _ports) for each in (_v4, _v6)))


@given(ENDS, st.sampled_from((1, 2)), st.randoms(use_true_random=False))
def test_header_round_trips(ends: AddressPair, version: int, rng: Random) -> None:
    data = write_proxy_header(version, ends)
    assert read_proxy_header_untrusted(data + HELLO) == ProxyHeader(len(data), ends)
    check_any_cut(data, rng)


def test_encoding_matches_the_specification() -> None:
    assert write_proxy_header(1, V4) == b"PROXY TCP4 192.0.2.7 198.51.100.1 50000 443\r\n"
    assert write_proxy_header(1, V6) == b"PROXY TCP6 2001:db8::7 2001:db8::1 50000 443\r\n"
    rest = bytes.fromhex("2111 000c c0000207 c6336401 c350 01bb")
    assert write_proxy_header(2, V4) == SIGNATURE + rest


@pytest.mark.parametrize(
    "data",
    [
        b"PROXY UNKNOWN\r\n",
        b"PROXY UNKNOWN ffff::1 ffff::2 65535 65535\r\n",
        LOCAL_HEADER,
        SIGNATURE + bytes.fromhex("2000 0003 010203"),
        SIGNATURE + bytes.fromhex("2100 0000"),
        SIGNATURE + bytes.fromhex("2131 00d8") + bytes(216),
    ],
)
def test_local_and_unknown_headers_have_no_addresses(data: bytes) -> None:
    assert read_proxy_header_untrusted(data + HELLO) == ProxyHeader(len(data), None)


def test_extensions_after_addresses_are_skipped() -> None:
    ends = bytes.fromhex("c0000207 c6336401 c350 01bb")
    data = SIGNATURE + bytes.fromhex("2111 0010") + ends + b"\x04\0\x01a"
    assert read_proxy_header_untrusted(data) == ProxyHeader(32, V4)


def test_ipv4_mapped_addresses_are_converted_to_ipv4() -> None:
    mapped = AddressPair("::ffff:192.0.2.7", 50000, "::ffff:198.51.100.1", 443)
    for version in (1, 2):
        header = read_proxy_header_untrusted(write_proxy_header(version, mapped))
        assert header is not None
        assert header.ends == V4


def test_ipv4_client_of_an_ipv6_destination_is_converted() -> None:
    """HAProxy sends this after `set-src`. The client must match IPv4 entries of an allowlist."""
    header = read_proxy_header_untrusted(b"PROXY TCP6 ::ffff:192.0.2.7 2001:db8::1 50000 443\r\n")
    assert header.ends == AddressPair("192.0.2.7", 50000, str(ip_address(0)), 443)


@pytest.mark.parametrize(
    "data",
    [
        HELLO,
        b"GET / HTTP/1.1\r\n",
        b"PROXY TCP4 192.0.2.7 198.51.100.1 50000 443\n",
        b"PROXY TCP4 192.0.2.7 198.51.100.1 50000 65536\r\n",
        b"PROXY TCP4 192.0.2.7 198.51.100.1 050 443\r\n",
        b"PROXY TCP4 192.0.2.777 198.51.100.1 50000 443\r\n",
        b"PROXY TCP4 2001:db8::7 2001:db8::1 50000 443\r\n",
        b"PROXY TCP6 2001:db8::7 192.0.2.7 50000 443\r\n",
        b"PROXY UDP4 192.0.2.7 198.51.100.1 50000 443\r\n",
        b"PROXY UNKNOWN " + b"x" * 100,
        SIGNATURE + bytes.fromhex("1111 000c") + bytes(12),
        SIGNATURE + bytes.fromhex("2211 000c") + bytes(12),
        SIGNATURE + bytes.fromhex("2111 000b") + bytes(12),
        SIGNATURE + bytes.fromhex("2141 000c") + bytes(12),
        SIGNATURE + bytes.fromhex("2113 000c") + bytes(12),
        SIGNATURE + bytes.fromhex("2111 ffff"),
    ],
)
def test_malformed_header_is_rejected(data: bytes) -> None:
    with pytest.raises(MalformedProxyHeaderError):
        read_proxy_header_untrusted(data)
