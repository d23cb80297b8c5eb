"""The probes that run in a task's network namespace."""

from __future__ import annotations

import pytest

from cluster.api.diagnose import probes
from cluster.api.diagnose.messages import ProbeRequest


def test_mtu_is_not_that_of_loopback_if_the_source_is_the_first_replica(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def no_replies(*_: object) -> dict[object, int]:
        return {}

    routes = {"10.0.0.3": 65534, "10.0.0.4": 1450}
    monkeypatch.setattr(probes, "_route_mtu", routes.__getitem__)
    monkeypatch.setattr("dataplane.kernel.pmtu.ping", no_replies)
    assert probes.run_probes(ProbeRequest(ping=tuple(routes))).mtu == 1450
