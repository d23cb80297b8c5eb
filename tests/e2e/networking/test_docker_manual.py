"""The commands of Docker's networking manual, run with the Docker CLI on a manager and a worker.

The sources are "Manage swarm service networks", "Use Swarm mode routing mesh", "Overlay network
driver" and the reference of `docker network`. The tests share one cluster and run in order.
"""

import json
import re
import shlex
import subprocess
from functools import partial
from ipaddress import ip_interface
from pathlib import Path

import pytest

from cluster.formats.local_cluster import Layout
from cluster.local.control import ControlRequest, send_request
from deploy.demo.traffic import fetch
from tests.e2e.docker_cli import Docker
from tests.e2e.lab import api_of, delayed_replacement, wait_until
from tests.support.deadlines import PROMPT_S
from tests.support.prerequisites import CLUSTER_CONTAINERS, DOCKER, requires

pytestmark = [
    pytest.mark.promise("docker-networks"),
    requires(CLUSTER_CONTAINERS, DOCKER),
    pytest.mark.slow,
]
FETCH = "timeout 5 wget -qO-"
FIRST_SUBNET = '[{"Subnet":"192.168.10.0/25"'


class Host:
    """Runs Docker command lines against one node."""

    def __init__(self, layout: Layout, number: int, config: Path) -> None:
        self.docker = Docker(layout, number, config)
        self._layout, self._node = layout, layout.nodes[number]

    def __call__(self, line: str, *, code: int = 0) -> str:
        return self.docker(*shlex.split(line), code=code)

    def networks(self) -> set[str]:
        """Return the names of the overlay networks that the node lists."""
        return set(self("network ls --filter driver=overlay --format {{.Name}}").split())

    def members(self, network: str) -> dict[str, str]:
        """Return the addresses of the node's containers on a network, by container ID."""
        found = json.loads(self(f"network inspect --format '{{{{json .Containers}}}}' {network}"))
        return {container: it["IPv4Address"] for container, it in found.items()}

    def tasks(self, service: str) -> list[str]:
        """Return the IDs of the node's running containers of a service."""
        label = f"com.docker.swarm.service.name={service}"
        return self(f"ps --quiet --no-trunc --filter label={label}").split()

    def links(self, container: str, attribute: str) -> dict[str, str]:
        """Return a sysfs attribute of each of a container's interfaces, by name."""
        text = self(f"exec {container} sh -c 'grep -H . /sys/class/net/eth*/{attribute}; true'")
        return dict(re.findall(rf"(eth\d+)/{attribute}:(\S+)", text))

    def fetch(self, port: str) -> str:
        """Return the page at a port of the node."""
        return fetch(self._layout, self._node, "", int(port)).decode().strip()

    def has_container(self, name: str) -> bool:
        """Return whether a container is running. Raises OSError while the daemon is down."""
        return name.encode() in api_of(self._layout, self._node.name).call(
            "GET", "/containers/json"
        )

    def remove_ingress(self, name: str) -> None:
        """Remove the ingress network, and confirm the prompt."""
        command = ["docker", "network", "rm", name]
        subprocess.run(command, input=b"y\n", env=self.docker.environment, check=True)

    def restart_daemon(self) -> None:
        for verb in ("kill", "start"):
            request = ControlRequest(command=verb, node=self._node.name)
            send_request(self._layout.control_socket, request)


@pytest.fixture
def manager(layout: Layout, tmp_path: Path) -> Host:
    return Host(layout, 0, tmp_path)


@pytest.fixture
def worker(layout: Layout, tmp_path: Path) -> Host:
    return Host(layout, 1, tmp_path)


def test_ingress_network_is_customized(manager: Host, worker: Host) -> None:
    assert worker.networks() == {"ingress"}
    manager.remove_ingress("ingress")
    manager(
        "network create --driver overlay --ingress --subnet=10.11.0.0/16 --gateway=10.11.0.2 "
        "--opt com.docker.network.driver.mtu=1200 my-ingress"
    )
    manager("network create -d overlay --opt com.docker.network.driver.mtu=1400 nginx-net")
    manager(
        "service create --detach --name my-nginx --publish target=80,published=8080 --replicas=2 "
        "--network nginx-net nginx"
    )
    manager.docker.wait_for("my-nginx", "2/2")
    for host in (manager, worker):
        (task,) = host.tasks("my-nginx")
        assert host.networks() == {"my-ingress", "nginx-net"}
        assert host.links(task, "mtu") == {"eth0": "1350", "eth1": "1150"}
        assert list(host.members("nginx-net")) == list(host.members("my-ingress")) == [task]
    wait_until("both replicas answer", lambda: len({manager.fetch("8080") for _ in "ab"}) > 1)
    (shown,) = json.loads(worker("network inspect --verbose nginx-net"))
    assert (len(shown["Peers"]), len(shown["Services"]["my-nginx"]["Tasks"])) == (2, 2)


def test_service_moves_to_a_network_with_several_subnets(manager: Host, worker: Host) -> None:
    # The IP range leaves two addresses in the first subnet: for the VIP, and for one task.
    create = (
        "network create -d overlay --attachable --subnet=192.168.10.0/25 --subnet=192.168.20.0/24 "
        "--gateway=192.168.10.100 --gateway=192.168.20.100 --ip-range=192.168.10.4/30 "
        "--aux-address=my-router=192.168.10.5 --aux-address=my-switch=192.168.10.6 "
        "--aux-address=my-printer=192.168.20.1 --aux-address=my-nas=192.168.20.2 wide"
    )
    manager(create)
    # The Docker CLI sends the subnets in the random order of a Go map.
    while not manager("network inspect -f '{{json .IPAM.Config}}' wide").startswith(FIRST_SUBNET):
        manager("network rm wide")
        manager(create)
    manager(
        "service update --detach --update-parallelism 0 --network-add wide --network-rm nginx-net "
        "my-nginx"
    )
    wait_until("the worker has moved", lambda: worker.networks() == {"my-ingress", "wide"})
    wait_until("the tasks run", lambda: manager.members("wide") and worker.members("wide"))
    addresses = {*manager.members("wide").values(), *worker.members("wide").values()}
    assert addresses == {"192.168.10.7/25", "192.168.20.3/24"}
    for host in (manager, worker):
        (task,) = host.members("wide")
        for target in (*(ip_interface(it).ip for it in addresses), "my-nginx"):
            request = f"exec {task} sh -c '{FETCH} http://{target} 2>/dev/null || true'"
            wait_until(f"{target} answers", partial(host, request), seconds=PROMPT_S)


def test_host_mode_port_is_chosen_for_each_task(manager: Host) -> None:
    manager(
        "service create --detach --name direct --replicas 2 --publish target=80,mode=host "
        "--constraint node.role==manager nginx"
    )
    manager.docker.wait_for("direct", "2/2")
    listed = re.findall(r":(\d+)->80/tcp", manager("service ps --format {{.Ports}} direct"))
    ports = {manager(f"port {it} 80").rpartition(":")[2]: it for it in manager.tasks("direct")}
    assert len(ports) == 2
    assert set(listed) == ports.keys()
    wait_until("all answer", lambda: all(manager.fetch(p) == it[:12] for p, it in ports.items()))


def test_standalone_containers_ping_each_other(manager: Host, worker: Host) -> None:
    manager("network create --driver=overlay --attachable test-net")
    manager("run -dit --name alpine1 --network test-net --cap-add NET_RAW alpine")
    assert "test-net" not in worker.networks()
    worker("run -d --name alpine2 --network test-net nginx")
    assert "test-net" in worker.networks()
    assert "0% packet loss" in manager("exec alpine1 ping -c 1 -w 5 alpine2")
    assert "permission denied" in worker("exec alpine2 ping -c 1 alpine1", code=1)


def test_running_container_is_connected_and_disconnected(
    layout: Layout, manager: Host, worker: Host
) -> None:
    before = worker.links("alpine2", "ifindex")
    worker("exec alpine2 sh -c '! timeout 1 wget -qO- http://192.168.10.7'")
    worker("network connect --alias db wide alpine2")
    connected = worker.links("alpine2", "ifindex")
    assert connected == {**before, "eth2": connected["eth2"]}
    assert worker(f"exec alpine2 {FETCH} http://my-nginx")
    (task,) = manager.tasks("my-nginx")
    assert manager(f"exec {task} {FETCH} http://db") == worker("exec alpine2 hostname")
    assert "already exists" in worker("network connect wide alpine2", code=1)
    assert "not manually attachable" in worker("network connect nginx-net alpine2", code=1)
    assert "reserved" in manager("network connect --ip 192.168.20.100 wide alpine1", code=1)

    (address,) = worker.members("test-net").values()
    worker("network disconnect test-net alpine2")
    del connected["eth0"]
    assert worker.links("alpine2", "ifindex") == connected
    assert "test-net" not in worker.networks()
    manager(f"exec alpine1 ping -c 1 -W 1 {ip_interface(address).ip}", code=1)

    with delayed_replacement(layout):
        worker.restart_daemon()
        wait_until("the daemon is back", lambda: worker.has_container("alpine2"))
        worker("network connect test-net alpine2")  # returns after the daemon has applied a plan
    assert worker.links("alpine2", "ifindex").items() > connected.items()
    assert worker(f"exec alpine2 {FETCH} http://my-nginx")


def test_created_container_starts_on_the_networks_that_were_connected(manager: Host) -> None:
    manager("network create -d overlay --attachable --internal vault")
    manager("create --name late nginx")
    for line in ("connect wide", "connect vault", "disconnect bridge"):
        manager(f"network {line} late")
    manager("start late")
    assert manager(f"exec late {FETCH} http://my-nginx")
    manager("network disconnect wide late")
    assert manager.links("late", "mtu").keys() == {"eth2"}
    manager("network disconnect vault late")
    assert not manager.links("late", "mtu")  # in particular, it has not gained egress
    manager("network rm vault")


def test_running_container_follows_a_new_ingress_mtu_and_gains_ipv6(manager: Host) -> None:
    manager("service rm my-nginx")
    manager.remove_ingress("my-ingress")
    manager("network create --driver overlay --ingress ingress")
    manager("network create -d overlay --attachable --ipv6 --subnet fd00:5::/64 six")
    manager("network connect six alpine1")
    manager("network connect six late")
    assert manager.links("alpine1", "mtu") == dict.fromkeys(("eth0", "eth1", "eth2"), "1450")
    address = manager("inspect --format {{.NetworkSettings.Networks.six.GlobalIPv6Address}} late")
    manager(f"exec alpine1 ping -6 -c 1 -w 5 {address}")


def test_forced_new_cluster_gets_autolock(manager: Host) -> None:
    assert "SWMKEY-1-" in manager("swarm init --force-new-cluster --autolock")
