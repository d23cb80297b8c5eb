"""A cluster of one manager and its workers, and its services."""

import os
import re
import time
from collections.abc import Sequence
from pathlib import Path

from . import OUTSIDE, REGISTRY
from .hosts import Host, delegate_controllers
from .support import background, record, shell, wait_until

OUTSIDE_PID = 1
"""A process in the network namespace outside the cluster."""
NETWORKS = "--network plain --network encrypted"
_IMAGE = f"{REGISTRY[0]}:{REGISTRY[1]}/probe:1"
_LIKE_SWARM = {"swarm": "", "hivewire": "--no-encrypt"}
"""Options of the daemon, so that only the networks that ask for it are encrypted."""
_NEVER_READ = r"\.py$|/ctr$|perl|gconv|systemd|tzdata|pygments|kernel/(fs|drivers/(?!net))"
_OF_OTHER_SYSTEM = {"swarm": "python3|hivewire", "hivewire": "dockerd|containerd"}


class Cluster:
    """The hosts of one system. The service `client` has one task, on the manager."""

    def __init__(self, system: str, host_numbers: Sequence[int] = (1, 2, 3)) -> None:
        self.system = system
        self.hosts = [Host(system, number) for number in host_numbers]
        self.manager = self.hosts[0]

    def start(self) -> None:
        """Prepare the guest, form a cluster like Swarm's, and create the networks and `client`."""
        _fill_page_cache(self.system)
        _prepare_guest(self.system)
        self.power_on(_LIKE_SWARM[self.system])
        record("daemon_start", *(host.cpu_s() for host in self.hosts))
        self.form()
        manager = self.manager
        manager.docker("network create --driver overlay plain")
        manager.docker("network create --driver overlay --opt encrypted encrypted")
        self.create("client", f"{manager.constraint} {NETWORKS}")
        record("versions", kernel=os.uname().release, engine=manager.get("/version")["Version"])

    def power_on(self, daemon_options: str = "") -> None:
        """Start the hosts and their daemons."""
        for host in self.hosts:
            host.power_on()
            host.start_daemon(daemon_options)

    def form(self) -> None:
        """Create the cluster on the manager, and join the other hosts as workers."""
        manager = self.manager
        manager.docker(f"swarm init --advertise-addr {manager.address}")
        token = manager.get("/swarm")["JoinTokens"]["Worker"]
        for host in self.hosts[1:]:
            host.docker(f"swarm join --token {token} {manager.address}:2377")
        wait_until(self._is_complete)

    def _is_complete(self) -> bool:
        """Return whether the manager reports every host as ready."""
        states = [node["Status"]["State"] for node in self.manager.get("/nodes")]
        return states == ["ready"] * len(self.hosts)

    def create(self, name: str, options: str, replicas: int = 1, arguments: str = "0 udp") -> None:
        """Create a service that runs `probe serve ARGUMENTS`, and wait for its processes."""
        self.manager.docker(
            f"service create --detach --name {name} --env SERVICE={name} --replicas {replicas} "
            f"{options} {_IMAGE} {arguments}"
        )
        self.wait_for_tasks(name, replicas)

    def remove(self, *names: str) -> None:
        """Remove services, and wait until their processes have ended."""
        self.manager.docker(f"service rm {' '.join(names)}")
        wait_until(lambda: not any(map(self.tasks, names)), 1)
        time.sleep(2)

    def scale(self, name: str, replicas: int) -> None:
        """Scale a service, and wait for its processes."""
        self.manager.docker(f"service scale --detach {name}={replicas}")
        self.wait_for_tasks(name, replicas)

    def tasks(self, name: str) -> list[int]:
        """Return the PIDs of a service's tasks."""
        return [pid for host in self.hosts for pid in host.tasks(name)]

    def wait_for_tasks(self, name: str, count: int) -> None:
        """Wait until a service has this number of processes."""
        wait_until(lambda: len(self.tasks(name)) == count, 1)

    def vip(self, name: str, network: str = "plain") -> str:
        """Return a service's virtual IP address on a network."""
        network_id = self.manager.get(f"/networks/{network}")["Id"]
        vips = self.manager.get(f"/services/{name}")["Endpoint"]["VirtualIPs"]
        (prefix,) = (str(vip["Addr"]) for vip in vips if vip["NetworkID"] == network_id)
        return prefix.partition("/")[0]


def _fill_page_cache(system: str) -> None:
    """Read the programs now, because the clock jumps while the guest waits for its disk."""
    unused = re.compile(f"{_NEVER_READ}|{_OF_OTHER_SYSTEM[system]}")
    null = os.open(os.devnull, os.O_WRONLY)
    for top in ("/usr/bin", "/usr/sbin", "/usr/lib", "/usr/libexec", "/etc"):
        for directory, _, names in os.walk(top):
            for path in (f"{directory}/{name}" for name in names):
                if not os.path.islink(path) and not unused.search(path):  # noqa: PTH114  (faster)
                    file = os.open(path, os.O_RDONLY)
                    os.sendfile(null, file, 0, 1 << 30)
                    os.close(file)


def _prepare_guest(system: str) -> None:
    # Without udev, nothing would load aesni_intel, and IPsec would cost five times as much.
    shell("modprobe -a overlay veth bridge vxlan aesni_intel; grep -q gcm-aesni /proc/crypto")
    Path("/sys/kernel/mm/transparent_hugepage/enabled").write_text("madvise")
    delegate_controllers(Path("/sys/fs/cgroup"))
    if system == "swarm":
        # dockerd does this on a real host. Its load balancers inherit forwarding from here.
        shell("modprobe br_netfilter; sysctl net.ipv4.ip_forward=1")
    shell(f"""ip link set lo up
        ip link add switch address 02:00:00:00:00:fe up type bridge
        ip address add {OUTSIDE}/24 dev switch
        sysctl -e net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-arptables=0""")
    background("exec probe serve 0 tcp", "/lab/outside.log")
    background("exec python3 -m lab.registry", "/lab/outside.log")
