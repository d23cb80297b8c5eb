"""The unit of "Be told when it breaks" pings its monitor only while the cluster is well.

The test stands in for the timer, and runs the unit's commands as systemd runs those of a oneshot.
"""

import os
import re
import shlex
import subprocess
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from cluster.formats.local_cluster import Layout
from tests.e2e.lab import wait_until
from tests.support.clusters.local import LocalCluster
from tests.support.prerequisites import CLUSTER_CONTAINERS, program, requires

pytestmark = requires(CLUSTER_CONTAINERS, program("curl"))
GUIDE = Path(__file__).parents[2] / "docs/guides/monitoring.md"


@contextmanager
def monitor(pings: list[str]) -> Generator[str]:
    """Yield the URL of a server that appends the path of each request to `pings`."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            pings.append(self.path)
            self.send_response(HTTPStatus.NO_CONTENT)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def is_pinged(layout: Layout, node: str) -> bool:
    """Run the guide's unit on a node, and return whether the monitor has heard of it."""
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HIVEWIRE_HOST": f"unix://{layout.socket(layout.node(node))}",
    }
    pings: list[str] = []
    with monitor(pings) as url:
        unit = GUIDE.read_text().replace("https://monitor.example.com", url)
        for command in re.findall(r"ExecStart=(.*)", unit):
            if subprocess.run(shlex.split(command), env=environment, check=False).returncode:
                break
    return pings == ["/ping/ID"]


def test_monitor_notices_a_failed_service_and_a_dead_cluster(layout: Layout) -> None:
    m1, w1 = LocalCluster.of(layout).nodes
    wait_until("the monitor is pinged", lambda: is_pinged(layout, "m1"))
    assert not is_pinged(layout, "w1"), "a worker does not see all problems"

    m1.hivewire("service create --detach --name web --restart-delay 1h host false")
    m1.wait_for_finding("service web")
    assert not is_pinged(layout, "m1")
    m1.hivewire("service rm web")
    wait_until("the pings resume", lambda: is_pinged(layout, "m1"))

    for node in (w1, m1):
        node.kill_daemon(with_tasks=True)
    assert not is_pinged(layout, "m1")
