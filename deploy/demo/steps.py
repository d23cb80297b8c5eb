"""The steps of the demo, run against a real local cluster with real traffic.

Each step checks one property and prints its measurements. The demo succeeds only if all pass.
"""

from __future__ import annotations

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
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec

from cluster.acme.crypto import self_signed
from cluster.local import whoami
from cluster.local.control import ControlRequest, send_request
from cluster.local.layout import UNDERLAY_CLIENTS, Layout, LocalNode
from cluster.local.lifecycle import start, stop
from cluster.model.errors import ClusterError
from deploy.demo import probe
from deploy.demo.api import Api
from deploy.demo.traffic import HTTPS_HOSTNAME, PORT, Load, WhoamiResponse, fetch, fetch_whoami

REPLICAS = 3
SPREAD = 5
"""Number of replicas when a worker is killed: one per node."""
REQUESTS = 300
RESCHEDULE_S_MAX = 8.0
FAILOVER_S_MAX = 3.0
STEP_TIMEOUT_S = 30.0
STACK = Path(__file__).with_name("demo.yml")
STACK_PORT = 8088
_SAFE_PATH = {"PYTHONPATH": str(Path(__file__).resolve().parents[2])}


T = TypeVar("T")


class DemoError(Exception):
    """A check of the demo failed."""


class Demo:
    """The demo's steps, which run in order on one cluster."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._api = Api(layout.socket(layout.nodes[0]))
        self._clients = itertools.cycle(UNDERLAY_CLIENTS)

    def deploy(self) -> None:
        """Create an overlay network and a web service with three replicas."""
        body = {"Name": "shop", "Driver": "overlay", "CheckDuplicate": True}
        self._api.call("POST", "/networks/create", body)
        report("created overlay network `shop`")
        started = time.monotonic()
        self._create("web", [whoami.__file__, "80"], replicas=REPLICAS, publish=PORT)
        self._wait_for_replicas("web", REPLICAS)
        report(
            f"service `web`: {REPLICAS} replicas running after {time.monotonic() - started:.2f} s"
        )

    def balance(self) -> None:
        """Check that every node distributes requests evenly across the replicas."""
        nodes = self._layout.nodes
        self._wait_until("every node reaches every replica", self._every_node_reaches_all_replicas)
        per_node = REQUESTS // len(nodes)
        total: collections.Counter[str] = collections.Counter()
        for node in nodes:
            counts = collections.Counter(self._request(node).task for _ in range(per_node))
            total += counts
            report(
                f"  {per_node} requests to {node.name} {node.address}:{PORT} -> {_shown(counts)}"
            )
            check(len(set(counts.values())) == 1 and len(counts) == REPLICAS,
                  f"{node.name} does not balance exactly: {_shown(counts)}")  # fmt: skip
        check(
            sorted(total.values()) == [REQUESTS // REPLICAS] * REPLICAS, f"uneven: {_shown(total)}"
        )
        report(f"{REQUESTS} requests over {len(nodes)} nodes -> {_shown(total)}: exact round robin")

    def client_address(self) -> None:
        """Check that the client's source address is preserved through every node."""
        for client in UNDERLAY_CLIENTS[:3]:
            for node in self._layout.nodes:
                for _ in range(3):
                    seen = self._request(node, source=client).client
                    check(seen == client, f"{client} through {node.name} was seen as {seen}")
        report(f"client addresses ({', '.join(UNDERLAY_CLIENTS[:3])}) are preserved "
"through every node, even when the replica runs on another node")  # fmt: skip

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
            answered = self._wait_until(f"{node.name} serves HTTPS", asked)
            check(b'"task"' in answered, f"unexpected response from {node.name}: {answered!r}")
        report(f"https://{HTTPS_HOSTNAME}/ is served by every node with a verified certificate")

    def discovery(self) -> None:
        """Check that a task of another service can resolve and call the web service."""
        self._create("probe", [probe.__file__, "web", "80"], replicas=1, restart="none")
        output = self._wait_until("the probe prints its result", lambda: self._logs("probe"))
        check("{" in output, f"the probe failed: {output[-1000:]}")
        seen = json.loads(output[output.index("{") :])
        check(len(seen["vip"]) == 1, f"`web` should resolve to one VIP: {seen}")
        check(len(seen["tasks"]) == REPLICAS, f"`tasks.web` should resolve to 3 addresses: {seen}")
        check(sorted(seen["answers"].values()) == [2, 2, 2], f"the VIP does not balance: {seen}")
        report(f"a task of `probe` resolves web -> {seen['vip'][0]} (VIP) and")
        report(f"  tasks.web -> {', '.join(seen['tasks'])}; 6 calls to the VIP -> 2 per replica")

    def stack(self) -> None:
        """Deploy a Compose file with an image, a volume, a secret and a health check."""
        if absent := [it for it in ("crun", "skopeo", "busybox") if not shutil.which(it)]:
            report(f"skipped the stack with container images: {', '.join(absent)} not installed")
            return
        message = f"hello from a secret of {socket.gethostname()}\n"
        with tempfile.TemporaryDirectory(prefix="hivewire-demo-stack-") as directory:
            shutil.copy(STACK, directory)
            Path(directory, "message.txt").write_text(message)
            started = time.monotonic()
            deployed = subprocess.run(
                [sys.executable, "-m", "cluster.cli.main", "stack", "deploy", "-c", STACK.name,
                 "--quiet", "hello"],
                cwd=directory, env={**os.environ, "HIVEWIRE_HOST": self._api.address, **_SAFE_PATH},
                capture_output=True, text=True, check=False,
            )  # fmt: skip
        check(deployed.returncode == 0, f"the stack failed: {deployed.stderr[-1000:]}")
        report(f"stack `hello` ({STACK.name}: an image, a volume, a secret and a health check) "
f"is healthy after {time.monotonic() - started:.2f} s")  # fmt: skip
        for node in self._layout.nodes:
            seen = fetch(self._layout, node, next(self._clients), STACK_PORT).decode()
            check(seen == message, f"unexpected response from {node.name}: {seen!r}")
        report("every node serves the content of the secret")

    def scaling(self) -> None:
        """Check that no request fails while the service is scaled up and down."""
        with self._load() as load:
            for replicas in (6, 2):
                started = time.monotonic()
                self._api.scale("web", replicas)
                self._wait_for_replicas("web", replicas)
                self._wait_until(
                    f"{replicas} replicas respond", partial(load.is_answered_by, replicas)
                )
                report(f"scaled web to {replicas}: {time.monotonic() - started:.2f} s")
        check(
            not load.failures,
            f"{len(load.failures)} failed, first: {[text for _, text in load.failures[:3]]}",
        )
        report(f"{load.count} requests sent during scaling, {len(load.failures)} failed")

    def kill_worker(self) -> None:
        """Kill a worker and its tasks, and check that the replicas are rescheduled in time."""
        self._api.scale("web", SPREAD)
        self._wait_for_replicas("web", SPREAD)
        workers = [n for n in self._layout.nodes if not n.is_manager]
        by_name = self._api.nodes()
        used = {t.node for t in self._api.running("web")}
        victim = next(n for n in workers if by_name[n.name].id in used)
        lost = {t.id for t in self._api.running("web") if t.node == by_name[victim.name].id}
        started = time.monotonic()
        self._kill(victim)

        def is_healed() -> bool:
            running = {t.id for t in self._api.running("web")}
            return not running & lost and len(running) == SPREAD

        self._wait_until("the lost replicas run elsewhere", is_healed)
        took = time.monotonic() - started
        report(f"kill -9 of {victim.name} and its {len(lost)} tasks: "
            f"{SPREAD} replicas again after {took:.2f} s (fast `local` timers)")  # fmt: skip
        check(took <= RESCHEDULE_S_MAX, f"rescheduling took more than {RESCHEDULE_S_MAX} s")

    def kill_leader(self) -> None:
        """Kill the leader, and check that another manager accepts a write in time."""
        leader = next(n for n, v in self._api.nodes().items() if v.manager and v.manager.leader)
        others = [n for n in self._layout.nodes if n.is_manager and n.name != leader]
        started = time.monotonic()
        send_request(self._layout.control_socket, ControlRequest(command="kill", node=leader))
        self._api = Api(self._layout.socket(others[0]))
        attempts = itertools.count()

        def is_written() -> bool:
            body = {"Name": f"after-{next(attempts)}", "Driver": "overlay"}
            self._api.call("POST", "/networks/create", body)
            return True

        self._wait_until("a manager accepts a write", is_written)
        took = time.monotonic() - started
        now = next(n for n, v in self._api.nodes().items() if v.manager and v.manager.leader)
        report(f"kill -9 of the leader {leader}: {now} took over and accepted a write "
f"after {took:.2f} s (fast `local` timers)")  # fmt: skip
        check(took <= FAILOVER_S_MAX, f"failover took more than {FAILOVER_S_MAX} s")

    def _create(
        self, name: str, arguments: list[str], *, replicas: int, publish: int = 0,
        restart: str = "any",
    ) -> None:  # fmt: skip
        spec: dict[str, object] = {
            "Name": name,
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": "host",
                    "Command": [sys.executable, "-I", "-S", *arguments],
                },
                "RestartPolicy": {"Condition": restart},
                "Networks": [{"Target": "shop"}],
            },
            "Mode": {"Replicated": {"Replicas": replicas}},
        }
        if publish:
            port = {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": publish}
            spec["EndpointSpec"] = {"Ports": [port]}
        self._api.call("POST", "/services/create", spec)

    def _logs(self, service: str) -> str:
        data = self._api.call("GET", f"/services/{service}/logs?stdout=1&stderr=1")
        return data.decode(errors="replace")

    def _wait_for_replicas(self, service: str, replicas: int) -> None:
        what = f"{replicas} replicas of {service} run"
        self._wait_until(what, lambda: len(self._api.running(service)) == replicas)

    def _wait_until(self, what: str, condition: Callable[[], T]) -> T:
        deadline = time.monotonic() + STEP_TIMEOUT_S
        last: Exception | None = None
        while time.monotonic() < deadline:
            try:
                if result := condition():
                    return result
            except (ClusterError, OSError, msgspec.MsgspecError) as error:
                last = error
            time.sleep(0.05)
        cause = f" ({last})" if last else ""
        raise DemoError(f"timed out after {STEP_TIMEOUT_S:.0f} s waiting until {what}{cause}")

    def _every_node_reaches_all_replicas(self) -> bool:
        return all(
            len({self._request(node).task for _ in range(REPLICAS)}) == REPLICAS
            for node in self._layout.nodes
        )

    def _request(self, node: LocalNode, *, source: str = "") -> WhoamiResponse:
        return fetch_whoami(self._layout, node, source or next(self._clients))

    def _kill(self, node: LocalNode) -> None:
        send_request(
            self._layout.control_socket, ControlRequest(command="kill", node=node.name, tasks=True)
        )

    @contextmanager
    def _load(self) -> Generator[Load]:
        load = Load(self._layout)
        thread = threading.Thread(target=load.run, name="load")
        thread.start()
        try:
            yield load
        finally:
            load.stopping.set()
            thread.join()


_began = time.monotonic()


def report(text: str) -> None:
    """Print a line, prefixed with the seconds since the demo started."""
    sys.stdout.write(f"[{time.monotonic() - _began:6.2f} s] {text}\n")
    sys.stdout.flush()


def check(holds: bool, otherwise: str) -> None:
    """Raise `DemoError` with the message `otherwise` if `holds` is false."""
    if not holds:
        raise DemoError(otherwise)


def _shown(counts: collections.Counter[str]) -> str:
    return ", ".join(f"{task} {count}" for task, count in sorted(counts.items()))


def run() -> int:
    """Run the demo and return its exit code."""
    directory = Path(tempfile.mkdtemp(prefix="hivewire-demo-"))
    layout: Layout | None = None
    has_failed = False
    try:
        report("starting 3 managers and 2 workers, each a daemon in its own network namespace")
        layout = start(directory, managers=3, workers=2, progress=report)
        demo = Demo(layout)
        for step in (demo.deploy, demo.balance, demo.client_address, demo.https, demo.discovery,
                     demo.stack, demo.scaling, demo.kill_worker, demo.kill_leader):  # fmt: skip
            step()
    except (DemoError, ClusterError, OSError) as error:
        report(f"FAILED: {error}")
        has_failed = True
    finally:
        if layout is not None:
            stop(layout, keep_logs=has_failed)
        with suppress(OSError):  # it stays if it has logs
            directory.rmdir()
    if directory.exists():
        report(f"the daemons' logs are in {directory}")
    if has_failed:
        return 1
    report("cleaned up")
    report("all checks passed")
    return 0
