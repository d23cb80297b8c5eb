"""Grouping ports into ranges loses none."""

from hypothesis import given
from hypothesis import strategies as st

from dataplane.kernel.rules import snat_rules
from dataplane.plan import Protocol
from dataplane.port_ranges import format_ranges, runs

TURN = range(49152, 65536)


@given(st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 12))), st.integers(1, 4))
def test_runs_are_consecutive_and_keep_every_port(ports, length_min: int) -> None:
    found = runs(ports, lambda port: port, length_min)
    assert sorted(port for run in found for port in run) == sorted(ports)
    for run in found:
        kind, first = run[0]
        assert run == [(kind, first + offset) for offset in range(len(run))]
        assert len(run) == 1 or len(run) >= length_min


def test_range_is_printed_once() -> None:
    ports = [("tcp", 80), ("tcp", 81), *(("udp", number) for number in TURN)]
    assert format_ranges(ports) == "80/tcp, 81/tcp, 49152-65535/udp"


def test_source_nat_avoids_a_published_range() -> None:
    assert snat_rules.spare_ports((Protocol.UDP, it) for it in TURN) == range(32768, 49152)
