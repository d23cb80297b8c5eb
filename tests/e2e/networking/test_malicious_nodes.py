"""Real daemons reject the forged endpoint records of a compromised worker."""

import json
import socket
import struct
import time
from collections import Counter
from collections.abc import Generator

import pytest

from cluster.agent.state_file import StateFile
from cluster.formats.local_cluster import Layout, LocalNode
from cluster.local.control import ControlRequest, send_request_with_socket
from cluster.model.errors import ClusterError
from deploy.demo.api import Api
from tests.e2e import malicious_worker
from tests.e2e.lab import (
    compromised_node,
    create_web,
    delayed_replacement,
    local_cluster,
    short_directory,
    wait_until,
)
from tests.support.prerequisites import LOCAL_CLUSTER, requires

pytestmark = [pytest.mark.promise("signed-records"), requires(LOCAL_CLUSTER)]
PORT = 8080
REPLICAS = 3
WATCHED_S = 2.0
"""Long enough for several rounds of gossip and planning."""


@pytest.fixture(scope="module")
def layout() -> Generator[Layout]:
    with local_cluster(short_directory(), managers=1, workers=REPLICAS - 1) as made:
        api = Api(made.socket(made.nodes[0]))
        # Every node must get a replica, because the malicious worker derives records from its own.
        wait_until("all nodes are ready", lambda: _ready(api) == REPLICAS)
        create_web(api, replicas=REPLICAS, port=PORT)
        with delayed_replacement(made):
            yield made


def _ready(api: Api) -> int:
    return sum(node["Status"]["State"] == "ready" for node in json.loads(api.call("GET", "/nodes")))


def fetch(layout: Layout, node: LocalNode, port: int = PORT) -> str:
    """Return the name of the task that responds.

    The connection is closed with a reset. After an orderly close, the replica would keep it in
    TIME_WAIT and send a challenge ACK (RFC 5961) when the same client port arrives through another
    node. The retransmitted SYN would then advance the round robin a second time.
    """
    request = ControlRequest(command="connect", node=node.name, port=port)
    _, made = send_request_with_socket(layout.control_socket, request)
    assert made is not None
    with made as connection:
        connection.settimeout(5.0)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        with connection.makefile("rb") as answer:
            body = answer.read().partition(b"\r\n\r\n")[2]
    name: str = json.loads(body)["task"]
    return name


def answers(layout: Layout, node: LocalNode) -> list[int]:
    return sorted(Counter(fetch(layout, node) for _ in range(4 * REPLICAS)).values())


def test_compromised_worker_can_publish_only_its_own_endpoints(layout: Layout) -> None:
    api = Api(layout.socket(layout.nodes[0]))
    networks = json.loads(api.call("GET", "/networks"))
    shop = next(n["Id"] for n in networks if n["Name"] == "shop")
    honest = [layout.node("m1"), layout.node("w2")]
    fair = [4] * REPLICAS
    for node in honest:
        wait_until("all replicas answer", lambda node=node: answers(layout, node) == fair)

    tasks = {it.id for it in api.running("web")}

    # The worker saves its assignment within a second. The malicious worker reads that file.
    state = StateFile(layout.data_root(layout.node("w1")) / "worker")
    wait_until(
        "the assignment is saved", lambda: (kept := state.load().assignment) and kept.allocations
    )

    with compromised_node(layout, "w1", malicious_worker.__name__, shop) as process:
        for node in honest:
            log = layout.log(node)
            wait_until(
                "the forgery is logged",
                lambda log=log: "without a valid manager signature" in log.read_text(),
            )
            # The node's tasks are briefly withdrawn if the malicious worker was slow to start.
            wait_until("all replicas respond", lambda node=node: answers(layout, node) == fair)
        until = time.monotonic() + WATCHED_S
        while time.monotonic() < until:
            for node in honest:
                assert answers(layout, node) == fair
                with pytest.raises((ClusterError, OSError, socket.timeout)):
                    fetch(layout, node, malicious_worker.STOLEN_PORT)
        assert process.poll() is None

    # w1 may have been Down meanwhile, because the malicious worker sends no heartbeats.
    wait_until("the same tasks run", lambda: {it.id for it in api.running("web")} == tasks)
    assert len(tasks) == REPLICAS
    for node in honest:
        assert "Traceback" not in layout.log(node).read_text()
