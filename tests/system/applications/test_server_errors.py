"""A hostname whose requests fail is named by `doctor`, with either proxy."""

import base64
import ssl
import sys
from contextlib import suppress

import pytest

from deploy.demo.api import Api
from tests.e2e.lab import doctor, local_cluster, short_directory, wait_until
from tests.e2e.networking.https_client import exchange
from tests.support.prerequisites import HAPROXY, LOCAL_CLUSTER, requires
from tests.support.recovery import assert_recovered
from tests.unit.dataplane.proxy.authority import authority

pytestmark = [pytest.mark.promise("http-counters"), requires(LOCAL_CLUSTER, HAPROXY)]
SERVER = """
import http.server, sys

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(int(sys.argv[1]))

http.server.HTTPServer(("", 80), Handler).serve_forever()
"""
SERVICES: dict[str, tuple[int, dict[str, str]]] = {
    "broken": (500, {}),
    "routed": (500, {"hivewire.https.compress": "true"}),
    "refusing": (503, {"hivewire.https.port": "81"}),
    "healthy": (404, {}),
    "opaque": (500, {"hivewire.https.backend-protocol": "bytes"}),
}
"""The status that clients get from each service, and its labels."""


def create(api: Api, name: str, status: int, more: dict[str, str]) -> None:
    pair = authority().issue(f"{name}.test")
    secret = {"Name": name, "Data": base64.b64encode(pair.chain + pair.key).decode()}
    api.call("POST", "/secrets/create", secret)
    labels = {"hivewire.https": f"{name}.test", "hivewire.https.port": "80"}
    labels |= {"hivewire.https.tls": name, **more}
    command = [sys.executable, "-ISc", SERVER, str(status)]
    task = {"ContainerSpec": {"Image": "host", "Command": command}}
    api.call("POST", "/services/create", {"Name": name, "Labels": labels, "TaskTemplate": task})


def test_sustained_server_errors_are_a_problem_until_they_stop() -> None:
    with local_cluster(short_directory(), managers=1, workers=1) as layout:
        manager, worker = layout.nodes
        context = ssl.create_default_context(cadata=authority().pem.decode())
        for name, (status, labels) in SERVICES.items():
            create(Api(layout.socket(manager)), name, status, labels)

        def ask(name: str) -> bytes:
            return exchange(layout, worker, context, f"{name}.test", "Connection: close\r\n")

        def failing() -> set[str]:
            texts = doctor(layout, "5xx")
            return {name for name in SERVICES if any(f"service {name}" in it for it in texts)}

        def are_named() -> bool:
            for name in SERVICES:
                with suppress(OSError):
                    ask(name)
            return failing() == {"broken", "routed", "refusing"}

        for name in ("healthy", "opaque", "routed", "broken", "refusing"):
            expected = b" %d " % SERVICES[name][0]
            wait_until(f"{name} responds", lambda n=name, it=expected: it in ask(n)[:13])
        wait_until("the services are named", are_named, seconds=30, interval_s=1)

        metrics = Api(layout.socket(worker)).call("GET", "/metrics").decode().splitlines()
        counters = [it for it in metrics if it.startswith("hivewire_http_re")]
        for name, (status, _) in SERVICES.items():
            own = "".join(it for it in counters if f'service="{name}"' in it)
            assert (f'code="{status}"' in own) == ("seconds_count" in own) == (name != "opaque")
        wait_until("the problems end with the traffic", lambda: not failing(), seconds=60)
        assert_recovered(layout)
