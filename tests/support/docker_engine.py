"""A real Docker Engine on a test host that has its own network and PID namespaces and `/run`.

The Engine keeps its files under `/run`, and ends with the host. It changes neither the files nor
the kernel modules of the machine that runs the tests.
"""

import os
import shlex
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.e2e.lab import wait_until
from tests.runner.files import CHECKOUT
from tests.support.prerequisites import DOCKER, Prerequisite, program

_PROGRAMS = ("dockerd", "docker-proxy", "containerd", "containerd-shim-runc-v2", "runc", "iptables")
DOCKER_ENGINE = Prerequisite("the Docker Engine", depends_on=(DOCKER, *map(program, _PROGRAMS)))
_ROOT = "/run/dockerd"
_START = f"""
mkdir -p {_ROOT}/bin {_ROOT}/etc; cd {_ROOT}
ln -sf /bin/false bin/modprobe
for name in iptables ip6tables; do ln -sf "$(command -v $name-$BACKEND)" bin/$name; done
echo "$SETTINGS" >daemon.json
: >log
if dockerd --version | grep -q 'version 20'; then  # it would create /etc/docker/key.json
    echo '{{"deprecated-key-path": "{_ROOT}/etc/key.json"}}' >daemon.json
fi
mount --rbind -o ro /opt /opt  # containerd would create /opt/containerd
# With the variable `container`, it loads no AppArmor profile.
container=test PATH={_ROOT}/bin:$PATH setsid dockerd --config-file daemon.json \
    --data-root {_ROOT}/data --storage-driver $DRIVER --cgroup-parent / \
    --exec-opt native.cgroupdriver=cgroupfs $OPTIONS </dev/null >log 2>&1 &
echo $! >pid
"""
RECENT_ROOT = CHECKOUT / ".venv/recent-docker"
"""The directory into which `deploy/setup` unpacks the Engine, CLI and buildx of Debian 13."""
RECENT_DOCKER = Prerequisite(
    "the Docker Engine of Debian 13",
    "run `make setup-tutorial`",
    RECENT_ROOT.exists,
    depends_on=(DOCKER_ENGINE,),
)


@dataclass(frozen=True)
class DockerEngine:
    """The Engine of one test host.

    Attributes:
        run: Runs a shell script as root on that host, and returns its output.
        root: `RECENT_ROOT`, or None for the programs on PATH.
    """

    run: Callable[[str], str]
    root: Path | None = None

    def start(
        self, options: str = "", *, backend: str = "nft", has_containerd_store: bool = False
    ) -> None:
        """Start `dockerd` with the iptables backend `nft` or `legacy`, and wait for its API."""
        driver, settings = "vfs", "{}"
        if has_containerd_store:
            driver, settings = "native", '{"features": {"containerd-snapshotter": true}}'
        variables = f"BACKEND={backend} OPTIONS={shlex.quote(options)} DRIVER={driver}"
        variables += f" SETTINGS={shlex.quote(settings)}"
        self._run(f"{variables} unshare --mount sh -ec {shlex.quote(_START)}")
        wait_until("dockerd is ready", lambda: "API listen" in self._log() or not self._is_alive())
        assert self._is_alive(), self._log()

    def stop(self) -> None:
        """Stop `dockerd` and its containers. As on any host, its firewall rules remain."""
        self.run(f"kill $(cat {_ROOT}/pid)")
        wait_until("dockerd has exited", lambda: not self._is_alive())

    def docker(self, arguments: str) -> str:
        """Run the Docker CLI against this Engine, and return its output."""
        return self._run(f"docker --host unix:///run/docker.sock {arguments}")

    def import_busybox(self) -> None:
        """Provide the image `busybox`, whose only file is `/busybox`."""
        if not self.docker("images --quiet busybox"):
            self._run(f"cd {_ROOT}; cp $(command -v busybox) .; tar -cf image.tar busybox")
            self.docker(f"import {_ROOT}/image.tar busybox")

    def serve(self, name: str, options: str = "") -> None:
        """Run a container with `/busybox` that answers HTTP requests on port 80 with its name."""
        self.import_busybox()
        script = f"echo {name} >index.html; exec /busybox httpd -f"
        self.docker(
            f"run --detach --name {name} --stop-signal KILL {options} "
            f"busybox /busybox sh -c '{script}'"
        )

    def _run(self, script: str) -> str:
        # `deploy/setup` unpacks the programs into the virtual environment.
        first = shlex.quote(f"{self.root}/usr/sbin:{self.root}/usr/bin:") if self.root else ""
        return self.run(f"PATH={first}$PATH:{shlex.quote(os.environ['PATH'])}; {script}")

    def _log(self) -> str:
        return self.run(f"cat {_ROOT}/log")

    def _is_alive(self) -> bool:
        return bool(self.run(f"readlink /proc/$(cat {_ROOT}/pid)/exe || true"))
