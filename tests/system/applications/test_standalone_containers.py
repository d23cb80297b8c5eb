"""Standalone containers with ports, static addresses and restart policies, also from Compose."""

import json
import signal
import time
from collections.abc import Generator
from pathlib import Path
from urllib.error import URLError
from urllib.request import urlopen

import pytest

from cluster.agent.plan.port_conflicts import FREE_AFTER_S, POLL_INTERVAL_S
from tests.e2e.lab import wait_until
from tests.support.clusters.base import run
from tests.support.prerequisites import program, requires
from tests.support.recovery import assert_recovered
from tests.system.applications.lab import Lab, Node, running_lab

pytestmark = [pytest.mark.promise("daemon-restart"), pytest.mark.smoke]

IDLE = "--init alpine sleep 1000"
COMPOSE_FILE = """
services:
  web:
    image: nginx
    restart: unless-stopped
    stop_grace_period: 1s
    environment: [VERSION=%d]
    ports: ["8090:80"]
    volumes: [/data]
    networks: {back: {ipv4_address: 10.61.0.10}}
  client:
    image: alpine
    command: sleep 1000
    init: true
    restart: always
    networks: [back]
networks:
  back: {driver: overlay, attachable: true, ipam: {config: [{subnet: 10.61.0.0/24}]}}
"""


@pytest.fixture(scope="module")
def lab() -> Generator[Lab]:
    with running_lab(managers=1, workers=1) as lab:
        lab["m1"].docker("network create -d overlay --attachable --subnet 10.60.0.0/24 shop")
        for node in (lab["m1"], lab["w1"]):
            node.docker("pull nginx")
            node.docker("pull alpine")
        yield lab


@pytest.fixture(autouse=True)
def without_containers(lab: Lab) -> Generator[None]:
    yield
    for node in (lab["m1"], lab["w1"]):
        if found := node.docker("ps -aq --filter is-task=false"):
            node.docker(f"rm -fv {found}")


def field(node: Node, container: str, path: str) -> str:
    return node.docker(f"inspect -f '{{{{{path}}}}}' {container}")


def answers(node: Node, port: int) -> bool:
    try:
        with urlopen(f"http://{node.address}:{port}", timeout=2) as response:
            return bool(response.read())
    except URLError, OSError:
        return False


def reaches(node: Node, container: str, host: str) -> bool:
    script = f"timeout 2 wget -qO- http://{host} && echo yes || :"
    return "yes" in node.docker(f"exec {container} sh -c '{script}'")


@pytest.mark.parametrize("name", ["m1", "w1"])
def test_stopped_container_keeps_its_files_and_frees_its_port(lab: Lab, name: str) -> None:
    node = lab[name]
    since = node.run("date +%s.%N")
    options = "--network shop --ip 10.60.0.50 -p 8080:80 --stop-timeout 0"
    node.docker(f"run -d --name box {options} -v /data nginx")
    wait_until("the port is served", lambda: answers(node, 8080))
    node.docker("exec box sh -c 'echo layer >/file; echo volume >/data/file'")
    pid = field(node, "box", ".State.Pid")
    assert "serve" in node.run(f"cat /proc/{pid}/cmdline")
    assert "already allocated by box" in node.docker("run -d -p 8080:80 nginx", status=125)
    refused = node.docker("run -d --network shop --ip 10.60.0.50 nginx", status=125)
    assert "Address already in use" in refused
    node.docker("stop box")
    node.docker(f"run -d --name other {options} nginx")
    assert "already" in node.docker("start box", status=1)
    node.docker("rm -f other")
    for command in ("start", "restart"):
        node.docker(f"{command} box")
        assert node.docker("exec box cat /file /data/file").split() == ["layer", "volume"]
        assert field(node, "box", ".NetworkSettings.Networks.shop.IPAddress") == "10.60.0.50"
        wait_until("the port is served", lambda: answers(node, 8080))
    volume = field(node, "box", "(index .Mounts 0).Name")
    node.docker("rm -f box")
    assert volume in node.docker("volume ls -q")
    until = node.run("date +%s.%N")
    window = f"--since {since} --until {until} --format '{{{{.Type}}}}.{{{{.Action}}}}'"
    actions = node.docker(f"events {window} --filter container=box").replace("container.", "")
    lifecycle = [it for it in actions.splitlines() if not it.startswith("exec_")]
    assert " ".join(lifecycle) == (
        "create start kill die stop start kill die start restart kill die destroy"
    )
    seen = set(node.docker(f"events {window}").splitlines())
    assert {"volume.create", "volume.mount", "network.connect", "container.exec_die"} <= seen


def test_start_attaches_to_the_next_run_and_keeps_the_log(lab: Lab) -> None:
    node = lab["w1"]
    script = "echo x >>/count; wc -l </count; exit 3"
    assert node.docker(f"run --name job alpine sh -c '{script}'", status=3) == "1"
    assert node.docker("start -a job", status=3) == "2"
    assert node.docker("logs job").split() == ["1", "2"]
    assert not field(node, "job", ".State.StartedAt").startswith("0001")
    assert "conflict" in node.docker("rmi alpine", status=1)


def test_ports_are_published_in_all_forms(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    ports = "-p 127.0.0.1:8081:80 -p 8100-8105:80 -p 5300-5301:53-54/udp --expose 99 -P"
    w1.docker(f"run -d --name box {ports} nginx")
    lines = w1.docker("port box").splitlines()
    assert {"80/tcp -> 127.0.0.1:8081", "54/udp -> 0.0.0.0:5301"} <= set(lines)
    assert int(w1.docker("port box 99").rpartition(":")[2]) >= 61000
    wait_until("the port is served", lambda: answers(w1, 8100))
    assert w1.run("busybox wget -qO- 127.0.0.1:8081")
    assert not answers(w1, 8081)
    assert not answers(m1, 8100)
    assert w1.docker("ps --filter publish=5301/udp --format '{{.Names}}'") == "box"
    m1.docker("run -d -p 8082:80 nginx")
    refused = m1.docker("service create -d --name web -p 8082:80 nginx", status=1)
    assert "already in use by container" in refused
    m1.docker("service create -d --name web --replicas 0 -p 8083:80 nginx")
    assert "allocated by service web" in w1.docker("run -d -p 8083:80 nginx", status=125)
    m1.docker("service rm web")


def test_name_and_static_address_are_reachable_from_another_node(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    m1.docker(f"run -d --name client --network shop {IDLE}")
    w1.docker("run -d --name old nginx")
    w1.docker("network connect --ip 10.60.0.60 shop old")
    wait_until("the address answers", lambda: reaches(m1, "client", "10.60.0.60"))
    w1.docker("rename old new")
    wait_until("the new name resolves", lambda: reaches(m1, "client", "new"))
    assert not reaches(m1, "client", "old")


def test_static_ipv6_address_is_reachable(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    subnets = "--subnet 10.62.0.0/24 --subnet fd00:62::/64"
    m1.docker(f"network create -d overlay --attachable --ipv6 {subnets} six")
    m1.docker(f"run -d --name client --network six {IDLE}")
    w1.docker("run -d --name box --network six --ip6 fd00:62::32 nginx")
    assert field(w1, "box", ".NetworkSettings.Networks.six.IPAddress") == "10.62.0.50"
    wait_until("the address answers", lambda: reaches(m1, "client", "[fd00:62::32]"))


def test_stopped_container_is_connected_and_checked_against_host_ports(lab: Lab) -> None:
    node = lab["w1"]
    check = "--health-cmd 'test -e /ready' --health-interval 200ms --health-retries 1"
    node.docker(f"run -d --name box -p 8085:80 --stop-timeout 0 {check} nginx")
    wait_until("it is unhealthy", lambda: field(node, "box", ".State.Health.Status") == "unhealthy")
    node.docker("exec box touch /ready")
    wait_until("it recovers", lambda: field(node, "box", ".State.Health.Status") == "healthy")
    node.docker("stop box")
    node.docker("network connect --ip 10.60.0.70 shop box")
    node.docker("network disconnect bridge box")
    node.docker("run -d --name squatter --network host alpine busybox httpd -f -p 8085")
    wait_until("the port is taken", lambda: "8085" in node.run("ss -ltn"))
    time.sleep(2 * POLL_INTERVAL_S)
    assert "port 8085/tcp is already in use" in node.docker("start box", status=1)
    node.docker("rm -f squatter")
    time.sleep(FREE_AFTER_S + 2 * POLL_INTERVAL_S)
    node.docker("start box")
    assert node.docker("exec box ls /ready") == "/ready"
    assert field(node, "box", "len .NetworkSettings.Networks") == "1"
    wait_until("the port is served", lambda: answers(node, 8085))


@pytest.mark.parametrize("name", ["m1", "w1"])
def test_stopped_container_is_disconnected_from_a_deleted_network(lab: Lab, name: str) -> None:
    node = lab[name]
    lab["m1"].docker("network create -d overlay --attachable --label gone gone")
    node.docker(f"run -d --name box --network gone {IDLE}")
    node.docker("stop box")
    wait_until(
        "it is unused", lambda: "gone" in lab["m1"].docker("network prune -f --filter label=gone")
    )
    advice = node.docker("start box", status=1).split("`")[1]
    node.docker(advice.removeprefix("docker "))
    node.docker("start box")


def test_restart_policies_survive_outages(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    w1.docker("run -d --name failing --restart on-failure:2 alpine false")
    wait_until("it gives up", lambda: field(w1, "failing", ".State.Status") == "exited")
    assert field(w1, "failing", ".RestartCount") == "2"
    w1.docker("run -d --name web --network shop -p 8084:80 nginx")
    w1.docker("update --restart always web")
    for name, policy in (("always", "always"), ("unless", "unless-stopped")):
        w1.docker(f"run -d --name {name} --restart {policy} {IDLE}")
        w1.docker(f"stop {name}")
    w1.docker("exec web sh -c 'echo kept | busybox dd of=/file conv=fsync'")
    m1.stop_daemon()
    w1.run(f"kill -9 {field(w1, 'web', '.State.Pid')}")
    wait_until("it restarts", lambda: field(w1, "web", ".RestartCount") == "1")
    w1.stop_daemon(signal.SIGKILL)
    w1.start_daemon()
    for interrupt in (w1.power_off, w1.shut_down):
        interrupt()
        w1.power_on()
        wait_until("it runs without a manager", lambda: answers(w1, 8084))
        assert w1.docker("exec web cat /file") == "kept"
    m1.start_daemon()
    wait_until("it starts", lambda: field(w1, "always", ".State.Running") == "true")
    assert field(w1, "unless", ".State.Status") == "exited"
    assert_recovered(lab)


@requires(program("docker-compose"))
def test_compose_manages_a_project(lab: Lab, tmp_path: Path) -> None:
    node, file = lab["m1"], tmp_path / "compose.yaml"

    def compose(*arguments: str) -> str:
        host = f"DOCKER_HOST=unix://{node.socket}"
        return run("env", host, "docker-compose", "-p", "shop", "-f", file, *arguments)

    def check() -> None:
        wait_until("the port is served", lambda: answers(node, 8090))
        wait_until("the name resolves", lambda: reaches(node, compose("ps", "-q", "client"), "web"))
        assert node.docker(f"exec {compose('ps', '-q', 'web')} cat /data/file") == "kept"

    file.write_text(COMPOSE_FILE % 1)
    compose("up", "-d")
    first = compose("ps", "-q", "web")
    node.docker(f"exec {first} sh -c 'echo kept >/data/file'")
    compose("up", "-d")
    assert compose("ps", "-q", "web") == first
    file.write_text(COMPOSE_FILE % 2)
    compose("up", "-d")
    (shown,) = json.loads(node.docker(f"inspect {compose('ps', '-q', 'web')}"))
    assert shown["Id"] != first
    assert shown["NetworkSettings"]["Networks"]["shop_back"]["IPAddress"] == "10.61.0.10"
    check()
    compose("restart")
    check()
    compose("stop")
    assert not answers(node, 8090)
    compose("start")
    check()
    job = COMPOSE_FILE.replace("sleep 1000", "sh -c 'echo finished; exit 0'")
    file.write_text(job.replace("restart: always", "restart: on-failure") % 2)
    assert "finished" in compose("up", "client")
    compose("down")
    assert node.docker("ps -aq") == ""
    assert "shop_back" not in node.docker("network ls")
