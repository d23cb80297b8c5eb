"""CPU time of `service logs` for a worker's task, through a manager, against a real Swarm.

Each side has a manager and a worker of its own. A figure is the time of the client and of all
processes of both nodes. The Engine is Debian 13's. Requires root and the prerequisites of
`make test-applications`.
"""

from functools import partial

from bench.reporting.output import print_line
from bench.support.command_cost import Command, compare_cpu
from tests.e2e.lab import wait_until
from tests.support.clusters.base import HIVEWIRE, run
from tests.support.docker_engine import RECENT_ROOT, DockerEngine
from tests.system.applications.lab import Node, powered_off_lab

_LINES = {"short": 100_000, "long": 1_000_000}
"""The length of each service's log."""
_TEXT = "GET /index.html 200 1024 bytes in 12 ms for request"


def main() -> None:
    """Print the median CPU time of both sides, for a whole log and for the end of a long one."""
    docker = f"{RECENT_ROOT}/usr/bin/docker"
    with powered_off_lab(managers=2, workers=2) as lab:
        for node in lab.nodes:
            node.power_on()
        ours, theirs = (lab["m1"], lab["w1"]), (lab["m2"], lab["w2"])
        own = [f"{docker} -H unix://{it.socket}" for it in ours]
        swarm = [_start_engine(it) for it in theirs]
        hivewire = f"{HIVEWIRE} -H unix://{ours[0].socket}"
        _shell(f"{hivewire} swarm init --no-encrypt --advertise-addr {ours[0].address}")
        _shell(f"{swarm[0]} swarm init --advertise-addr {theirs[0].address}")
        _write_logs(own[0], own[1], ours[0].address, "alpine")
        _write_logs(swarm[0], swarm[1], theirs[0].address, "busybox /busybox")

        def compare(metric: str, client: str, arguments: str, lines: int) -> None:
            script = f"service logs {arguments} | wc -l | grep -x {lines}"
            compare_cpu(
                metric, Command(f"{client} {script}", ours), Command(f"{swarm[0]} {script}", theirs)
            )

        compare("logs_all_cpu_ms", hivewire, "short", _LINES["short"])
        compare("logs_tail_cpu_ms", own[0], "--tail 10 long", 10)
        compare("logs_tail_cli_cpu_ms", hivewire, "--tail 10 long", 10)


def _start_engine(node: Node) -> str:
    """Replace a node's daemon with an Engine that has `busybox`, and return its client command."""
    node.stop_daemon()
    engine = DockerEngine(node.run, RECENT_ROOT)
    engine.start(f"--data-root {node.data_root.parent}/dockerd --bridge none --iptables=false")
    print_line(engine.docker("info --format 'dockerd {{.ServerVersion}}, {{.LoggingDriver}}'"))
    engine.import_busybox()
    return f"{RECENT_ROOT}/usr/bin/docker -H unix://{node.path('/run/docker.sock')}"


def _write_logs(manager: str, worker: str, address: str, image: str) -> None:
    """Join a worker, and wait until its tasks have written their logs.

    Args:
        manager: The client command for the manager.
        worker: The client command for the worker.
        address: The manager's address.
        image: The image, and the program that runs busybox's applets in it, if it needs one.
    """
    _shell(f"{worker} swarm join --token $({manager} swarm join-token -q worker) {address}:2377")
    for name, count in _LINES.items():
        script = f'seq {count} | sed "s,^,{_TEXT} ,"; sleep 10000'
        _shell(
            f"{manager} service create -d --name {name} --constraint node.role==worker "
            f"--network host --no-resolve-image --log-driver json-file --log-opt max-size=500m "
            f"{image} sh -c '{script}'"
        )
        last = f"{manager} service logs --tail 1 {name} | grep 'request {count}' || sleep 1"
        wait_until(f"{name} has written its log", partial(_shell, last))


def _shell(script: str) -> str:
    return run("sh", "-ec", script)
