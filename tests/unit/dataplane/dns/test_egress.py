"""The DNS server forwards only listed names, and grants only the addresses that they lead to."""

import errno
import socket
from ipaddress import ip_address
from typing import cast

import dns.edns
import dns.flags
import dns.message
import msgspec
import pytest

from dataplane.dns import history
from dataplane.dns.codec import Query, decode_query_untrusted
from dataplane.dns.egress import TTL_S_MAX, EgressGuard
from dataplane.dns.sidecar.messages import DnsStatus, decode_request, decode_status
from dataplane.dns.sidecar.process import FILE_BYTES_MAX
from dataplane.egress import EgressPolicy
from dataplane.kernel.rules.egress_rules import GRANTS_MAX
from tests.unit.dataplane.dns.upstream_responses import ALIASED, NAME, PUBLIC, QUERY, response

POLICY = EgressPolicy((f"{NAME}:443",))


class Kernel:
    """Stands for the marked socket and the rule that records its datagrams."""

    def __init__(self, guard: EgressGuard, *, is_full: bool = False) -> None:
        self.granted: set[tuple[str, int]] = set()
        self._is_full = is_full
        guard.start_grants(cast("socket.socket", self))

    def sendto(self, data: bytes, target: tuple[str, int]) -> None:
        if not self._is_full:
            self.granted.add((str(ip_address(data[8:])), target[1]))
            raise OSError(errno.EPERM, "dropped")


def query_for(name: str) -> Query:
    return decode_query_untrusted(dns.message.make_query(name, "A").to_wire())


@pytest.fixture
def guard() -> EgressGuard:
    made = EgressGuard("task")
    made.policy = POLICY
    return made


@pytest.mark.promise("egress-policy")
def test_only_public_addresses_of_the_cname_chain_are_granted(guard: EgressGuard) -> None:
    kernel = Kernel(guard)
    sent = dns.message.from_wire(guard.inbound(decode_query_untrusted(QUERY), ALIASED, 512))
    assert kernel.granted == {(PUBLIC, 443)}
    (answer,) = sent.answer
    assert (sent.id, answer.ttl, set(map(str, answer))) == (7, TTL_S_MAX, {PUBLIC, "10.0.0.5"})
    assert not guard.history.is_full


def test_cname_chain_is_followed_in_any_order(guard: EgressGuard) -> None:
    kernel = Kernel(guard)
    data = response(f"c.test A {PUBLIC}", "b.test CNAME c.test.", f"{NAME} CNAME b.test.")
    guard.inbound(decode_query_untrusted(QUERY), data, 512)
    assert kernel.granted == {(PUBLIC, 443)}


@pytest.mark.parametrize(
    "data",
    [
        response(f"{NAME} A {PUBLIC}", flags=dns.flags.TC),
        response(f"{NAME} A {PUBLIC}")[:-1],
        response(f"b.test A {PUBLIC}", query=dns.message.make_query("b.test", "A").to_wire()),
        response(f"{NAME} A {PUBLIC}").replace(b"\xc0\x0c", b"\xc0" + bytes([len(QUERY)])),
        response(f"{NAME} CNAME b.test.", f"b.test CNAME {NAME}."),
    ],
    ids=["truncated", "malformed", "other question", "pointer loop", "alias loop"],
)
def test_unusable_response_is_passed_on_and_grants_nothing(guard: EgressGuard, data: bytes) -> None:
    kernel = Kernel(guard)
    assert guard.inbound(decode_query_untrusted(QUERY), data, 512) == data
    assert not kernel.granted


def test_grant_that_the_kernel_does_not_record_is_reported(guard: EgressGuard) -> None:
    Kernel(guard, is_full=True)
    guard.inbound(decode_query_untrusted(QUERY), ALIASED, 512)
    assert guard.history.copy(0).is_full


def test_new_policy_grants_earlier_answers_also_after_an_upgrade() -> None:
    old, new = EgressGuard("task"), EgressGuard("task")
    assert old.inbound(decode_query_untrusted(QUERY), ALIASED, 512) == ALIASED
    old.history.add_resolved("unlisted.example.com", ["93.184.216.2"])
    new.restore(old.history.copy(0))
    new.policy = POLICY
    assert Kernel(new).granted == {(PUBLIC, 443)}


def test_name_with_many_addresses_displaces_no_other_grant(guard: EgressGuard) -> None:
    guard.policy = EgressPolicy(("*.example.com:443", "s3.example.com:80"))
    many = [str(ip_address(PUBLIC) + 1 + it) for it in range(history.RESOLVED_MAX + 1)]
    guard.history.add_resolved(NAME, [PUBLIC])
    guard.history.add_resolved("s3.example.com", many)
    granted = Kernel(guard).granted
    assert granted >= {(PUBLIC, 443), (many[-1], 80), (many[-4000], 443)}
    assert len(granted) < GRANTS_MAX * 0.9  # new answers need room


def test_daemon_of_0_4_gets_no_more_lookups_than_it_accepts(guard: EgressGuard) -> None:
    guard.history.add_resolved(NAME, map(str, range(2000)))
    request = decode_request(b'{"command": "lookups"}')
    assert len(guard.history.copy(0, request.resolved_max).resolved) == 1024


def test_earlier_answer_opens_no_private_address(guard: EgressGuard) -> None:
    guard.history.add_resolved(NAME, ["10.0.0.5", history.NO_ADDRESS, PUBLIC])
    assert Kernel(guard).granted == {(PUBLIC, 443)}


def test_restricted_task_cannot_send_data_in_options(guard: EgressGuard) -> None:
    options = [dns.edns.option_from_wire(dns.edns.OptionType.PADDING, b"secret", 0, 6)]
    data = dns.message.make_query(NAME, "A", payload=1232, options=options).to_wire() + b"secret"
    sent = guard.outbound(decode_query_untrusted(data), data)
    assert b"secret" not in sent
    assert dns.message.from_wire(sent).payload == 1232


def test_denied_names_are_counted_and_bounded(guard: EgressGuard) -> None:
    names = [NAME, "b.test", "b.test", "\\027[2J.test"]
    assert [guard.admits(query_for(it)) for it in names] == [True, False, False, False]
    assert [it[:2] for it in guard.history.copy(0).denied] == [("b.test", 2), ("??2j.test", 1)]
    for number in range(history.DENIED_MAX):
        guard.admits(query_for(f"{number}.test"))
    lookups = guard.history.copy(0)
    assert (len(lookups.denied), lookups.is_full) == (history.DENIED_MAX, True)


@pytest.mark.promise("node-shares")
@pytest.mark.parametrize(("start", "length"), [("", 253), ("\x1b\xff" * 6, 253), ("", 506)])
def test_largest_history_fits_a_reply(start: str, length: int) -> None:
    full = history.History()
    for number in range(history.RESOLVED_MAX + 1):
        name = f"{start}{number}".ljust(length, "a")
        full.add_resolved(name, [":".join(["ffff"] * 8)])
        full.add_denied(name, 0)
    reply = msgspec.json.encode(DnsStatus(lookups=full.copy(1)))
    assert len(reply) < FILE_BYTES_MAX * 0.9
    assert decode_status(reply).lookups == full.copy(1)
