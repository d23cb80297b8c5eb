"""Graceful shutdowns and reboots, with nginx and real signals."""

import time
from collections.abc import Generator

import pytest

from tests.simulation.scenarios.shutdowns import PORT, deploy, wait_until_back
from tests.support.recovery import assert_recovered
from tests.system.applications.images import NGINX
from tests.system.applications.lab import Lab, running_lab
from tests.system.applications.load import http_load

GRACE_S = 14
CLEANUP_S = 11
"""Longer than the default grace period."""
RECORDER = (
    f'trap "sleep {CLEANUP_S}; echo SIGINT >>/data/signals" INT;'
    ' trap "echo SIGTERM >>/data/signals" TERM; while :; do sleep 0.1; done'
)
"""Records the signals that it gets, and never exits."""


@pytest.fixture(scope="module")
def lab() -> Generator[Lab]:
    with running_lab(NGINX, managers=3, workers=0) as made:
        deploy(made["m1"])
        yield made


@pytest.mark.promise("orderly-shutdown")
@pytest.mark.smoke
def test_rolling_reboot_fails_no_request(lab: Lab) -> None:
    for node, entry in zip(lab.nodes, [*lab.nodes[1:], lab.nodes[0]], strict=True):
        with http_load(entry.address, PORT) as results:
            node.reboot()
            wait_until_back(lab, entry, node)
            entry.wait_running("web", 3)
        assert results.failures == []
    assert_recovered(lab)


@pytest.mark.promise("orderly-shutdown")
@pytest.mark.smoke
def test_shutdown_honors_stop_signal_and_grace_period(lab: Lab) -> None:
    m1, m2, _ = lab.nodes
    with lab.scheduling_only_on("m2"):
        m1.docker(
            f"service create -d --name db --stop-signal SIGINT --stop-grace-period {GRACE_S}s"
            f" --restart-condition none --mount src=data,dst=/data nginx bash -c '{RECORDER}'"
        )
        (old,) = m1.wait_running("db", 1)
    begun = time.monotonic()
    m2.shut_down()
    assert time.monotonic() - begun >= GRACE_S
    assert "volume data is on node m2" in m1.tasks("db")[-1].error
    m2.power_on()
    (new,) = m1.wait_running("db", 1)
    assert (new.node, new.id != old.id) == ("m2", True)
    assert m2.run(f"cat {m2.data_root}/docker/volumes/data/_data/signals") == "SIGINT"
    m1.docker("service rm db")
    wait_until_back(lab, m1, m2)
    assert_recovered(lab)
