"""Container commands of Docker clients, for tasks and `docker run`, on a manager and a worker."""

import os
import pty
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from docker import DockerClient

from cluster.formats.local_cluster import Layout
from tests.e2e.docker_cli import Docker
from tests.e2e.lab import wait_until
from tests.support.images import libraries_of
from tests.support.prerequisites import CLUSTER_CONTAINERS, DOCKER, requires

pytestmark = [requires(CLUSTER_CONTAINERS, DOCKER), pytest.mark.shared_cluster]
NODES = ("manager", "worker")


@pytest.fixture(scope="module")
def layout(layout: Layout, tmp_path_factory: pytest.TempPathFactory) -> Layout:
    """Return a cluster that runs the global service `web` on the attachable network `shop`."""
    docker = Docker(layout, 0, tmp_path_factory.mktemp("docker"))
    docker("network", "create", "--driver", "overlay", "--attachable", "shop")
    docker("network", "create", "--driver", "overlay", "inner")
    check = ("--health-cmd", "true", "--health-interval", "1s")
    options = ("--name", "web", "--mode", "global", "--network", "shop", "--quiet")
    docker("service", "create", *options, *check, "nginx")
    return layout


@pytest.fixture(params=range(2), ids=NODES)
def docker(request: pytest.FixtureRequest, layout: Layout, tmp_path: Path) -> Docker:
    return Docker(layout, request.param, tmp_path)


def in_terminal(docker: Docker, typed: str, *arguments: str) -> tuple[int, str]:
    """Run a Docker command in a pseudo-terminal, and return its exit code and output.

    `typed` is entered as soon as a shell prompt appears.
    """
    ours, theirs = pty.openpty()
    client = subprocess.Popen(
        ["docker", *arguments], env=docker.environment, stdin=theirs, stdout=theirs, stderr=theirs
    )
    os.close(theirs)
    shown = b""
    while True:
        try:
            shown += os.read(ours, 4096)
        except OSError:  # the client has exited
            break
        if typed and b"# " in shown:
            os.write(ours, typed.encode())
            typed = ""
    os.close(ours)
    return client.wait(), shown.decode()


def test_container_commands_work_on_tasks(docker: Docker) -> None:
    wait_until("the task is healthy", lambda: "(healthy)" in docker("ps"))
    container = docker("ps", "--quiet", "--filter", "name=web.")
    label = '{{index .Config.Labels "com.docker.swarm.service.name"}} {{.State.Health.Status}}'
    assert docker("inspect", "--format", label, container) == "web healthy"
    assert "httpd" in docker("top", container)
    options = ("-u", "1000", "-e", "A=b", "-w", "/srv")
    script = "id -u; echo $A; pwd; exit 7"
    shown = docker("exec", *options, container, "sh", "-c", script, code=7)
    assert shown.split() == ["1000", "b", "/srv"]
    code, shown = in_terminal(docker, "tty; exit 5\n", "exec", "-it", container, "sh")
    assert (code, "/dev/pts/" in shown) == (5, True)


def test_docker_run_starts_standalone_containers(docker: Docker) -> None:
    hostname = docker("run", "--rm", "--network", "shop", "alpine", "wget", "-qO-", "http://web")
    assert len(hostname.split()[-1]) == len("0123456789ab")
    typed = "wget -qO- http://web && exit 5\n"
    assert in_terminal(docker, typed, "run", "--rm", "-it", "--network", "shop", "alpine")[0] == 5
    refused = docker("run", "--rm", "--network", "inner", "alpine", "true", code=125)
    assert "network inner not manually attachable" in refused
    limits = docker(
        "run", "--rm", "--ulimit", "nofile=2000:4000", "alpine", "sh", "-c", "ulimit -n"
    )
    assert limits == "2000"
    docker("run", "--detach", "--name", "box", "--network", "shop", "nginx")
    assert docker("run", "--rm", "--network", "shop", "alpine", "wget", "-qO-", "http://box")
    assert "already in use" in docker("run", "--name", "box", "alpine", code=125)
    docker("kill", "box")
    assert docker("wait", "box") == "137"
    docker("rm", "box")
    assert docker("ps", "--all", "--quiet", "--filter", "is-task=false") == ""


@pytest.mark.slow
def test_container_with_net_admin_stays_in_its_user_namespace(
    layout: Layout, tmp_path: Path
) -> None:
    docker = Docker(layout, 1, tmp_path)
    namespace = "readlink /proc/self/ns/user"
    check = f"test $({namespace}) = $(cat /owner)"
    options = ("--name", "vpn", "--cap-add", "NET_ADMIN", "--health-cmd", check)
    script = f"{namespace} >/owner; exec sleep 1000"
    docker("run", "-dt", *options, "--health-interval", "1s", "alpine", "sh", "-c", script)
    docker("network", "connect", "shop", "vpn")
    for step in (("cp", __file__, "vpn:/copied"), ("restart", "--time", "0", "vpn")):
        docker(*step)
        wait_until("it is healthy", lambda: "(healthy)" in docker("ps", "--filter", "name=vpn"))
        script = "ip address add 10.9.0.1/32 dev lo && test -f /copied && wget -qO- http://web"
        assert docker("exec", "vpn", "sh", "-c", f"{script} && ip address del 10.9.0.1/32 dev lo")
    node = docker("run", "--rm", "alpine", "sh", "-c", namespace)
    assert docker("exec", "--user", "1000", "vpn", "sh", "-c", namespace) != node
    docker("rm", "--force", "vpn")


def test_container_can_use_mounted_docker_socket(docker: Docker) -> None:
    client = os.path.realpath(shutil.which("docker") or "")
    libraries = [f"--volume={os.path.realpath(it)}:{it}:ro" for it in libraries_of(client)]
    shown = docker("run", "--rm", "--volume", "/var/run/docker.sock:/var/run/docker.sock",
                   "--volume", f"{client}:/bin/docker", "--user", "1000", "--group-add", "0",
                   *libraries, "alpine", "docker", "ps", "--format", "{{.Names}}")  # fmt: skip
    assert "web." in shown


def test_sdk_runs_containers_and_exec_processes(docker: Docker) -> None:
    client = DockerClient(base_url=docker.environment["DOCKER_HOST"])
    assert client.containers.run("alpine", ["echo", "hello"], remove=True) == b"hello\n"
    box = client.containers.run("alpine", "sleep 100", detach=True, environment={"A": "b"})
    for _ in range(10):
        assert box.exec_run(["sh", "-c", "echo $A; exit 3"]) == (3, b"b\n")
    box.remove(force=True)
    client.close()


def hivewire(layout: Layout, *arguments: str) -> list[str]:
    host = f"unix://{layout.socket(layout.nodes[0])}"
    return [sys.executable, "-m", "cluster.cli.main", "-H", host, *arguments]


@pytest.mark.promise("complete-output")
def test_service_run_sends_all_output_to_its_caller_only(layout: Layout, tmp_path: Path) -> None:
    manager = Docker(layout, 0, tmp_path)
    command = hivewire(layout, "service", "run", "-i", "web", "sh", "-c", "seq 100000; cat; exit 3")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as run:
        assert run.stdout
        first = run.stdout.read(1)
        job = manager("service", "ls", "--quiet", "--filter", "name=web-run-")
        logged = manager("service", "logs", "--tail=1", job)
        lines = (first + run.communicate(b"input")[0]).split()
    assert (logged, run.returncode, len(lines)) == ("", 3, 100_001)
    assert lines == [*(b"%d" % it for it in range(1, 100_001)), b"input"]


def test_unread_input_does_not_fail_docker_exec(layout: Layout, tmp_path: Path) -> None:
    manager, worker = (Docker(layout, node, tmp_path) for node in range(2))
    container = worker("ps", "--quiet", "--filter", "name=web\\.")
    script = f"yes | docker exec -i {container} sh -c 'sleep 0.2; head -1'"
    for client in (manager, worker):
        assert subprocess.check_output(["sh", "-c", script], env=client.environment) == b"y\n"


def test_input_of_a_killed_docker_exec_has_no_eof(layout: Layout, tmp_path: Path) -> None:
    manager, worker = (Docker(layout, node, tmp_path) for node in range(2))
    container = worker("ps", "--quiet", "--filter", "name=web\\.")
    command = ["docker", "exec", "-i", container, "sh", "-c", "echo; read _; : >/saw-eof"]
    with subprocess.Popen(
        command, env=manager.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as client:
        assert client.stdout
        assert client.stdout.readline()
        client.kill()
        client.wait()
    wait_until("the process has ended", lambda: "saw-eof" not in worker("top", container))
    assert "saw-eof" not in worker("exec", container, "ls", "/")
