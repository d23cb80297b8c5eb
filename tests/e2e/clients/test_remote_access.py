"""Remote clients reach a container on a worker over TLS, through either manager."""

import os
import subprocess
import sys
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster.client.connection.api import Client
from cluster.client.errors import ApiError
from cluster.formats.local_cluster import Layout
from cluster.images.distribution.host_settings import REGISTRIES_CONF
from deploy.demo.registry.server import Registry, write_registries_conf
from tests.e2e import lab
from tests.support.deadlines import PROMPT_S
from tests.support.prerequisites import CLUSTER_CONTAINERS, DOCKER, requires

pytestmark = [requires(CLUSTER_CONTAINERS, DOCKER), pytest.mark.slow]
CLIENTS = pytest.mark.parametrize("client", ["docker", "hivewire"])


@dataclass(frozen=True)
class Laptop:
    """A shell in the nodes' network, with a Docker context for each user."""

    layout: Layout
    home: Path

    def __call__(self, script: str, code: int = 0) -> str:
        enter = ["nsenter", f"--target={lab.supervisor_of(self.layout)}", *lab.namespaces()]
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        done = subprocess.run(
            [*enter, "bash", "-eo", "pipefail", "-c", script],
            env={"PATH": path, "HOME": str(self.home), "DOCKER_CONTEXT": "ann"},
            cwd=self.home,
            capture_output=True,
            text=True,
            timeout=90,
            check=False,
        )
        assert done.returncode == code, done.stderr + done.stdout
        return (done.stdout + done.stderr).strip()


@pytest.fixture(scope="module")
def laptop(registry: Registry, tmp_path_factory: pytest.TempPathFactory) -> Generator[Laptop]:
    home = tmp_path_factory.mktemp("laptop")
    write_registries_conf(home / "registries.conf", registry.address)
    (home / "bulk").write_bytes(os.urandom(3_000_000))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(REGISTRIES_CONF, str(home / "registries.conf"))
        patch.setenv("HIVEWIRE_API_LISTEN", "0.0.0.0:2376")
        with lab.local_cluster(lab.short_directory(), managers=2, workers=1) as layout:
            made = Laptop(layout, home)
            for user, role, manager in (
                ("bob", "admin", "m2"),
                ("rob", "read-only", "m1"),
                ("ann", "admin", "m1"),
            ):
                host = f"unix://{layout.socket(layout.node(manager))}"
                advice = made(f"hivewire -H {host} user add {user} --role {role}").splitlines()[-1]
                made(f"unset DOCKER_CONTEXT; cd {user}; {advice.replace(' hive ', f' {user} ')}")
            made(
                "hivewire service create -q --name web -e KEY=hunter2 --constraint "
                "node.role==worker busybox sh -c 'echo begun; exec httpd -fp 127.0.0.1:80 -h /srv'"
            )
            yield made


@CLIENTS
def test_exec_and_logs_reach_task_on_worker(laptop: Laptop, client: str) -> None:
    for user in ("ann", "bob"):  # only one of their managers holds the worker's session
        laptop(f"{client} --context {user} exec -i web.1 cat < bulk | cmp - bulk")
    assert laptop(f"{client} exec web.1 sh -c 'echo $KEY >&2; exit 7'", code=7) == "hunter2"
    assert laptop(f"{client} exec -t web.1 sh -c 'test -t 0 && echo yes'") == "yes"
    assert laptop(f"{client} logs web.1").endswith("begun")


@CLIENTS
def test_cp_copies_files_in_both_directions(laptop: Laptop, client: str) -> None:
    laptop(f"""
        mkdir -p {client}/tree/deep; cd {client}; cp ../bulk tree/deep/größe
        {client} cp tree web.1:/{client}/
        {client} cp web.1:/{client}/. back/
        diff -r tree back
        tar cz tree | {client} cp - web.1:/{client}
        {client} cp web.1:/{client}/tree/deep/größe - | tar xO | cmp - ../bulk
    """)
    error = laptop(f"{client} cp bulk web.1:/no/where", code=1)
    # Docker 20.10 replaces the server's message with its own.
    assert "No such file" in error or error == "Error: No such container:path: web.1:/no"


def test_cp_does_not_replace_special_files_or_symlinks(laptop: Laptop) -> None:
    assert "regular file" in laptop("mkfifo pipe; hivewire cp web:/etc/passwd pipe", code=1)
    laptop("docker exec web.1 ln -s real /link; hivewire cp registries.conf web:/link")
    laptop("docker exec web.1 cat /real | cmp - registries.conf")


def test_cp_exports_task_root_directory(laptop: Laptop) -> None:
    assert {"./proc/", "./srv/"} <= set(laptop("docker cp web.1:/ - | tar t").split())


def test_cp_does_not_follow_task_symlinks_to_host(laptop: Laptop) -> None:
    laptop(f"docker exec web.1 ln -s /proc/1/root/../..{laptop.home} /trap")
    laptop("docker cp web.1:/trap/bulk stolen", code=1)
    laptop("hivewire cp bulk web.1:/trap/planted", code=1)
    assert not (laptop.home / "planted").exists()


def test_port_forward_reaches_task_loopback(laptop: Laptop) -> None:
    output = laptop("""
        hivewire cp bulk web:/srv
        coproc { exec hivewire port-forward web 8000:80 8001:81; }
        trap 'kill $COPROC_PID' EXIT
        read -u ${COPROC[0]}
        busybox wget -qO - http://127.0.0.1:8000/bulk | cmp - bulk
        ! busybox wget -q http://127.0.0.1:8001/
    """)
    assert "no process is listening on port 81" in output


@pytest.mark.promise("exec-cleanup")
def test_exec_is_killed_when_client_disconnects(laptop: Laptop) -> None:
    laptop("""
        coproc { exec docker exec web.1 sh -c 'echo; exec sleep 999'; }
        read -u ${COPROC[0]}
        kill -9 $COPROC_PID
    """)
    lab.wait_until(
        "the exec process has exited",
        lambda: "sleep 999" not in laptop("docker top web.1"),
        seconds=PROMPT_S,
    )


def test_read_only_role_applies_on_other_nodes(laptop: Laptop) -> None:
    assert "hunter2" in laptop("docker inspect web.1")
    assert "hunter2" not in laptop("docker --context rob inspect web.1 web")
    for command in ("exec web true", "cp bulk web:/a", "port-forward web 80", "service rm web"):
        assert "read-only" in laptop(f"hivewire --context rob {command}", code=1)
    (laptop.home / "ask.py").write_text(
        "import docker\n"
        "api = docker.from_env().api\n"
        "for path in ('info', 'swarm', 'hivewire/backup'):\n"
        "    print(api.get(f'{api.base_url}/hivewire/nodes/m2/{path}').status_code)\n"
    )
    host = f"tcp://{laptop.layout.node('m1').address}:2376"
    asked = laptop(f"DOCKER_HOST={host} DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH=rob python ask.py")
    assert asked.split() == ["200", "403", "403"]


def test_request_is_forwarded_at_most_once(laptop: Laptop) -> None:
    manager = Client(f"unix://{laptop.layout.socket(laptop.layout.node('m1'))}")
    assert manager.get("/hivewire/%6eodes/m2/info").text("Name") == "m2"
    with pytest.raises(ApiError, match="only one hop is allowed"):
        manager.get("/hivewire/nodes/m2/hivewire/nodes/m1/info")


def test_docker_stack_commands_work_remotely(laptop: Laptop) -> None:
    assert "SERVICES" in laptop("docker stack ls")


def test_global_task_is_found_by_name_from_service_ps(laptop: Laptop) -> None:
    laptop("""
        docker service create -d --name agent --mode global --constraint node.role==worker \
            --init busybox sleep 999
    """)
    lab.wait_until(
        "the task runs",
        lambda: "Running" in laptop("docker service ps agent --format {{.CurrentState}}"),
    )
    name = laptop("docker service ps agent --format {{.Name}}")
    laptop(f"docker exec {name} true; hivewire logs {name}")


def test_port_forward_fails_when_process_has_left_its_namespaces(laptop: Laptop) -> None:
    program = (
        "import ctypes, signal, threading; threading.Thread(target=signal.pause).start(); "
        "ctypes.CDLL(None).pthread_exit(0)"
    )
    laptop(f"hivewire service create -d --name ending host {sys.executable} -c '{program}'")
    manager = Client(lab.api_of(laptop.layout, "m1").address)

    def refusal() -> str:
        with pytest.raises(ApiError) as refused:
            manager.upgrade("/containers/ending.1/port-forward", {"port": "1"})
        return refused.value.reason

    lab.wait_until(
        "the request is rejected", lambda: "failed to enter" in refusal(), seconds=PROMPT_S
    )


def test_challenge_is_readable_only_on_the_node_that_received_it(laptop: Laptop) -> None:
    hosts = {n: f"unix://{laptop.layout.socket(laptop.layout.node(n))}" for n in ("m1", "w1")}
    for node in hosts:
        path = f"/hivewire/nodes/{node}/hivewire/challenges"
        Client(hosts["m1"]).post(path, {"nonce": node})
    for node, host in hosts.items():
        assert laptop(f"hivewire -H {host} machine challenges") == node
    assert "read-only" in laptop("DOCKER_CONTEXT=rob hivewire machine challenges", 1)


def test_only_admins_save_and_load_images(laptop: Laptop) -> None:
    laptop("docker pull redis:7; docker save redis:7 > redis.tar; docker rmi redis:7")
    assert "read-only" in laptop("docker --context rob load < redis.tar", code=1)
    assert "Uploaded" in laptop("hivewire image load < redis.tar")
    assert "read-only" in laptop("docker --context rob save redis:7 | wc -c", code=1)
    assert "truncated" in laptop("head -c 100000 redis.tar | docker load", code=1)
