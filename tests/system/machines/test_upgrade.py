"""A cluster of the previous release is upgraded node by node under load, and no request fails.

Clients run throughout, with a new connection per request. From outside, they use every node's
published port, an HTTPS hostname and an HTTP/2 hostname. A task on every node calls a service and a
standalone container by name. All networks are encrypted.

The cluster is upgraded to `tests.support.next_release`, which always has a feature that the old
nodes lack.
"""

import base64
import compileall
import contextlib
import itertools
import json
import logging
import os
import shlex
import signal
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from cluster.cli.root import main
from cluster.formats.local_cluster import Layout, LocalNode
from cluster.local import whoami
from cluster.local.control import ControlRequest, send_request
from cluster.model.errors import ClusterError
from cluster.model.version import VERSION
from cluster.volumes.catalog import Catalog
from deploy.demo.api import Api
from deploy.demo.traffic import HTTPS_HOSTNAME, PORT
from tests.e2e import lab
from tests.e2e.lab import encrypted_ingress
from tests.support import next_release, previous_release
from tests.support.prerequisites import LOCAL_CLUSTER, TUN, program, requires
from tests.system.machines.upgrade_load import (
    CALLER,
    H2_HOSTNAME,
    H2_SERVER,
    Client,
    clients,
    load,
    path_client,
)
from tests.unit.dataplane.proxy.authority import authority

logger = logging.getLogger(__name__)
pytestmark = [
    pytest.mark.promise("rolling-upgrade"),
    requires(LOCAL_CLUSTER, TUN, program("haproxy")),
]
PYTHON = (sys.executable, "-I", "-S")
"""The command with which tasks run Python."""
WHOAMI = (*PYTHON, whoami.__file__, "80")
WEB_LABELS = {
    "hivewire.https": HTTPS_HOSTNAME,
    "hivewire.https.port": "80",
    "hivewire.https.tls": "site",
}
STACK = """
services:
  idle:
    image: host
    command: sleep 600
    environment: {B: "1", A: "2"}
    labels: {team: shop}
    hostname: idle
    extra_hosts: ["b:192.0.2.2", "a:192.0.2.1"]
    stop_grace_period: 3s
    healthcheck: {test: "true", interval: 1h, start_period: 1m, start_interval: 1s}
    volumes: ["data:/tmp/b", {type: tmpfs, target: /tmp/a}]
    secrets: [site]
    networks: [safe]
    deploy:
      restart_policy: {delay: 1s}
      placement: {constraints: [node.role == manager, node.hostname != m1]}
volumes: {data: {}}
secrets: {site: {external: true}}
networks: {safe: {external: true}}
"""
NEW_FEATURE = f"service update --detach --label-add {next_release.LABEL}=1 web"


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the `.pth` file that selects the daemons' code, initially the previous release."""
    old = previous_release.unpack(tmp_path / "old")
    new = next_release.build(tmp_path / "next")
    for release, module in ((old, "local/layout.py"), (new, "formats/local_cluster.py")):
        with (release / "cluster" / module).open("a") as layout:
            layout.write("NODES_PER_CORE_MAX = 0\n")  # use the production gossip timers
        compileall.compile_dir(release, quiet=1)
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
        assert set(versions(api).values()) == {previous_release.RELEASE}
        deploy(layout, api)
        before = tasks(api)
        installed.write_text(str(Path.cwd() / "next"))
        with load(layout) as outcomes:
            for name in ("m2", "w1", "m1", "m3"):
                if name != "m2":
                    rejected = hivewire(lab.api_of(layout, "m2"), NEW_FEATURE).output
                    assert f"{next_release.FEATURE}: finish the upgrade first" in rejected
                upgrade(layout, name)
                check_control_plane(layout, f"after-{name}")
                check_logs(layout)
            accepted = hivewire(api, NEW_FEATURE)
            assert accepted.exit_code == 0, accepted.output
            redeploy(api)
            add_path_service(layout, api)
        calls = api.call("GET", "/services/caller/logs?stdout=1").decode(errors="replace")
        logger.info("from outside: %s; from tasks: %d", dict(outcomes), calls.count("<ok>"))
        assert outcomes.keys() == {"port", "https", "h2"}, outcomes
        assert "<ok>" in calls
        assert [line for line in calls.splitlines() if "<failed>" in line] == []
        logs = "".join(layout.log(node).read_text() for node in layout.nodes)
        assert not any(word in logs for word in ("Traceback", "corrupt")), logs
        # On an overloaded host a restart may take so long that the node is declared dead.
        kept = {task for task, node in before.items() if f"node={node} state=DEAD" not in logs}
        logger.info("tasks of nodes that were back in time: %d of %d", len(kept), len(before))
        assert kept <= tasks(api).keys()
        check_container_was_not_restarted(lab.api_of(layout, "w1"))
        installed.write_text(str(Path.cwd() / "old"))
        check_older_node_is_refused(layout, api)


def test_nodes_return_to_the_previous_release_until_the_last_is_upgraded(installed: Path) -> None:
    with lab.local_cluster(lab.short_directory(), managers=3, workers=1) as layout:
        started: dict[str, set[str]] = {}

        def running(name: str) -> set[str]:
            return {task.id for task in lab.api_of(layout, "m2").running(name)}

        def start(name: str) -> None:
            """Run a service with the storage and the port that this release records more about."""
            directory = Path.cwd() / f"{name}-data"
            directory.mkdir()
            mounts = f"--mount dst=/tmp/a --mount type=bind,src={directory},dst=/tmp/b"
            command = f"service create -d --name {name} -p {PORT + len(started)}:80 {mounts}"
            result = hivewire(lab.api_of(layout, "m2"), f"{command} host sleep 600")
            assert result.exit_code == 0, result.output
            started[name] = lab.wait_until(f"{name} runs", partial(running, name))

        def install(release: str, version: str, *names: str) -> None:
            installed.write_text(str(Path.cwd() / release))
            for name in names:
                upgrade(layout, name, version)
                lab.wait_until_writable(lab.api_of(layout, "m2"))

        start("old")
        install("next", VERSION, "m2", "m3", "m1")  # the leader is new, and w1 holds the level
        start("mixed")
        install("old", previous_release.RELEASE, "m1", "m3", "m2")
        start("returned")
        install("next", VERSION, "w1", "m2", "m3", "m1")
        start("new")

        assert {name: running(name) for name in started} == started
        logs = "".join(layout.log(node).read_text() for node in layout.nodes)
        assert not any(it in logs for it in ("Traceback", "corrupt", "finish the upgrade")), logs


def test_backup_of_the_previous_release_is_restored_during_and_after_the_upgrade(
    installed: Path,
) -> None:
    with lab.local_cluster(lab.short_directory(), managers=1, workers=1) as layout:
        api = lab.api_of(layout, "m1")

        def run(arguments: str) -> str:
            result = hivewire(api, arguments)
            assert result.exit_code == 0, result.output
            return result.output

        def start(name: str) -> None:
            on_worker = "--constraint node.role==worker --mount dst=/tmp/data"
            run(f"service create --name {name} {on_worker} host sleep 600")

        def volumes_of_db() -> dict[str, str]:
            (task,) = api.running("db")
            return dict(Catalog(layout.data_root(layout.node("w1")), lambda: 0.0).used_by(task.id))

        def restore() -> str:
            run("swarm leave --force")
            return run("swarm restore backup --key-file key")

        start("web")
        web = {task.id for task in api.running("web")}
        for name in ("ann", "bob"):
            run(f"user add {name}")
        Path("key").write_text(run("swarm backup backup"))
        installed.write_text(str(Path.cwd() / "next"))
        restart(layout, "m1")
        lab.wait_until("m1 is upgraded", lambda: versions(api)["m1"] == VERSION)

        assert "access: user ann, user bob" in restore()  # w1 keeps no roster yet
        run("user add bob --output bob-again")
        run("user rm ann")
        restart(layout, "w1")
        lab.wait_until("w1 is upgraded", lambda: versions(api)["w1"] == VERSION)
        start("db")
        volumes = volumes_of_db()
        assert volumes

        assert "Suspended" not in restore()
        assert "ann" not in run("user ls")
        start("db")
        assert volumes_of_db() == volumes
        assert {task.id for task in api.running("web")} == web


def tasks(api: Api) -> dict[str, str]:
    """Return the node of each running task."""
    names = ("web", "h2", "caller", "shop_idle")
    return {task.id: task.node for name in names for task in api.running(name)}


def check_container_was_not_restarted(api: Api) -> None:
    assert json.loads(api.call("GET", "/containers/box/json"))["State"]["Running"]
    assert api.call("GET", "/containers/box/logs?stdout=1").count(b"started") == 1


def hivewire(api: Api, arguments: str) -> Result:
    return CliRunner().invoke(main, ["-H", api.address, *arguments.split()])


def deploy_stack(api: Api) -> None:
    """Deploy a stack with the installed release's client."""
    Path("stack.yml").write_text(STACK)
    client = [sys.executable, "-m", "cluster.cli.main", "-H", api.address]
    subprocess.run([*client, "stack", "deploy", "--detach", "-c", "stack.yml", "shop"], check=True)


def versions(api: Api) -> dict[str, str]:
    described = (node["Description"] for node in json.loads(api.call("GET", "/nodes")))
    return {each["Hostname"]: each["Engine"]["EngineVersion"] for each in described}


def create(api: Api, name: str, command: Sequence[str], **more: object) -> None:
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
    options = {"encrypted": ""}
    network = {"Name": "safe", "Driver": "overlay", "Attachable": True, "Options": options}
    subnets = {"Config": [{"Subnet": "10.77.0.0/24"}]}
    api.call("POST", "/networks/create", {**network, "IPAM": subnets})
    for name, hostname in (("site", HTTPS_HOSTNAME), ("h2", H2_HOSTNAME)):
        pair = authority().issue(hostname)
        secret = {"Name": name, "Data": base64.b64encode(pair.chain + pair.key).decode()}
        api.call("POST", "/secrets/create", secret)
    deploy_stack(api)
    worker = lab.api_of(layout, "w1")
    command = ["sh", "-c", f"echo started; exec {shlex.join(WHOAMI)}"]
    box = {"Image": "host", "Cmd": command, "HostConfig": {"NetworkMode": "safe"}}
    worker.call("POST", "/containers/create?name=box", box)
    worker.call("POST", "/containers/box/start")
    ports = {"Ports": [{"TargetPort": 80, "PublishedPort": PORT}]}
    create(api, "web", WHOAMI, Labels=WEB_LABELS, EndpointSpec=ports)
    h2 = {
        "hivewire.https": H2_HOSTNAME,
        "hivewire.https.tls": "h2",
        "hivewire.https.backend-protocol": "h2",
    }
    create(api, "h2", [*PYTHON, "-c", H2_SERVER], Labels=WEB_LABELS | h2)

    def reaches_all(client: Client, node: LocalNode) -> bool:
        return len({client(node) for _ in layout.nodes}) == len(layout.nodes)

    for client, node in itertools.product(clients(layout).values(), layout.nodes):
        lab.wait_until("every replica answers", partial(reaches_all, client, node))
    create(api, "caller", [*PYTHON, "-c", CALLER])
    lab.wait_until("the stack runs", lambda: api.running("shop_idle"))


def restart(layout: Layout, name: str) -> None:
    """Restart a daemon as systemd does, with the installed release."""
    os.kill(lab.daemon_of(layout, layout.node(name)), signal.SIGTERM)
    lab.wait_until(
        "the daemon starts",
        lambda: send_request(layout.control_socket, ControlRequest(command="start", node=name)),
    )


def upgrade(layout: Layout, name: str, version: str = VERSION) -> None:
    restart(layout, name)
    lab.wait_until(
        "the node reports the new version",
        lambda: versions(lab.api_of(layout, "m2"))[name] == version,
    )


def check_control_plane(layout: Layout, name: str) -> None:
    """Create a service through an upgraded manager, and check that all managers see its tasks."""
    create(lab.api_of(layout, "m2"), name, ["sleep", "600"])
    for manager in ("m1", "m3"):
        assert len(lab.api_of(layout, manager).running(name)) == len(layout.nodes)


def check_logs(layout: Layout) -> None:
    """Check that the first and the last manager to be upgraded read the logs of all nodes."""
    tasks = [task.id for task in lab.api_of(layout, "m2").running("caller")]
    assert len(tasks) >= len(layout.nodes)
    path = "/services/caller/logs?stdout=1&stderr=1&details=1&tail=1"
    for manager in ("m2", "m3"):
        output = lab.api_of(layout, manager).call("GET", path).decode(errors="replace")
        assert all(f"{task} <ok>" in output for task in tasks), output


def check_older_node_is_refused(layout: Layout, api: Api) -> None:
    """Check that the installed release can neither join, nor use the state of an upgraded node."""
    worker = lab.api_of(layout, "w1")
    worker.call("POST", "/swarm/leave?force=1")
    restart(layout, "w1")
    lab.wait_until("the daemon responds", lambda: worker.call("GET", "/_ping"))
    token = json.loads(api.call("GET", "/swarm"))["JoinTokens"]["Worker"]
    address = json.loads(api.call("GET", "/nodes/m1"))["ManagerStatus"]["Addr"]
    with pytest.raises(ClusterError, match="upgrade the node"):
        worker.call("POST", "/swarm/join", {"RemoteAddrs": [address], "JoinToken": token})

    manager = layout.node("m3")
    os.kill(lab.daemon_of(layout, manager), signal.SIGTERM)

    def is_refused() -> bool:
        with contextlib.suppress(ClusterError):
            send_request(layout.control_socket, ControlRequest(command="start", node="m3"))
        return "this release supports only level" in layout.log(manager).read_text()

    lab.wait_until("the daemon refuses its state", is_refused)


def redeploy(api: Api) -> None:
    """Send every spec again, unchanged, with the new release's client."""
    deploy_stack(api)
    for name in ("web", "h2", "caller"):
        result = hivewire(api, f"service update --detach {name}")
        assert result.exit_code == 0, result.output


def add_path_service(layout: Layout, api: Api) -> None:
    """Move a path of the live hostname to a new service, which hands the hostname to HAProxy."""
    create(api, "api", WHOAMI, Labels=WEB_LABELS | {"hivewire.https": f"{HTTPS_HOSTNAME}/api"})

    def is_served(path: str, service: bytes, node: LocalNode) -> bool:
        return service in path_client(layout, path)(node)

    for node in layout.nodes:
        lab.wait_until("the path is routed", partial(is_served, "/api/x", b'"api.', node))
        assert is_served("/other", b'"web.', node)
