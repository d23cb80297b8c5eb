"""Certificates of hostnames whose DNS records come late or disappear."""

import json
import ssl
from functools import partial
from pathlib import Path

import pytest

from deploy.demo.api import Api
from tests.e2e.lab import doctor, local_cluster, short_directory, wait_until
from tests.e2e.networking.acme_service import LABELS, SERVICE, configure_acme, get
from tests.e2e.pebble import running_pebble_without_records
from tests.support.clusters.local import LocalCluster
from tests.support.prerequisites import LOCAL_CLUSTER, program, requires
from tests.support.recovery import assert_recovered
from tests.support.remedies import wait_for_remedy

pytestmark = [
    pytest.mark.promise("acme-orders"),
    requires(LOCAL_CLUSTER, *map(program, ("pebble", "pebble-challtestsrv", "openssl"))),
]
GOOD, LATE, MOVED, OLD = "good.test", "late.test", "moved.test", "old.test"
PUBLIC = "public.test"
"""The cluster's resolver hides this name."""
VALIDITY_S = 100


def states(api: Api) -> dict[str, str]:
    found = json.loads(api.call("GET", "/services/web"))["Certificate"]["Hostnames"]
    return {it["Hostname"]: it["State"] for it in found}


@pytest.mark.remedy("certificate-failed", "certificate-renewal-failed", "certificate-expired")
def test_each_hostname_fails_and_recovers_alone(tmp_path: Path) -> None:  # noqa: PLR0915
    """All cases share one timeline, because each has to wait for a certificate to age."""
    with (
        local_cluster(short_directory(), managers=1, workers=0) as layout,
        running_pebble_without_records(layout, tmp_path, validity_s=VALIDITY_S) as pebble,
    ):
        (node,) = layout.nodes
        m1 = LocalCluster.of(layout)["m1"]
        api = m1.api
        trusted = ssl.create_default_context(cadata=pebble.root())

        def wait_until_served(name: str) -> None:
            ask = partial(get, layout, node, name, trusted)
            wait_until(f"{name} is served", lambda: b"task" in ask(), seconds=60)

        def wait_for_state(name: str, state: str) -> None:
            wait_until(f"{name} is {state}", lambda: states(api)[name] == state, seconds=VALIDITY_S)

        configure_acme(pebble, api)
        for name in (GOOD, OLD, PUBLIC):
            pebble.set_record(name, node.address)
        pebble.set_record(MOVED, pebble.address)  # nothing answers the challenges there
        labels = {**LABELS, "hivewire.https": f"{GOOD},{LATE},{MOVED},{OLD},{PUBLIC}"}
        api.call("POST", "/services/create", {**SERVICE, "Labels": labels})
        wait_until_served(GOOD)
        wait_until_served(OLD)
        failure, log = f"retrying: name={MOVED}", layout.log(node)
        wait_until("both challenge types fail", lambda: log.read_text().count(failure) == 2)
        assert states(api) == {
            GOOD: "issued", LATE: "failed", MOVED: "failed", OLD: "issued", PUBLIC: "issued",
        }  # fmt: skip
        assert pebble.orders() == 6  # only one for the hostname without a record
        assert f"hostname looked up: name={PUBLIC} resolves=False" in log.read_text()
        assert f"retrying: name={PUBLIC}" not in log.read_text()
        assert doctor(layout, LATE)

        pebble.set_record(OLD, None)
        pebble.set_record(PUBLIC, None)
        pebble.set_record(LATE, node.address)
        wait_until_served(LATE)
        pebble.set_record(MOVED, None)
        pebble.set_record(MOVED, node.address)
        wait_for_remedy(m1, "certificate-failed", MOVED).run(m1, "service update")
        wait_until_served(MOVED)
        assert log.read_text().count(failure) == 2
        assert doctor(layout, LATE) == doctor(layout, MOVED) == []

        wait_for_state(OLD, "renewal-failed")
        assert doctor(layout, OLD)
        remedy = wait_for_remedy(m1, "certificate-renewal-failed", PUBLIC)
        pebble.set_record(PUBLIC, node.address)
        remedy.run(m1, "service update")
        wait_for_state(PUBLIC, "issued")

        wait_for_state(OLD, "expired")
        assert doctor(layout, OLD)
        assert b"task" in get(layout, node, GOOD, trusted)  # its first certificate has expired too
        pebble.set_record(OLD, node.address)
        wait_until_served(OLD)
        assert not doctor(layout, ".test")
        assert_recovered(layout)
