"""CPU time of `volume export` and `cp` for a worker's files, through a manager.

The baselines run on the worker itself: `tar` and `sha256sum` for an export, and `docker cp` against
a Docker Engine for a copy. Each figure is the CPU time of the client and of all processes of both
nodes. Requires root and the prerequisites of `make test-applications`.
"""

import resource
import statistics
import tempfile
from collections.abc import Mapping, Sequence

from bench.reporting.output import print_line, ratio
from bench.support.processes import cpu_by_namespace_s, pid_namespace
from tests.support.clusters.base import HIVEWIRE, run
from tests.support.docker_engine import DockerEngine
from tests.system.applications.lab import Node, running_lab

ROUNDS = 3
LARGE_BYTES = 256 << 20
SMALL_FILES, SMALL_BYTES = 20_000, 1000
_CONTENTS = {
    "large": f"head -c {LARGE_BYTES} /dev/urandom >file",
    "small": f"head -c {SMALL_FILES * SMALL_BYTES} /dev/urandom | split -a 5 -b {SMALL_BYTES}",
}
"""The command that fills each volume."""


def main() -> None:
    """Print the median CPU time of each transfer, and that of its baseline."""
    with running_lab(workers=1) as lab:
        manager, worker = lab.nodes
        mounts = " ".join(f"--mount src={name},dst=/{name}" for name in _CONTENTS)
        manager.docker(
            f"service create -d --name files --constraint node.role==worker {mounts} "
            "alpine sleep 10000"
        )
        manager.wait_running("files", 1)
        paths = {it: worker.get(f"/volumes/{it}").text("Mountpoint") for it in _CONTENTS}
        for name, fill in _CONTENTS.items():
            worker.run(f"cd {paths[name]}; {fill}")
        disk = worker.data_root.parent
        engine = DockerEngine(worker.run)
        engine.start(
            f"--storage-driver overlay2 --data-root {disk}/dockerd --bridge none --iptables=false"
        )
        print_line(engine.docker("info --format 'dockerd {{.ServerVersion}}, {{.Driver}}'"))
        engine.serve("files", " ".join(f"-v {path}:/{name}" for name, path in paths.items()))
        hivewire = f"{HIVEWIRE} -H unix://{manager.socket}"
        docker = f"docker -H unix://{worker.path('/run/docker.sock')}"
        for name, path in paths.items():
            export = {
                "hivewire": f"{hivewire} volume export {name} >/dev/null",
                "baseline": f"tar -c -C {worker.path(path)} . | sha256sum",
            }
            _compare(f"export_{name}_cpu_s", export, lab.nodes)
            copy = {
                "hivewire": f"{hivewire} cp files:/{name} .",
                "baseline": f"{docker} cp files:/{name} .",
            }
            _compare(f"cp_{name}_cpu_s", copy, lab.nodes)


def _compare(metric: str, scripts: Mapping[str, str], nodes: Sequence[Node]) -> None:
    """Run our script and the baseline's in turn, and print the ratio of their median times."""
    totals: dict[str, list[float]] = {side: [] for side in scripts}
    for _ in range(ROUNDS):
        for side, script in scripts.items():
            with tempfile.TemporaryDirectory() as directory:
                before = _cpu_s(nodes)
                run("env", "--chdir", directory, "bash", "-o", "pipefail", "-c", script)
                used = {name: cpu_s - before[name] for name, cpu_s in _cpu_s(nodes).items()}
            print_line(f"{side}: " + ", ".join(f"{name} {it:.2f} s" for name, it in used.items()))
            totals[side].append(sum(used.values()))
    ratio(metric, statistics.median(totals["hivewire"]), statistics.median(totals["baseline"]))


def _cpu_s(nodes: Sequence[Node]) -> dict[str, float]:
    """Return the CPU time so far of the clients and of each node."""
    clients, by_namespace = resource.getrusage(resource.RUSAGE_CHILDREN), cpu_by_namespace_s()
    return {
        "client": clients.ru_utime + clients.ru_stime,
        **{node.name: by_namespace[pid_namespace(node.pid)] for node in nodes},
    }
