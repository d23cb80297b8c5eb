"""The cluster obtains a service's certificate through ACME, even if its leader fails."""

import json
import ssl
from pathlib import Path

import pytest

from cluster.local.control import ControlRequest, send_request
from cluster.model.errors import ClusterError
from deploy.demo.api import Api
from tests.e2e.lab import leader, local_cluster, short_directory, wait_until
from tests.e2e.networking.acme_service import (
    LABELS,
    NAMES,
    SERVICE,
    configure_acme,
    get,
    public_key,
)
from tests.e2e.pebble import running_pebble
from tests.support.prerequisites import LOCAL_CLUSTER, program, requires

pytestmark = [
    pytest.mark.promise("acme-orders"),
    requires(LOCAL_CLUSTER, *map(program, ("pebble", "pebble-challtestsrv", "openssl"))),
    pytest.mark.slow,
]
VALIDATION_S = 5


def test_certificate_is_issued_when_leader_dies_during_order(tmp_path: Path) -> None:
    with local_cluster(short_directory(), managers=3, workers=1) as layout:
        apis = {node.name: Api(layout.socket(node)) for node in layout.nodes}
        with pytest.raises(ClusterError, match="swarm update --acme-directory"):
            apis["m1"].call("POST", "/services/create", SERVICE)
        worker = layout.node("w1")
        with running_pebble(layout, worker, tmp_path, validation_s=VALIDATION_S) as pebble:
            configure_acme(pebble, apis["m1"])
            # Nodes fetch challenges from each other; these requests must start with a PROXY header.
            nodes = ",".join(node.address for node in layout.nodes)
            labels = {**LABELS, "hivewire.https.balancers": nodes}
            apis["m1"].call("POST", "/services/create", {**SERVICE, "Labels": labels})

            first = leader(apis["m1"])
            log = layout.log(layout.node(first))
            wait_until(
                "the order is in progress", lambda: "waiting for ACME validation" in log.read_text()
            )
            send_request(layout.control_socket, ControlRequest(command="kill", node=first))
            other = next(apis[name] for name in ("m1", "m2", "m3") if name != first)
            wait_until("the certificate is issued", lambda: certificate(other)["State"] == "issued")
            send_request(layout.control_socket, ControlRequest(command="start", node=first))

            # The new leader resumed the orders instead of placing others.
            assert pebble.orders() == len(NAMES)

            trusted = ssl.create_default_context(cadata=pebble.root())
            for node in layout.nodes:
                for name in NAMES:
                    answer = wait_until(
                        f"{node.name} serves {name}",
                        lambda node=node, name=name: get(layout, node, name, trusted),
                    )
                    assert b"task" in answer


def test_http_challenge_is_used_when_port_443_is_unreachable(tmp_path: Path) -> None:
    with local_cluster(short_directory(), managers=1, workers=1) as layout:
        manager, worker = layout.nodes
        api, closed_port = Api(layout.socket(manager)), 4443
        with running_pebble(
            layout, worker, tmp_path, validation_s=0, tls_port=closed_port
        ) as pebble:
            configure_acme(pebble, api)
            api.call("POST", "/services/create", SERVICE)
            wait_until("the certificate is issued", lambda: certificate(api)["State"] == "issued")
            assert "failed to obtain certificate, retrying" in layout.log(manager).read_text()
            assert "validating anyway" not in layout.log(manager).read_text()
            trusted = ssl.create_default_context(cadata=pebble.root())
            answer = wait_until(
                "the certificate is served", lambda: get(layout, worker, NAMES[0], trusted)
            )
            assert b"task" in answer

            old_key = public_key(layout, worker, trusted)
            api.call("POST", "/hivewire/tls-keys/rotate")
            wait_until("the key is rotated", lambda: public_key(layout, worker, trusted) != old_key)


def certificate(api: Api) -> dict[str, str]:
    found: dict[str, str] = json.loads(api.call("GET", "/services/web"))["Certificate"]
    return found
