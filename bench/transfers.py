"""CPU time of `volume export` and `cp` for a worker's files, through a manager.

The baselines run on the worker itself: `tar` and `sha256sum` for an export, and `docker cp` against
a Docker Engine for a copy. Each figure is the CPU time of the client and of all processes of both
nodes. Requires root and the prerequisites of `make test-applications`.
"""

from bench.reporting.output import print_line
from bench.support.command_cost import Command, compare_cpu
from tests.support.clusters.base import HIVEWIRE
from tests.support.docker_engine import DockerEngine
from tests.system.applications.lab import running_lab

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
            compare_cpu(
                f"export_{name}_cpu_ms",
                Command(f"{hivewire} volume export {name} >/dev/null", lab.nodes),
                Command(f"tar -c -C {worker.path(path)} . | sha256sum", ()),
            )
            compare_cpu(
                f"cp_{name}_cpu_ms",
                Command(f"{hivewire} cp files:/{name} .", lab.nodes),
                Command(f"{docker} cp files:/{name} .", [worker]),
            )
