"""Warnings and certificate expiry times reported for the HTTPS proxy."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.acme.crypto import validity
from cluster.node.member.https_proxy import (
    WARNING_INTERVAL_S,
    WARNINGS_MAX,
    HttpsProxy,
    expiries,
    expiry,
    new_failures,
)
from dataplane.ingress.messages import Failure, RouteStats
from dataplane.ingress.routes import Credential, ProtocolMode, ProxyPort, ProxyRoute
from tests.unit.dataplane.ingress.authority import authority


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
