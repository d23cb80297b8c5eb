"""A cluster of the previous release is upgraded node by node under load, and no request fails.

Three kinds of clients run throughout, with a new connection per request. They use every node's
published port, an HTTPS hostname, and the service name from a task on every node. All networks are
encrypted.
"""

from __future__ import annotations

import base64
import compileall
import http.client
import itertools
import json
import logging
import os
import signal
import ssl
import sys
import sysconfig
import threading
import venv
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.cli.main import main
from cluster.dispatch.legacy_logs import NOTICE
from cluster.local import whoami
from cluster.local.control import ControlRequest, send_request
from cluster.local.layout import Layout, LocalNode
from cluster.model.errors import ClusterError
from cluster.model.network import MTU_OPTION
from cluster.model.version import VERSION
from deploy.demo.api import Api
from deploy.demo.traffic import HTTPS_HOSTNAME, PORT, fetch
from tests import previous_release
from tests.e2e import lab
from tests.e2e.networking.test_encryption import encrypted_ingress
from tests.prerequisites import LOCAL_CLUSTER, TUN, requires
from tests.unit.dataplane.ingress.authority import authority

logger = logging.getLogger(__name__)
pytestmark = [requires(LOCAL_CLUSTER, TUN), pytest.mark.timeout(600)]
PAUSE_S = 0.01
OLD_MTU = 1300
"""The MTU option as the previous release reads it: the MTU of the tasks."""
PYTHON = (sys.executable, "-I", "-S")
"""The command with which tasks run Python."""
CALLER = """
import socket, time
def call():
    with socket.create_connection(("web", 80), 5) as connection:
        connection.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n")
        assert b" 200 " in connection.recv(1000)
while True:
    try:
        call()
        print("<ok>", flush=True)
    except Exception as error:
        print("<failed>", repr(error), flush=True)
    time.sleep(0.04)
"""


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the `.pth` file that selects the daemons' code, initially the previous release."""
    old = previous_release.unpack(tmp_path / "old")
    for process in ("companion", "ingress"):  # a sidecar is replaced only if its code differs
        (old / "dataplane" / process / "differs.py").write_text("# forces a different code hash\n")
    with (old / "cluster/local/layout.py").open("a") as layout:
        layout.write("NODES_PER_CORE_MAX = 0\n")  # use the production gossip timers
    compileall.compile_dir(old, quiet=1)
    venv.create(tmp_path, symlinks=True)
    (packages,) = tmp_path.glob("lib/*/site-packages")
    (packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    (packages / "hivewire.pth").write_text(str(old))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "bin/python"))
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)  # a local cluster shares this directory with its tasks
    return packages / "hivewire.pth"


def test_rolling_upgrade_fails_no_request(installed: Path) -> None:
    with lab.local_cluster(lab.short_directory(), managers=3, workers=1) as layout:
        api = lab.api_of(layout, "m1")
        assert set(versions(api).values()) == {previous_release.VERSION}
        deploy(layout, api)
        before = tasks(api)
        installed.write_text(str(previous_release.CHECKOUT))
        with load(layout) as outcomes:
            for name in ("m2", "w1", "m1", "m3"):
                upgrade(layout, name)
                check_control_plane(layout, f"after-{name}")
                check_logs(layout)
                if name == "m2":
                    check_features_stay_available(lab.api_of(layout, name))
                    check_new_features_are_rejected(lab.api_of(layout, name))
        calls = api.call("GET", "/services/caller/logs?stdout=1").decode(errors="replace")
        logger.info("from outside: %s; from tasks: %d", dict(outcomes), calls.count("<ok>"))
        assert outcomes.keys() == {"port", "https"}, outcomes
        assert "<ok>" in calls
        assert [line for line in calls.splitlines() if "<failed>" in line] == []
        logs = "".join(layout.log(node).read_text() for node in layout.nodes)
        assert not any(word in logs for word in ("Traceback", "corrupt")), logs
        # On an overloaded host a restart may take so long that the node is declared dead.
        kept = {task for task, node in before.items() if f"node={node} state=DEAD" not in logs}
        logger.info("tasks of nodes that were back in time: %d of %d", len(kept), len(before))
        assert kept <= tasks(api).keys()
        assert json.loads(api.call("GET", "/swarm"))["Spec"]["IPv6Clients"] is False
        assert json.loads(api.call("GET", "/networks/safe"))["TaskMTU"] == OLD_MTU


def tasks(api: Api) -> dict[str, str]:
    """Return the node of each running task."""
    return {task.id: task.node for name in ("web", "caller") for task in api.running(name)}


def versions(api: Api) -> dict[str, str]:
    described = (node["Description"] for node in json.loads(api.call("GET", "/nodes")))
    return {each["Hostname"]: each["Engine"]["EngineVersion"] for each in described}


def create(api: Api, name: str, command: list[str], **more: object) -> None:
    """Create a service with a task on every node."""
    task = {
        "ContainerSpec": {"Image": "host", "Command": command},
        "Networks": [{"Target": "safe"}],
    }
    spec: dict[str, object] = {"Name": name, "TaskTemplate": task, "Mode": {"Global": {}}, **more}
    api.call("POST", "/services/create", spec)
    lab.wait_until(f"{name} runs", lambda: len(api.running(name)) == len(api.nodes()))


def deploy(layout: Layout, api: Api) -> None:
    encrypted_ingress(api)
    options = {"encrypted": "", MTU_OPTION: str(OLD_MTU)}
    network = {"Name": "safe", "Driver": "overlay", "Options": options}
    api.call("POST", "/networks/create", network)
    pair = authority().issue(HTTPS_HOSTNAME)
    secret = {"Name": "site", "Data": base64.b64encode(pair.chain + pair.key).decode()}
    api.call("POST", "/secrets/create", secret)
    labels = {
        "hivewire.https": HTTPS_HOSTNAME,
        "hivewire.https.port": "80",
        "hivewire.https.tls": "site",
    }
    ports = {"Ports": [{"TargetPort": 80, "PublishedPort": PORT}]}
    create(api, "web", [*PYTHON, whoami.__file__, "80"], Labels=labels, EndpointSpec=ports)

    def reaches_all(client: Callable[[LocalNode], bytes], node: LocalNode) -> bool:
        return len({client(node) for _ in layout.nodes}) == len(layout.nodes)

    for client, node in itertools.product(clients(layout).values(), layout.nodes):
        lab.wait_until("every replica answers", partial(reaches_all, client, node))
    create(api, "caller", [*PYTHON, "-c", CALLER])


def clients(layout: Layout) -> dict[str, Callable[[LocalNode], bytes]]:
    tls = ssl.create_default_context(cadata=authority().pem.decode())
    return {
        "port": lambda node: fetch(layout, node, "", PORT),
        "https": lambda node: fetch(layout, node, "", 443, tls),
    }


@contextmanager
def load(layout: Layout) -> Generator[Counter[str]]:
    """Send requests during the block; count successes by client and failures by message."""
    stop_event, outcomes = threading.Event(), Counter[str]()

    def send_requests(kind: str, client: Callable[[LocalNode], bytes]) -> None:
        for node in itertools.cycle(layout.nodes):
            if stop_event.wait(PAUSE_S):
                return
            try:
                answer = client(node)
            except (OSError, ClusterError, http.client.HTTPException) as error:
                answer = repr(error).encode()
            outcomes[kind if b'"task"' in answer else f"{kind} at {node.name}: {answer!r}"] += 1

    threads = [
        threading.Thread(target=send_requests, args=each) for each in clients(layout).items()
    ]
    for thread in threads:
        thread.start()
    try:
        yield outcomes
    finally:
        stop_event.set()
        for thread in threads:
            thread.join()


def upgrade(layout: Layout, name: str) -> None:
    """Restart a daemon as systemd does, and wait until the managers report its new version."""
    os.kill(lab.daemon_of(layout, layout.node(name)), signal.SIGTERM)
    lab.wait_until(
        "the daemon starts",
        lambda: send_request(layout.control_socket, ControlRequest(do="start", node=name)),
    )
    lab.wait_until(
        "the node reports the new version",
        lambda: versions(lab.api_of(layout, "m2"))[name] == VERSION,
    )


def check_control_plane(layout: Layout, name: str) -> None:
    """Create a service through an upgraded manager, and check that all managers see its tasks."""
    create(lab.api_of(layout, "m2"), name, ["sleep", "600"])
    for manager in ("m1", "m3"):
        assert len(lab.api_of(layout, manager).running(name)) == len(layout.nodes)


def check_logs(layout: Layout) -> None:
    """Check that an upgraded manager reads all logs, and that the others name the missing ones."""
    upgraded = lab.api_of(layout, "m2")
    tasks = [task.id for task in upgraded.running("caller")]

    def covers_all(manager: str, *texts: str) -> bool:
        path = "/services/caller/logs?stdout=1&stderr=1&details=1&tail=1"
        output = lab.api_of(layout, manager).call("GET", path).decode(errors="replace")
        return all(any(f"{task} {text}" in output for text in texts) for task in tasks)

    assert len(tasks) >= len(layout.nodes)
    assert covers_all("m2", "<ok>")
    lab.wait_until("m3 covers all tasks", lambda: covers_all("m3", "<ok>", f"hivewire: {NOTICE}"))


def check_features_stay_available(api: Api) -> None:
    """Check that the previous release's features work while the managers' releases differ."""
    for arguments in ("swarm update --cert-renewal-grace 1h", "user add ann --role admin"):
        result = CliRunner().invoke(main, ["-H", api.address, *arguments.split()])
        assert result.exit_code == 0, result.output


def check_new_features_are_rejected(api: Api) -> None:
    """Check that an upgraded manager stores nothing that the previous release would misread."""
    for arguments in (
        "network create --ipv6 new",
        "network create --subnet 10.8.0.0/24 --subnet 10.9.0.0/24 new",
        "network create --subnet 10.8.0.0/24 --aux-address a=10.8.0.9 new",
        "service update --detach --label-add hivewire.allow=caller web",
        "service update --detach --label-add hivewire.balance=local web",
        f"service update --detach --label-add hivewire.port.{PORT}.from=192.0.2.0/24 web",
        "service update --detach --publish-add 81:81/sctp web",
        "swarm update --ipv6-clients",
        "address add 192.0.2.99",
    ):
        result = CliRunner().invoke(main, ["-H", api.address, *arguments.split()])
        assert "finish the upgrade first" in result.output, arguments
