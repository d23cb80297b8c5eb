"""Clients that keep their connections, send requests without pause, and record each result."""

import http.client
import json
import re
import socket
import ssl
import subprocess
import threading
from collections import defaultdict
from collections.abc import Generator, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

from tests.system.applications.http_servers import PYTHON
from tests.unit.dataplane.proxy.authority import authority

KEEP_ALIVE_CLIENTS = 6
_RESULT = re.compile(r'result (\S+) ([^"\n]+)')
_GRPC_LOOP = """
import grpc, sys, time
address, name, ca = sys.argv[1:]
options = [("grpc.ssl_target_name_override", name), ("grpc.enable_http_proxy", 0)]
channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(open(ca, "rb").read()), options)
while True:
    try:
        result = channel.unary_unary("/test.Test/Task")(b"", 20).decode()
    except grpc.RpcError as error:
        result = f"failed {error.code()} {error.details()}"
    print("result", name, result, file=sys.stderr, flush=True)
    time.sleep(0.1)
"""


class Results:
    """The results of each client in order: the name of a task, or a text that starts `failed`."""

    def __init__(self) -> None:
        self.by_client = defaultdict[str, list[str]](list)

    def failures(self) -> dict[str, list[str]]:
        """Return the failures of the clients that had any."""
        found = {
            client: [it for it in results if it.startswith("failed")]
            for client, results in self.by_client.items()
        }
        return {client: failures for client, failures in found.items() if failures}

    def read(self, program: str, lines: Iterable[str]) -> None:
        """Record a program's output until it ends."""
        for line in lines:
            if found := _RESULT.search(line):
                self.by_client[f"{program} {found[1]}"].append(found[2])


class HttpsConnection(http.client.HTTPConnection):
    """A connection for a hostname to a chosen node, which never repeats a request."""

    def __init__(self, hostname: str, node: str, source: str) -> None:
        super().__init__(hostname)
        self._ends = node, source

    def connect(self) -> None:
        node, source = self._ends
        context = ssl.create_default_context(cadata=authority().pem.decode())
        plain = socket.create_connection((node, 443), 20, (source, 0))
        self.sock = context.wrap_socket(plain, server_hostname=self.host)


@contextmanager
def keep_alive_clients(results: Results, hostname: str, node: str, source: str) -> Generator[None]:
    """Run `KEEP_ALIVE_CLIENTS` clients of Python's `http.client` during the block."""
    stop, record = threading.Event(), results.by_client[f"http.client {hostname}"].append

    def send() -> None:
        with closing(HttpsConnection(hostname, node, source)) as connection:
            while not stop.wait(0.02):
                try:
                    connection.request("POST", "/work", b"")
                    response = connection.getresponse()
                    body = response.read().decode()
                    record(body if response.status == 200 else f"failed {response.status}")
                except (OSError, http.client.HTTPException) as error:
                    record(f"failed {error!r}")
                    connection.close()

    with ThreadPoolExecutor(KEEP_ALIVE_CLIENTS) as executor:
        clients = [executor.submit(send) for _ in range(KEEP_ALIVE_CLIENTS)]
        try:
            yield
        finally:
            stop.set()
        for client in clients:
            client.result()


def chromium(url: str, node: str, profile: Path) -> list[str]:
    """Return the command that keeps a page open, and logs its console."""
    return [
        *("chromium", "--headless", "--no-sandbox", "--disable-gpu", "--no-proxy-server"),
        *("--remote-debugging-port=0", "--enable-logging=stderr", "--ignore-certificate-errors"),
        "--disable-background-networking",
        f"--log-net-log={profile}.json",
        f"--host-resolver-rules=MAP *.test {node}, MAP * ~NOTFOUND",
        f"--user-data-dir={profile}",
        url,
    ]


def count_goaway_races(profile: Path) -> int:
    """Return how many requests an exited Chromium has failed itself, without sending them.

    It does so if a GOAWAY arrives after it has chosen the connection, and before it has opened the
    stream (`SpdySession::TryCreateStream`). No server can prevent that.
    """
    written, _, _ = Path(f"{profile}.json").read_bytes().rpartition(b"},\n")  # SIGTERM can cut it
    log = json.loads(written + b"}]}")
    types, error = log["constants"]["logEventTypes"], log["constants"]["netError"]["ERR_FAILED"]

    def events(name: str) -> list[dict]:
        return [it for it in log["events"] if it["type"] == types[name]]

    goaways_ms = [int(it["time"]) for it in events("HTTP2_SESSION_RECV_GOAWAY")]
    sent = {it["source"]["id"] for it in events("HTTP_TRANSACTION_SEND_REQUEST")}
    return sum(
        end["source"]["id"] not in sent
        and any(int(end["source"]["start_time"]) <= it <= int(end["time"]) for it in goaways_ms)
        for end in events("REQUEST_ALIVE")
        if end.get("params", {}).get("net_error") == error
    )


def grpc_loop(hostname: str, node: str, ca: Path) -> list[str]:
    """Return the command that calls `GRPC_SERVER` again and again on one channel."""
    return [PYTHON, "-Ic", _GRPC_LOOP, f"{node}:443", hostname, str(ca)]


@contextmanager
def running_client(results: Results, name: str, command: Sequence[str]) -> Generator[None]:
    """Run a program that logs its results during the block."""
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, errors="replace") as process:
        assert process.stderr
        reader = threading.Thread(target=results.read, args=(name, process.stderr))
        reader.start()
        try:
            yield
        finally:
            process.terminate()
            reader.join()
