"""Service names without tasks, and applications that resolve their peers while they start."""

import json
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.lab import wait_until
from tests.system.applications.images import ETCD, HAPROXY, NGINX
from tests.system.applications.lab import Lab, Node, running_lab
from tests.system.applications.load import get, http_load

pytestmark = pytest.mark.promise("service-names")
HAPROXY_CONFIG = """
resolvers cluster
    nameserver node 127.0.0.11:53
listen web
    bind :80
    mode http
    option redispatch
    timeout connect 1s
    timeout client 30s
    timeout server 30s
    server-template app 6 tasks.slow:80 check resolvers cluster init-addr none
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab(ETCD, NGINX, HAPROXY) as running:
        running["m1"].docker("network create --driver overlay --attachable net")
        yield running


def deploy(lab: Lab, stack: str, **sections: object) -> None:
    lab["m1"].docker(f"stack deploy -c - {stack}", stdin=json.dumps({"version": "3.8", **sections}))


def shell(node: Node, service: str, script: str) -> str:
    """Run a script in a task of `service` on `node`, and return its output even if it fails."""
    container = node.docker(f"ps -q -f label=com.docker.swarm.service.name={service}").split()[0]
    return node.docker(f"exec {container} bash -c '{script}; true'")


def etcd_service(member: str, **settings: object) -> dict[str, object]:
    """Return a service whose health check passes only with a quorum."""
    return {
        "image": "etcd",
        "environment": {
            "ETCD_NAME": member,
            "ETCD_INITIAL_CLUSTER": ",".join(f"etcd-{n}=http://etcd-{n}:2380" for n in (1, 2, 3)),
            "ETCD_INITIAL_ADVERTISE_PEER_URLS": f"http://{member}:2380",
            "ETCD_ADVERTISE_CLIENT_URLS": f"http://{member}:2379",
            "ETCD_LISTEN_PEER_URLS": "http://0.0.0.0:2380",
            "ETCD_LISTEN_CLIENT_URLS": "http://0.0.0.0:2379",
            "ETCD_DATA_DIR": "/data/etcd",
        },
        "healthcheck": {"test": "etcdctl endpoint health", "interval": "2s", "retries": 60},
        **settings,
    }


def test_etcd_with_slot_hostnames_forms_a_quorum_and_survives_an_update(lab: Lab) -> None:
    member, manager = "etcd-{{.Task.Slot}}", lab["m1"]
    service = etcd_service(member, hostname=member, volumes=["data:/data"], deploy={"replicas": 3})
    deploy(lab, "slots", services={"etcd": service}, volumes={"data": {"name": member}})
    node = lab[manager.wait_running("slots_etcd", 3)[0].node]
    assert len(manager.tasks("slots_etcd")) == 3
    assert shell(node, "slots_etcd", "etcdctl --endpoints etcd:2379 put key value") == "OK"
    manager.docker("service update --quiet --force slots_etcd")
    manager.wait_running("slots_etcd", 3)
    assert len(manager.tasks("slots_etcd")) == 6
    assert shell(node, "slots_etcd", "etcdctl --endpoints etcd:2379 get key") == "key\nvalue"
    manager.docker("service rm slots_etcd")


def test_etcd_with_one_dnsrr_service_per_member_forms_a_quorum(lab: Lab) -> None:
    members = [f"etcd-{n}" for n in (1, 2, 3)]
    services = {name: etcd_service(name, deploy={"endpoint_mode": "dnsrr"}) for name in members}
    deploy(lab, "members", services=services)
    for name in members:
        lab["m1"].wait_running(f"members_{name}", 1)
        assert len(lab["m1"].tasks(f"members_{name}")) == 1
    lab["m1"].docker("service rm " + " ".join(f"members_{name}" for name in members))


def test_starting_task_resolves_itself_at_first_try_while_a_peer_serves(lab: Lab) -> None:
    script = "getent hosts tasks.peers | grep -w $(hostname -i); touch /ready; exec sleep 999"
    lab["m1"].docker(
        "service create -d --name peers --network net --init --health-cmd 'test -e /ready'"
        f" --health-interval 1s --health-retries 60 etcd sh -ec '{script}'"
    )
    lab["m1"].wait_running("peers", 1)
    lab["m1"].docker("service scale -d peers=3")
    lab["m1"].wait_running("peers", 3)
    assert len(lab["m1"].tasks("peers")) == 3
    lab["m1"].docker("service rm peers")


def test_nginx_starts_at_first_try_before_its_upstream_has_a_task(lab: Lab, tmp_path: Path) -> None:
    config = tmp_path / "nginx.conf"
    config.write_text("server { listen 80; location / { proxy_pass http://app; } }")
    mounted = {"source": "nginx", "target": "/etc/nginx/conf.d/default.conf"}
    services = {
        "proxy": {"image": "nginx", "ports": ["8080:80"], "configs": [mounted]},
        "app": {"image": "web", "deploy": {"replicas": 0}},
    }
    deploy(lab, "site", services=services, configs={"nginx": {"file": str(config)}})
    lab["m1"].wait_running("site_proxy", 1)
    lab["m1"].docker("service scale -d site_app=1")
    wait_until("nginx reaches the application", lambda: get(lab["m1"].address, 8080))
    assert len(lab["m1"].tasks("site_proxy")) == 1
    lab["m1"].docker("service rm site_proxy site_app")


def test_first_task_of_a_stack_resolves_a_service_that_is_created_after_its_own(lab: Lab) -> None:
    container = {"Image": "etcd", "Args": ["getent", "hosts", "second"]}
    template = {"ContainerSpec": container, "Networks": [{"Target": "net"}]}
    spec = {"TaskTemplate": template, "Labels": {"com.docker.stack.namespace": "pair"}}
    for name in ("first", "second"):
        time.sleep(1)  # the Docker CLI queries the registry before it creates each service
        lab["m1"].api.call("POST", "/services/create", {"Name": name, **spec})
    ended = {"complete", "failed"}
    states = wait_until("the task exits", lambda: {lab["m1"].tasks("first")[0].state} & ended)
    lab["m1"].docker("service rm first second")
    assert states == {"complete"}


def test_haproxy_over_task_addresses_loses_no_request_during_an_update(lab: Lab) -> None:
    manager = lab["m1"]
    manager.docker(
        "service create -d --name slow --network net --replicas 2 --update-order start-first"
        " --health-cmd 'wget -qO- 127.0.0.1' --health-interval 1s --health-retries 60"
        " --label hivewire.stop-delay=5s"  # HAProxy resolves the name once per second
        " web sh -c 'sleep 5; exec serve 80'"
    )
    manager.docker("config create haproxy -", stdin=HAPROXY_CONFIG)
    manager.wait_running("slow", 2)
    manager.docker(
        "service create -d --name haproxy --network net -p 8081:80"
        " --config src=haproxy,target=/etc/haproxy/haproxy.cfg haproxy"
    )
    manager.wait_running("haproxy", 1)
    with http_load(manager.address, 8081) as results:
        manager.docker("service update --quiet --force slow")
    assert results.failures == []
    assert len(results.bodies) == 4
    manager.docker("service rm slow haproxy")


def is_refused(node: Node) -> bool:
    """Return whether `db` refuses TCP and UDP, at its VIP and at the node's published port."""
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(type=kind) as client:
            client.settimeout(2)
            try:
                client.connect((node.address, 7000))
                client.send(b"ping")
                client.recv(4)
            except ConnectionRefusedError:
                continue
            return False
    script = "for to in tcp:db:7,connect-timeout=2 udp:store.net:7; do echo | socat - $to; done"
    return shell(node, "client", script).count("Connection refused") == 2


def test_service_without_tasks_keeps_its_vip_and_refuses_connections(lab: Lab) -> None:
    manager, node = lab["m1"], lab["w1"]
    manager.docker(
        "service create -d --name db --network name=net,alias=store --replicas 0 -p 7000:7"
        " -p 7000:7/udp --constraint node.hostname==w2 etcd"
        " sh -c 'socat tcp-listen:7,fork pipe & socat udp-recvfrom:7,fork pipe'"
    )
    manager.docker(
        "service create -d --name client --network net --constraint node.hostname==w1"
        " etcd sleep 999"
    )
    manager.wait_running("client", 1)
    vip = shell(node, "client", "getent hosts db")
    assert vip
    assert is_refused(node)

    # UDP flows that were refused must recover without a change of their source port.
    script = "echo ping | socat - udp:db:7,sourceport=5000"
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(2)
        client.connect((node.address, 7000))
        client.send(b"ping")
        assert "refused" in shell(node, "client", script)
        manager.docker("service scale -d db=1")
        wait_until("the port answers", lambda: client.send(b"ping") and client.recv(4))
        wait_until("the VIP answers", lambda: shell(node, "client", script) == "ping")

    lab["w2"].power_off()
    wait_until("connections are refused", lambda: is_refused(node), seconds=60)
    manager.docker("service scale -d db=0")
    manager.stop_daemon()
    node.stop_daemon()
    node.start_daemon()
    wait_until("the task is adopted", lambda: node.docker("ps -q"))
    assert shell(node, "client", "getent hosts db") == vip
    assert is_refused(node)
