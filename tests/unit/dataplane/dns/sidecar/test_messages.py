"""Messages between the daemon and the DNS sidecar, including those shared across versions."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from dataplane.dns.from_plan import names_of
from dataplane.dns.sidecar.messages import (
    Command,
    DnsRequest,
    DnsStatus,
    decode_names,
    decode_request,
    decode_status,
    encode_names,
)
from tests.unit.dataplane.dns.test_zone import BLUE, PLAN, RED, address


def test_requests_and_status_round_trip() -> None:
    status = DnsStatus(frozenset({"a", "b"}), {"queries": 7})
    assert decode_status(msgspec.json.encode(status)) == status
    for command in Command:
        assert decode_request(msgspec.json.encode(DnsRequest(command, "a"))) == DnsRequest(
            command, "a"
        )
    with pytest.raises(ValueError, match="dance"):
        decode_request(b'{"command": "dance", "sandbox": ""}')


def test_unchanged_networks_are_not_sent_again() -> None:
    alone = replace(PLAN.sandboxes[2], resolvers=(address(9),))
    first = names_of(replace(PLAN, sandboxes=(PLAN.sandboxes[0], alone)), {})
    whole = encode_names(first, {})
    assert decode_names(whole, {}) == first
    second = names_of(replace(PLAN, networks=(RED, replace(BLUE, names=()))), first.networks)
    change = encode_names(second, first.networks)
    assert b'"red": null' in change
    assert decode_names(change, decode_names(whole, {}).networks) == second


def test_takeover_messages_keep_their_format() -> None:
    for command, name in (
        (Command.SOCKETS, b"sockets"),
        (Command.STATUS, b"status"),
        (Command.STOP, b"stop"),
    ):
        start = b'{"command":"%s","sandbox":"a"' % name
        assert msgspec.json.encode(DnsRequest(command, "a")).startswith(start)
        assert decode_request(start + b',"added_later":1}') == DnsRequest(command, "a")
    assert decode_status(b'{"sandboxes": ["a"], "dns": {}}').sandboxes == {"a"}
