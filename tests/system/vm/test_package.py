"""The package is installed, upgraded and removed on Debian, and runs under systemd.

The tests share one VM and depend on their order.
"""

import logging
import time

import pytest

from tests.system.vm.cluster import wait_until
from tests.system.vm.echo_service import PORT, has_answer
from tests.system.vm.machine import Machine

logger = logging.getLogger(__name__)
pytestmark = [pytest.mark.promise("daemon-restart"), pytest.mark.timeout(1800)]
INSTALL = "DEBIAN_FRONTEND=noninteractive apt-get install -qq --reinstall /hivewire.deb"
SERVICE = (
    f"hivewire service create --name echo -p {PORT}:8000"
    " host busybox nc -ll -p 8000 -e /bin/busybox cat"
)
TRACES = (
    "ls /etc/systemd/system/multi-user.target.wants;"
    " ip -o link | cut -d' ' -f2; ip rule; ip route show table all"
)
"""Prints the host state that a node modifies: enabled units, links, rules and routes."""


def test_installation_starts_working_daemon(debian: Machine) -> None:
    # The kernel adds this route only after duplicate address detection.
    wait_until("eth0 has a link-local address", lambda: "local fe80:" in debian.run(TRACES))
    debian.run(f"({TRACES}) >/before 2>&1")
    begun, used = time.monotonic(), debian.cpu_time_s()

    def log(step: str) -> None:
        spent = time.monotonic() - begun, debian.cpu_time_s() - used
        logger.info("%s after %.0f s, %.0f s of QEMU's CPU time", step, *spent)

    debian.run(INSTALL)
    log("installed")
    debian.run("systemctl is-active hivewire && systemctl is-enabled hivewire")
    debian.run("test ! -e /usr/bin/python3")
    assert "1.0.0" in debian.run("CNI_COMMAND=VERSION /usr/lib/cni/hivewire </dev/null")
    assert "api_version" in debian.run("/usr/libexec/netavark/hivewire info")
    debian.run(f"hivewire swarm init --advertise-addr {debian.address}")
    debian.run(SERVICE)
    wait_until("the service answers", lambda: has_answer(debian))
    log("serving")


def test_upgrade_keeps_tasks_and_connections(debian: Machine) -> None:
    client = f"tail -f /asked | busybox nc {debian.address} {PORT} >/answered"
    debian.run("echo before >/asked")
    debian.start(client, log="/client")
    wait_until("the connection is open", lambda: "before" in debian.run("cat /answered"))
    daemon, task = pids(debian)
    debian.run(INSTALL)
    debian.run("echo after >>/asked")
    wait_until("the connection still works", lambda: "after" in debian.run("cat /answered"))
    upgraded, kept = pids(debian)
    assert kept == task
    assert upgraded != daemon


def test_removal_stops_everything_and_keeps_the_nodes_state(debian: Machine) -> None:
    debian.run("apt-get remove -qq hivewire")
    assert "hivewire" not in debian.run("busybox ps -o args")
    assert debian.run("find /run -name '*hivewire*'; ip -o link | grep 'hw-' || true") == ""
    debian.run("test -e /var/lib/hivewire/certificates")


def test_purge_restores_host_state(debian: Machine) -> None:
    assert "has not left its cluster" in debian.run("apt-get purge -qq hivewire")
    debian.run("test -e /var/lib/hivewire/certificates && rm -r /var/lib/hivewire")
    debian.run(f"({TRACES}) >/after 2>&1; diff /before /after")
    assert debian.run("find /etc /run /usr /var/lib -xdev -name '*hivewire*'") == ""


def pids(machine: Machine) -> tuple[str, str]:
    """Return the daemon's PID and the `ps` line of the service's task."""
    daemon = machine.run("systemctl show --property MainPID --value hivewire")
    return daemon, machine.run("busybox ps -o pid,args | grep '[n]c -ll'")
