"""Requests in progress finish when a task stops, even if its server has no signal handler."""

import socket
import threading
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from cluster.formats.local_cluster import Layout
from tests.e2e.docker_cli import Docker
from tests.e2e.lab import wait_until
from tests.support.deadlines import PROMPT_S
from tests.support.prerequisites import DOCKER, LOCAL_CLUSTER, requires

pytestmark = [requires(LOCAL_CLUSTER, DOCKER), pytest.mark.shared_cluster]
PORT = 8080
CLIENTS_PER_NODE = 4
SERVER = """
import socketserver, time

class Handler(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.sendall(b"<")
        time.sleep(0.6)
        self.request.sendall(b">")

socketserver.ThreadingTCPServer.request_queue_size = 64
socketserver.ThreadingTCPServer(("", 80), Handler).serve_forever()
"""


def request(address: str) -> str:
    """Return as much of the response as arrives."""
    response = b""
    try:
        with socket.create_connection((address, PORT), timeout=PROMPT_S) as client:
            while data := client.recv(2):
                response += data
    except OSError:
        pass
    return response.decode()


@contextmanager
def load(layout: Layout) -> Generator[list[str]]:
    """Keep requests in progress through every node, and yield the list of their responses."""
    responses: list[str] = []
    is_over = threading.Event()

    def run(address: str) -> None:
        while not is_over.wait(0.02):
            responses.append(request(address))

    addresses = [str(node.host_address) for node in layout.nodes] * CLIENTS_PER_NODE
    with ThreadPoolExecutor(len(addresses)) as pool:
        clients = [pool.submit(run, address) for address in addresses]
        try:
            wait_until("a request has ended", lambda: responses)
            yield responses
        finally:
            is_over.set()
    for client in clients:
        client.result()


@pytest.mark.promise("graceful-stop")
def test_slow_requests_finish_in_an_update_a_scale_down_and_a_removal(
    docker: Docker, layout: Layout
) -> None:
    def has_tasks(count: int) -> bool:
        states = docker("service", "ps", "web", "--format={{.CurrentState}}")
        return states.count("Running") == count

    # With `--init`, the server is not process 1, which would ignore SIGTERM.
    docker(
        "service", "create", "--detach", "--quiet", "--no-resolve-image", "--name=web", "--init",
        "--replicas=2", f"--publish={PORT}:80", "--update-monitor=1s",
        "host", "python3", "-I", "-S", "-c", SERVER,
    )  # fmt: skip
    wait_until("both tasks run", lambda: has_tasks(2))
    addresses = [str(node.host_address) for node in layout.nodes]
    wait_until("all nodes serve", lambda: set(map(request, addresses)) == {"<>"})

    with load(layout) as responses:
        docker("service", "update", "--quiet", "--force", "--no-resolve-image", "web")
        docker("service", "scale", "--detach", "web=1")
        wait_until("one task has stopped", lambda: has_tasks(1))
    assert set(responses) == {"<>"}

    with load(layout) as responses:
        docker("service", "rm", "web")
        wait_until("the port is closed", lambda: "" in responses)
    assert set(responses) == {"<>", ""}
