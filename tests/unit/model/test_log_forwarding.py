"""The options of the logging drivers `journald` and `syslog`."""

import re
from collections import defaultdict

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.model.container import LogDriver
from cluster.model.errors import FailedPreconditionError, InvalidArgumentError
from cluster.model.protocol_level import check_features
from cluster.model.syntax.log_forwarding import (
    FORWARDING_OPTIONS,
    check_forwarding,
    log_tag,
    syslog_facility,
    syslog_receiver,
)


@pytest.mark.parametrize(
    ("address", "receiver"),
    [
        ("", ("unixgram", "/dev/log", 0)),
        ("udp://logs.test", ("udp", "logs.test", 514)),
        ("tcp://[2001:db8::1]:601", ("tcp", "2001:db8::1", 601)),
        ("unix:///run/log", ("unix", "/run/log", 0)),
    ],
)
def test_syslog_address_is_parsed(address: str, receiver: tuple[str, str, int]) -> None:
    assert syslog_receiver({"syslog-address": address}) == receiver


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("syslog-address", "tcp+tls://logs.test"),
        ("syslog-address", "logs.test:514"),
        ("syslog-address", "udp://logs.test:0"),
        ("syslog-address", "unix://relative"),
        ("syslog-facility", "local8"),
        ("syslog-facility", "24"),
        ("syslog-format", "json"),
        ("syslog-tls-cert", "/cert.pem"),
        ("mode", "blocking"),
        ("tag", "two words"),
        ("tag", "{{.ImageID}}"),
    ],
)
def test_unsupported_option_is_rejected_by_name(key: str, value: str) -> None:
    with pytest.raises(InvalidArgumentError, match=key):
        check_forwarding("syslog", {key: value})


@pytest.mark.parametrize("number", [0, 12, 23])
def test_numeric_facility_is_accepted_once_all_nodes_can_use_it(number: int) -> None:
    options = {"syslog-facility": str(number)}
    check_forwarding("syslog", options)
    assert syslog_facility(options) == number
    check_features(LogDriver("syslog", options=(("syslog-facility", "local0"),)), 3)
    with pytest.raises(FailedPreconditionError, match="numeric syslog-facility"):
        check_features(LogDriver("syslog", options=tuple(options.items())), 3)


VALUES = st.text() | st.sampled_from(["udp://", "unix:///", "{{.Name}}"]).flatmap(
    lambda start: st.text(max_size=5).map(start.__add__)
)


@given(st.sampled_from(FORWARDING_OPTIONS["syslog"]), VALUES, st.text(min_size=1))
def test_any_option_is_rejected_or_usable(key: str, value: str, field: str) -> None:
    try:
        check_forwarding("syslog", {key: value})
    except InvalidArgumentError:
        return
    assert syslog_facility({key: value}) < 24
    assert re.fullmatch("[!-~]+", log_tag({key: value}, defaultdict(lambda: field)))
