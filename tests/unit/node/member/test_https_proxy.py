"""Warnings, request counters, faults and certificate expiry times reported for the HTTPS proxy."""

from collections import Counter
from collections.abc import Callable, Hashable
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from cluster.acme.crypto import validity
from cluster.agent.plan.https_routes import HttpsRoutes
from cluster.model.assignment import ClusterInfo, HttpsInfo
from cluster.model.faults import Fault, FaultKind
from cluster.model.ids import ClusterId, FileId, NodeId, ServiceId
from cluster.node.member.https_proxy import (
    WARNING_INTERVAL_S,
    WARNINGS_MAX,
    HttpsProxy,
    new_failures,
)
from cluster.node.member.proxy_stats import (
    expired_secrets,
    expiries,
    expiry,
    routing_stats,
    service_traffic,
)
from cluster.node.member.server_errors import ERRORS_POLL_S, ServerErrors
from dataplane.haproxy.controller import HaproxyStats
from dataplane.http_traffic import ServiceTraffic, TrafficCounter
from dataplane.proxy.messages import Failure, RouteStats
from dataplane.proxy.routes import V6, Credential, ProtocolMode, ProxyPort, ProxyRoute
from tests.unit.dataplane.proxy.authority import authority


def counted(name: str, **failures: int) -> RouteStats:
    return RouteStats(443, name, failures=failures)


def test_new_failures_counts_only_backend_failures_since_last_poll() -> None:
    before = counted("a.org", no_replica=2, handshake=1), counted("b.org", no_replica=1)
    after = (
        counted("a.org", no_replica=5, handshake=9),
        counted("b.org", no_replica=1),
        counted("c.org", connection_refused=4),
        counted("acme-tls/1 a.org", no_replica=1),
    )
    assert new_failures(before, after) == {
        ("a.org", Failure.NO_REPLICA): 3,
        ("c.org", Failure.CONNECTION_REFUSED): 4,
    }


def test_warnings_are_rate_limited(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    proxy = HttpsProxy(tmp_path)
    proxy.warn({("a.org", Failure.CONNECTION_REFUSED): 4}, 0.0)
    assert caplog.messages == [
        "connection to task refused, check the label hivewire.https.port: name=a.org clients=4"
    ]
    many = {(f"{number}.org", Failure.NO_REPLICA): 1 for number in range(2 * WARNINGS_MAX)}
    for at, number in ((1.0, WARNINGS_MAX), (2.0, 2 * WARNINGS_MAX), (3.0, 2 * WARNINGS_MAX)):
        proxy.warn(many, at)
        assert len(caplog.messages) == 1 + number
    proxy.warn({("a.org", Failure.CONNECTION_REFUSED): 4}, WARNING_INTERVAL_S)
    assert len(caplog.messages) == 2 + 2 * WARNINGS_MAX


def test_expiries_omit_hostnames_without_valid_certificate() -> None:
    pair = authority().issue("a.org")
    names = {"a.org": "pair", "b.org": "broken", "c.org": ""}
    port = ProxyPort(443, tuple(ProxyRoute(n, (), ProtocolMode.HTTP, c) for n, c in names.items()))
    found = expiries((port,), {"pair": expiry(pair), "broken": expiry(Credential(b"", b""))})
    assert found == {"a.org": validity(pair.chain)[1]}


def test_expired_certificate_is_a_fault_only_if_it_is_from_a_secret() -> None:
    secrets = {"old": "s1", "new": "s2", "forwarded": "s3", "automatic": "acme-1"}
    https = [HttpsInfo(ServiceId(n), (n,), "http", FileId(it)) for n, it in secrets.items()]
    (fault,) = expired_secrets(https, {"old": 4.0, "new": 6.0, "automatic": 4.0}, 5.0)
    assert fault.subject == "old"


def test_counters_of_both_proxies_are_summed_and_unparsed_services_have_none() -> None:
    https = (
        HttpsInfo(ServiceId("s1"), ("a.org", "b.org"), "http", FileId("key"), service_name="web"),
        HttpsInfo(ServiceId("s2"), ("idle.org",), "http", FileId("key"), service_name="idle"),
        HttpsInfo(ServiceId("s3"), ("bytes.org",), "bytes", FileId("key"), service_name="db"),
        HttpsInfo(ServiceId("s4"), ("pass.org",), "http", None, service_name="passthrough"),
    )
    one = ServiceTraffic("", {200: 1})
    routes = [
        *(RouteStats(443, name, traffic=one) for name in ("a.org", "b.org", "removed.org")),
        *(RouteStats(443, name) for name in ("idle.org", "bytes.org", "pass.org")),
    ]
    traffic = service_traffic(https, routes, [ServiceTraffic("s1", {200: 1, 502: 1})])
    info = ClusterInfo(ClusterId("c"), https=https)
    found = routing_stats(info, NodeId("n"), traffic, HaproxyStats()).traffic
    assert {name: it.statuses for name, it in found.items()} == {
        "web": {200: 3, 502: 1},
        "idle": {},
    }


def failing_times(responses: Callable[[int], dict[int, int]]) -> list[float]:
    """Return the polls that report a service, given its responses in each of 200 seconds."""
    errors, now, found = ServerErrors(), 0.0, list[float]()
    while (now := now + errors.poll_s) < 200:
        counts = sum((Counter(responses(it)) for it in range(int(now))), Counter[int]())
        if errors.observe([ServiceTraffic("web", counts)], now):
            found.append(now)
    return found


@pytest.mark.parametrize("start", [0, 40, 43, 47])
@pytest.mark.parametrize(
    ("usual", "faulty", "period"),
    [({}, {500: 1}, 1), ({}, {503: 1}, 5), ({200: 900}, {200: 600, 502: 300}, 1)],
)
def test_sustained_server_errors_are_reported_and_cleared_in_time(
    start: int, usual: dict[int, int], faulty: dict[int, int], period: int
) -> None:
    found = failing_times(lambda at: faulty if at in range(start, 120, period) else usual)
    assert found[0] <= start + 25
    assert 120 <= found[-1] <= 150
    assert all(later - at <= ERRORS_POLL_S for at, later in pairwise(found))


@pytest.mark.parametrize(
    "responses",
    [
        {at: {503: 1000} for at in range(50, 55)},
        {at: {200: 99, 500: 1} for at in range(200)},
        {at: {404: 9, 499: 9} for at in range(200)},
        {at: {500: 1} for at in range(0, 200, 20)},
        {0: {500: 9999}, 20: {200: 99, 500: 1}},
        {at: {501: 9, 505: 9} for at in range(200)},
        {at: {499: 9} for at in range(200)},
        {at: {460: 9, 200: int(at % 8 == 0)} for at in range(200)},
    ],
    ids=["burst", "small share", "4xx", "isolated", "old", "scanner", "impatient", "long polls"],
)
def test_other_errors_are_no_fault(responses: dict[int, dict[int, int]]) -> None:
    assert not failing_times(lambda at: responses.get(at, {}))


@pytest.mark.promise("http-counters")
@pytest.mark.parametrize("start", [40, 43, 47])
@pytest.mark.parametrize("period", [1, 5])
def test_hung_service_is_reported_until_it_answers(start: int, period: int) -> None:
    hung = range(start, 120)
    found = failing_times(lambda at: {460: int(at in hung[::period]), 200: int(at not in hung)})
    assert found[0] <= start + 25
    assert 118 <= found[-1] <= 122


def hanging_times(status: Callable[[int, int], int], replicas: int, period: int) -> list[int]:
    """Return the polls that report a service, given the status of a request by time and replica."""
    errors, counter, suspects = ServerErrors(), TrafficCounter(), set[Hashable]()
    found, poll_at = list[int](), 0.0
    for number, now in enumerate(range(0, 200, period)):
        for replica in range(replicas) if period > 1 else (number % replicas,):
            counter.record(code := status(now, replica), 0)
            counter.record_replica(code, replica, suspects)
        if now >= poll_at:
            found += [now] * len(errors.observe([counter.read("web")], now))
            poll_at = now + errors.poll_s
    return found


@pytest.mark.promise("http-counters")
@pytest.mark.parametrize("start", [40, 43, 47])
@pytest.mark.parametrize(("replicas", "period"), [(2, 1), (5, 1), (50, 2)])
def test_hung_replica_is_reported_although_the_others_answer(
    start: int, replicas: int, period: int
) -> None:
    hung = range(start, 120)
    found = hanging_times(lambda at, it: 460 if at in hung and not it else 200, replicas, period)
    assert found[0] <= start + 25
    assert 114 <= found[-1] <= 122


@pytest.mark.parametrize("share", [0.05, 0.3, 0.6])
def test_abandoned_long_polls_are_no_hung_replica(share: float) -> None:
    rng = Random(1)
    assert not hanging_times(lambda _at, _replica: 460 if rng.random() < share else 200, 10, 2)


async def test_proxy_that_cannot_start_is_a_fault_while_it_is_needed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dataplane.proxy.controller.has_ipv6", lambda: True)
    proxy = HttpsProxy(tmp_path / "missing")
    port = ProxyPort(443 | V6, (ProxyRoute("", (), ProtocolMode.PLAIN),))
    assert not list(proxy.faults())
    with pytest.raises(FileNotFoundError):
        await proxy.apply(HttpsRoutes((port,)), {})
    assert list(proxy.faults()) == [Fault(FaultKind.SIDECAR_FAILED, "proxy")]
    await proxy.apply(HttpsRoutes(), {})
    assert not list(proxy.faults())
