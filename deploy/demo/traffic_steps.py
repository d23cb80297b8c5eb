"""The steps of the demo that send real traffic through a local cluster."""

import base64
import collections
import itertools
import json
import os
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from cluster.acme.crypto import self_signed
from cluster.formats.local_cluster import UNDERLAY_CLIENTS, Layout, LocalNode
from deploy.demo import probe
from deploy.demo.output import heading, quote, report
from deploy.demo.steps import DEADLINE_S, REPLICAS, Steps, check
from deploy.demo.traffic import HTTPS_HOSTNAME, PORT, Load, WhoamiResponse, fetch, fetch_whoami

REQUESTS_PER_NODE = 60
STACK = Path(__file__).with_name("demo.yml")
STACK_PORT = 8088
_SAFE_PATH = {"PYTHONPATH": str(Path(__file__).resolve().parents[2])}
_INTRUDER = """
import contextlib, socket, time
while True:
    with contextlib.suppress(OSError):
        socket.create_connection(("web", 80), 5).close()
    time.sleep(0.5)
"""


class TrafficSteps:
    """Steps that run in order, after `Steps.deploy` and while all nodes are alive."""

    def __init__(self, layout: Layout, steps: Steps) -> None:
        self._layout = layout
        self._steps = steps
        self._api = steps.api
        self._clients = itertools.cycle(UNDERLAY_CLIENTS)

    def balance(self) -> None:
        """Check that every node distributes requests evenly across the replicas."""
        heading("Send requests to every node")

        def measure(node: LocalNode) -> str:
            counts = collections.Counter(self._request(node).task for _ in range(REQUESTS_PER_NODE))
            shown = ", ".join(
                f"{task.rpartition('.')[0]}: {counts[task]}" for task in sorted(counts)
            )
            is_even = list(counts.values()) == [REQUESTS_PER_NODE // REPLICAS] * REPLICAS
            check(is_even, f"{node.name} has sent {shown}")
            return (
                f"{REQUESTS_PER_NODE} requests to {node.name} at {node.address}:{PORT} -> {shown}"
            )

        lines = self._steps.wait_until(
            "every node balances exactly", lambda: [measure(it) for it in self._layout.nodes]
        )
        report("\n".join(lines))

    def client_address(self) -> None:
        """Check that the client's source address is preserved through every node."""
        for client in UNDERLAY_CLIENTS[:3]:
            for node in self._layout.nodes:
                for _ in range(3):
                    seen = self._request(node, source=client).client
                    check(seen == client, f"{client} through {node.name} was seen as {seen}")
        report("each replica sees the client's own address, even through another node")

    def https(self) -> None:
        """Publish an HTTPS hostname, and check that every node serves a valid certificate."""
        pair = self_signed(HTTPS_HOSTNAME)
        secret = {"Name": "site", "Data": base64.b64encode(pair).decode()}
        self._api.call("POST", "/secrets/create", secret)
        labels = {"hivewire.https": HTTPS_HOSTNAME, "hivewire.https.port": "80",
                  "hivewire.https.tls": "site"}  # fmt: skip
        self._api.update("services", "web", Labels=labels)
        verifying = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        verifying.load_verify_locations(cadata=pair[pair.index(b"-----BEGIN CERT") :].decode())
        for node in self._layout.nodes:
            asked = partial(fetch, self._layout, node, next(self._clients), 443, verifying)
            answered = self._steps.wait_until(f"{node.name} serves HTTPS", asked)
            check(b'"task"' in answered, f"unexpected response from {node.name}: {answered!r}")
        report(f"https://{HTTPS_HOSTNAME}/ is served by every node with a verified certificate")

    def discovery(self) -> None:
        """Check that a task of another service can resolve and call the web service."""
        heading("Find a service by its name")
        self._steps.create("probe", [probe.__file__, "web", "80"], restart="none")
        logs = partial(self._api.call, "GET", "/services/probe/logs?stdout=1&stderr=1")
        output = self._steps.wait_until("the probe prints its result", logs).decode(
            errors="replace"
        )
        check("{" in output, f"the probe failed: {output[-1000:]}")
        seen = json.loads(output[output.index("{") :])
        check(len(seen["vip"]) == 1, f"`web` should resolve to one VIP: {seen}")
        check(len(seen["tasks"]) == REPLICAS, f"`tasks.web` should resolve to 3 addresses: {seen}")
        check(sorted(seen["answers"].values()) == [2, 2, 2], f"the VIP does not balance: {seen}")
        report(f"in a task of `probe`, `web` resolves to the virtual IP address {seen['vip'][0]}")
        report(f"`tasks.web` resolves to {', '.join(seen['tasks'])}")
        report("6 requests to `web` -> 2 per replica")

    def stack(self) -> None:
        """Deploy a Compose file with an image, a volume, a secret and a health check."""
        heading("Deploy a Compose file")
        if absent := [it for it in ("crun", "busybox") if not shutil.which(it)]:
            report(f"skipped the stack with container images: {', '.join(absent)} not installed")
            return
        message = f"hello from a secret of {socket.gethostname()}\n"
        with tempfile.TemporaryDirectory(prefix="hivewire-demo-stack-") as directory:
            shutil.copy(STACK, directory)
            Path(directory, "message.txt").write_text(message)
            started = time.monotonic()
            self._hivewire(f"stack deploy -c {STACK.name} --quiet hello", directory)
        report(f"{STACK.name} has a container image, a volume, a secret and a health check")
        report(f"stack `hello` is healthy after {time.monotonic() - started:.1f} s")
        for node in self._layout.nodes:
            asked = partial(fetch, self._layout, node, next(self._clients), STACK_PORT)
            seen = self._steps.wait_until(f"{node.name} serves the stack", asked).decode()
            check(seen == message, f"unexpected response from {node.name}: {seen!r}")
        report("every node serves the content of the secret")

    def scaling(self) -> None:
        """Check that no request fails while the service is scaled up and down."""
        heading("Scale under load")
        with self._load() as load:
            for replicas in (6, 2):
                self._steps.scale(replicas)
                self._steps.wait_until(
                    f"{replicas} replicas respond", partial(load.is_answered_by, replicas)
                )
        check(
            not load.failures,
            f"{len(load.failures)} failed, first: {[text for _, text in load.failures[:3]]}",
        )
        report(f"{load.count} requests sent during scaling, {len(load.failures)} failed")

    def denied_caller(self) -> None:
        """Restrict the callers of the web service, and check that a refused one is listed."""
        heading("Refuse a caller")
        self._hivewire("service update --detach --label-add hivewire.allow=probe web")
        self._steps.create("intruder", ["-c", _INTRUDER])
        report("`web` now has the label hivewire.allow=probe, and the service `intruder` calls it")

        def flows() -> str:
            table = self._hivewire("network flows web")
            rows = [line.split()[:4] for line in table.splitlines()]
            return table if ["intruder", "web", "80/tcp", "denied"] in rows else ""

        table = self._steps.wait_until("the refused calls are listed", flows)
        quote(f"$ hivewire network flows web\n{table}")
        self._api.call("DELETE", "/services/intruder")
        self._hivewire("service update --detach --label-rm hivewire.allow web")

    def _hivewire(self, arguments: str, directory: str = "/") -> str:
        done = subprocess.run(
            [sys.executable, "-m", "cluster.cli.main", "-H", self._api.address, *arguments.split()],
            cwd=directory,
            env=os.environ | _SAFE_PATH,
            capture_output=True,
            text=True,
            check=False,
        )
        check(done.returncode == 0, f"`hivewire {arguments}` failed: {done.stderr[-1000:]}")
        return done.stdout

    def _request(self, node: LocalNode, *, source: str = "") -> WhoamiResponse:
        return fetch_whoami(self._layout, node, source or next(self._clients), DEADLINE_S)

    @contextmanager
    def _load(self) -> Generator[Load]:
        load = Load(self._layout, DEADLINE_S)
        thread = threading.Thread(target=load.run, name="load")
        thread.start()
        try:
            yield load
        finally:
            load.stopping.set()
            thread.join()
