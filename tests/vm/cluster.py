"""A manager and a worker, each a machine of its own, driven by the `docker` client.

The client of hivewire does the same, but Python starts slowly where a processor is emulated.
"""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.vm.kernels import Kernel
from tests.vm.machine import CHECKOUT, Machine

SOCKET = "/run/hivewire/hivewire.sock"
LOG = "/run/daemon.log"
PORT = 8080
WAIT_S = 300.0
"""For what takes seconds on a real machine."""
WHO = """\
cd "$(mktemp -d)" && mkdir cgi-bin && cat >cgi-bin/who <<'END'
#!/bin/busybox sh
echo
echo "$REMOTE_ADDR vm$(busybox sed 's/.*machine=//' /proc/cmdline)"
END
busybox chmod +x cgi-bin/who && exec busybox httpd -f -p 0.0.0.0:8000
"""
"""A web server that says who asks, and on which machine it runs."""


class Cluster:
    """Two machines with one kernel; `manager` and `worker` may be switched off and on."""

    def __init__(self, directory: Path, kernel: Kernel, wire: int) -> None:
        """See `Machine`."""
        self.manager = Machine(1, directory, wire, kernel)
        self.worker = Machine(2, directory, wire, kernel)

    def form(self) -> None:
        """Boot both, make a cluster of them, and run a service on each."""
        machines = (self.manager, self.worker)
        for machine in machines:
            machine.power_on()
        for machine in machines:
            machine.wait_until_booted()
            self.start_daemon(machine)
        for machine in machines:
            self.wait_for_daemon(machine)
        docker(self.manager, "swarm", "init", "--advertise-addr", self.manager.address)
        token = docker(self.manager, "swarm", "join-token", "-q", "worker").strip()
        docker(self.worker, "swarm", "join", "--token", token, f"{self.manager.address}:2377")
        docker(self.manager, "network", "create", "--driver", "overlay", "shop")
        service = ["--name", "web", "--replicas", "2", "--network", "shop", "-p", f"{PORT}:8000"]
        docker(self.manager, "service", "create", "-q", "-d", *service, "host", "sh", "-c", WHO)

    def start_daemon(self, machine: Machine, user: str = "root") -> None:
        """Start a node's daemon; another user than root is made first."""
        daemon = f"{CHECKOUT}/.venv/bin/hivewire daemon --config /dev/null"
        if user != "root":
            machine.run(f"useradd --create-home {user} && {_for_others()}")
            become = f"setpriv --reuid {user} --regid {user} --init-groups"
            daemon = f"{become} env -i PATH=$PATH HOME=/home/{user} {daemon}"
        machine.start(f"echo $$ >/run/daemon.pid; exec {daemon}", log=LOG)

    def wait_for_daemon(self, machine: Machine, socket: str = SOCKET) -> None:
        """Return when a node's daemon answers."""
        version = f"test -S {socket} && docker -H unix://{socket} version"
        self.wait_until(f"{machine.name} answers", lambda: machine.try_(version)[0] == 0)

    def close(self) -> None:
        """Switch both machines off."""
        self.manager.power_off()
        self.worker.power_off()

    def is_ready(self, machine: Machine) -> bool:
        """Return whether the manager knows a node as ready."""
        status = docker(self.manager, "node", "ls", "--format", "{{.Hostname}} {{.Status}}")
        return f"{machine.name} Ready" in status.splitlines()

    def wait_until(self, what: str, condition: Callable[[], bool]) -> None:
        """Return when a condition holds.

        Raises:
            AssertionError: it never did; with what the daemons had to say.
        """
        deadline = time.monotonic() + WAIT_S
        while not condition():
            if time.monotonic() > deadline:
                raise AssertionError(f"not in {WAIT_S} s: {what}\n{self._logs()}")
            time.sleep(0.5)

    def _logs(self) -> str:
        logs: list[str] = []
        for machine in (self.manager, self.worker):
            with suppress(OSError):  # it is off
                logs += [machine.name, machine.try_(f"tail -n 40 {LOG}")[1]]
        return "\n".join(logs)


def _for_others() -> str:
    """Return the command after which other users than root can run what is in this checkout."""
    places = {CHECKOUT, Path(sys.prefix), Path(sys.base_prefix)}
    parents = {f"{parent}" for place in places for parent in (place, *place.parents)}
    return shlex.join(["chmod", "o+x", *sorted(parents)])


def docker(machine: Machine, *arguments: str, socket: str = SOCKET) -> str:
    """Return what the `docker` client printed on a machine."""
    return machine.run(shlex.join(["docker", "-H", f"unix://{socket}", *arguments]))


def question(entry: Machine) -> str:
    """Return the shell command by which a machine's outside asks at the published port of another.

    It prints `ADDRESS MACHINE`: whom the service saw, and where it ran. (Debian's busybox has no
    working `wget`.)
    """
    request = r"printf 'GET /cgi-bin/who HTTP/1.0\r\n\r\n'"
    return (
        f"{request} | ip netns exec outside busybox nc -w 20 {entry.address} {PORT}"
        " 2>/dev/null | tail -n 1 | grep ."
    )
