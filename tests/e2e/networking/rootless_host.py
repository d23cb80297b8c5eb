"""Runs a rootless daemon on a dual-stack host of its own."""

import os
import shutil
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e import lab
from tests.support.daemon_logs import kept_on_failure
from tests.support.prerequisites import LOCAL_CLUSTER, TUN, USER_NAMESPACES, program

PREREQUISITES = (LOCAL_CLUSTER, USER_NAMESPACES, TUN, program("pasta"), program("ip"))
IPV4, IPV6 = ("192.0.2.1", "192.0.2.2"), ("2001:db8::1", "2001:db8::2")
_HOST = f"""
mount -t sysfs sysfs /sys
ip link set lo up
ip link add lan up type veth peer name other && ip link set other up
for address in {" ".join(IPV4)}; do ip address add $address/24 dev lan; done
for address in {" ".join(IPV6)}; do ip address add $address/64 dev lan nodad; done
ip route add default via 192.0.2.254
unshare --map-user=1000 --map-group=1000 "$@"
"""
"""Sets up a host in a new network namespace, and runs a command there as an unprivileged user."""


@contextmanager
def running(*wrapper: str) -> Generator[tuple[int, Path]]:
    """Yield a process in the network namespace of a rootless daemon, and the daemon's socket."""
    home = lab.short_directory()
    socket = home / ".local/state/hivewire/run/hivewire/hivewire.sock"
    isolate = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    isolate += ["--map-root-user"] if os.geteuid() else []
    daemon = [sys.executable, "-m", "cluster.cli.main", "daemon", "--proxy-processes-min=2"]
    host = lab.start_rootless([*isolate, "sh", "-ec", _HOST, "sh", *wrapper, *daemon], home)
    try:
        with kept_on_failure(home):
            lab.wait_until("the API listens", socket.exists)
            yield host.pid, socket
    finally:
        host.kill()
        host.wait()
        shutil.rmtree(home, ignore_errors=True)
