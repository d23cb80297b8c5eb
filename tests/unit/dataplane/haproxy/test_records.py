"""The collector's counters and access logs are exact, bounded and safe from any input."""

import contextlib
from dataclasses import astuple

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dataplane.haproxy.messages import CollectorReply, decode_reply
from dataplane.haproxy.records import LINES_MAX, Records, read_entry_untrusted

pytestmark = pytest.mark.promise("http-routing")
START = b"web 200 -- 30 24 1700000000.250 192.0.2.1 GET HTTP/2.0 99 10.0.0.1:80 app.test "


def records_of(*logged: str) -> Records:
    records = Records()
    records.set_services({"web": False} | dict.fromkeys(logged, True), now_ns=1000)
    return records


@given(st.integers(0, 300))
def test_requests_are_counted_wherever_the_output_is_split(split_at: int) -> None:
    output = START + b"/\nweb 400 CH 20000 -1 x\n" + START + b"/\n- 421 LR 0 -1 x\n"
    records = records_of()
    records.feed_untrusted(output[:split_at])
    records.feed_untrusted(output[split_at:])
    unrouted, web = records.traffic()
    assert (unrouted.service, unrouted.statuses) == ("", {421: 1})
    assert (web.statuses, web.latency_sum_ms) == ({200: 2, 499: 1}, 20012)
    assert web.latency_counts == (0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1)


@pytest.mark.promise("http-counters")
def test_clients_that_give_up_are_attributed_to_their_replica() -> None:
    records, hung = records_of(), START.replace(b"200 -- 30 24", b"400 CH 2000 -1")
    early, posted = hung.replace(b"2000", b"900"), hung.replace(b"GET", b"POST")
    for line in (hung, START.replace(b".1:80", b".2:80"), hung, early, posted, hung, START, START):
        records.feed_untrusted(line + b"/\n")
    (web,) = records.traffic()
    assert (web.statuses, web.stalls, web.recoveries) == ({200: 3, 460: 3, 499: 2}, 2, 1)


@pytest.mark.promise("node-shares")
def test_access_log_keeps_the_newest_lines_of_its_share() -> None:
    records = records_of("web", *map(str, range(39)))
    records.feed_untrusted(b"".join(START + b"/%d\n" % number for number in range(3000)))
    found: list[bytes] = []
    lines, cursor = records.lines_after("web", 0)
    while lines:
        found += lines
        lines, cursor = records.lines_after("web", cursor)
    assert found == [START + b"/%d" % number for number in range(3000 - LINES_MAX // 40, 3000)]
    records.set_services({"web": False}, now_ns=2000)
    records.set_services({"web": True}, now_ns=3000)
    assert not records.lines_after("web", 0)[0]


@given(st.integers(0, len(START)), st.binary())
def test_any_output_yields_valid_replies_and_printable_entries(kept: int, rest: bytes) -> None:
    records = records_of("web")
    records.feed_untrusted(START[:kept] + rest + b"\n")
    reply = CollectorReply("v", records.traffic(), tuple(records.lines_after("web", 0)[0]))
    assert decode_reply(msgspec.json.encode(reply)) == reply
    for entry in filter(None, map(read_entry_untrusted, reply.lines)):
        assert all(str(it).isprintable() and str(it).isascii() for it in astuple(entry))


@given(st.binary() | st.just(b'{"traffic": [["a", [[1, -1]], [], 0]]}'))
def test_invalid_reply_raises_only_value_error(document: bytes) -> None:
    with contextlib.suppress(ValueError):
        decode_reply(document)
