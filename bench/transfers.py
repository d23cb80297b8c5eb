"""CPU time of `volume export` and `cp` for a worker's files, through a manager.

The baselines run on the worker itself: `tar` and `sha256sum` for an export, and `docker cp` against
a Docker Engine for a copy. Each figure is the CPU time of the client and of all processes of both
nodes. The latency of other requests is measured during an export, and during its baseline.
Requires root and the prerequisites of `make test-applications`.
"""

import statistics
import subprocess
import time
from collections.abc import Sequence

from bench.reporting.output import print_line, ratio
from bench.support.command_cost import Command, compare_cpu
from tests.support.clusters.base import HIVEWIRE
from tests.support.docker_engine import RECENT_ROOT, DockerEngine
from tests.system.applications.lab import Node, running_lab

LARGE_BYTES = 256 << 20
SMALL_FILES, SMALL_BYTES = 20_000, 1000
PINGS_MIN, PING_PERIOD_S = 500, 0.01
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
        engine = DockerEngine(worker.run, RECENT_ROOT)
        engine.start(
            f"--storage-driver overlay2 --data-root {disk}/dockerd --bridge none --iptables=false"
        )
        print_line(engine.docker("info --format 'dockerd {{.ServerVersion}}, {{.Driver}}'"))
        engine.serve("files", " ".join(f"-v {path}:/{name}" for name, path in paths.items()))
        hivewire = f"{HIVEWIRE} -H unix://{manager.socket}"
        docker = f"{RECENT_ROOT}/usr/bin/docker -H unix://{worker.path('/run/docker.sock')}"
        for name, path in paths.items():
            export = f"{hivewire} volume export {name} >/dev/null"
            tar = f"tar -c -C {worker.path(path)} . | sha256sum >/dev/null"
            compare_cpu(f"export_{name}_cpu_ms", Command(export, lab.nodes), Command(tar, ()))
            if name == "large":
                ratio("export_ping_ms", *(_slow_ping_ms(it, lab.nodes) for it in (export, tar)))
            compare_cpu(
                f"cp_{name}_cpu_ms",
                Command(f"{hivewire} cp files:/{name} .", lab.nodes),
                Command(f"{docker} cp files:/{name} .", [worker]),
            )


def _slow_ping_ms(script: str, nodes: Sequence[Node]) -> float:
    """Return the 99th percentile of the daemons' response times while a script runs repeatedly.

    Heartbeats wait for the same event loops.
    """
    times_ms: list[float] = []
    while len(times_ms) < PINGS_MIN:
        with subprocess.Popen(["/bin/bash", "-o", "pipefail", "-c", script]) as process:
            while process.poll() is None:
                for node in nodes:
                    began_at = time.perf_counter()
                    node.api.call("GET", "/_ping")
                    times_ms.append(1000 * (time.perf_counter() - began_at))
                time.sleep(PING_PERIOD_S)
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, script)
    print_line(f"pings: median {statistics.median(times_ms):.1f} ms, max {max(times_ms):.0f} ms")
    return statistics.quantiles(times_ms, n=100)[-1]
