"""A cluster on stock kernels, for behavior that namespaces cannot reproduce.

The tests share one cluster and depend on their order, because creating a cluster is slow.
"""

import json
import re
import shlex
import sys
from pathlib import Path

import pytest

from tests.system.vm.cluster import PORT, SOCKET, WHOAMI_SERVER, Cluster, docker, request_command
from tests.system.vm.machine import Machine

pytestmark = [
    pytest.mark.promise("daemon-restart"),
    pytest.mark.promise("encryption"),
    pytest.mark.timeout(1800),
]


def test_published_port_works_on_each_node_and_preserves_client_address(cluster: Cluster) -> None:
    one, two = cluster.manager, cluster.worker
    for client, entry in ((one, two), (two, one)):
        wait_for_answers(cluster, client, entry, {one.name, two.name})


def test_usage_is_measured_with_cgroup_v2(cluster: Cluster) -> None:
    # On emulated CPUs, the first lines of the stream may lack the worker's report.
    request = f"curl -sN --max-time 15 --unix-socket {SOCKET} http://x/hivewire/stats"

    def is_measured() -> bool:
        *lines, _ = cluster.manager.try_run(request)[1].split("\n")
        usages = [row["usage"] for row in json.loads(lines[-1])] if lines else []
        # Without a cgroup, throttling would be unknown.
        fields = ("cpu", "throttled", "read_bytes", "written_bytes")
        return len(usages) == 2 and all(
            it and it["memory_bytes"] and it["processes"] and None not in map(it.get, fields)
            for it in usages
        )

    cluster.wait_until("the replicas on both VMs are measured", is_measured)
    assert cluster.worker.try_run("cat /sys/fs/cgroup/hivewire/*/io.stat")[0] == 0


def test_encrypted_network_uses_kernel_wireguard(cluster: Cluster) -> None:
    manager, worker = cluster.manager, cluster.worker
    docker(manager, "network", "create", "--driver", "overlay", "--opt", "encrypted", "safe")
    service = ["--name", "safe", "--mode", "global", "--network", "safe"]
    docker(manager, "service", "create", "-q", "-d", *service, "host", "sh", "-c", WHOAMI_SERVER)
    seen: set[str] = set()

    def has_seen_both() -> bool:
        container = docker(manager, "ps", "-q", "-f", "name=safe.").strip()
        if container:
            request = r"printf 'GET /cgi-bin/who HTTP/1.0\r\n\r\n' | busybox nc -w 20 safe 8000"
            command = shlex.join(
                ["docker", "-H", f"unix://{SOCKET}", "exec", container, "sh", "-c"]
            )
            _, answer = manager.try_run(f"{command} {shlex.quote(request)} | tail -n 1")
            seen.update(answer.split()[1:])
        return len(seen) == 2

    cluster.wait_until("a task reaches the replicas on both VMs", has_seen_both)
    assert seen == {manager.name, worker.name}
    assert manager.try_run("test -e /sys/module/wireguard")[0] == 0
    metrics = manager.run(f"curl -s --unix-socket {SOCKET} http://localhost/metrics")
    assert 'hivewire_tunnel_nodes{state="answered"} 1' in metrics
    assert "hivewire_tunnel_by_kernel 1" in metrics
    assert re.search(r"hivewire_tunnel_received_bytes_total{.*} (\d{3}|[\d.]+e\+)", metrics)
    found = manager.run(f"curl -s --unix-socket {SOCKET} http://localhost/hivewire/doctor")
    assert "encrypted networks use kernel WireGuard" in found
    assert "bytes pass; WireGuard tunnel is up" in found
    docker(manager, "service", "rm", "safe")


SCTP_SERVER = """
import socket
server = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_SCTP)
server.bind(("0.0.0.0", 9000))
server.listen()
while True:
    client, (address, _) = server.accept()
    client.send(f"{address} {open('/proc/cmdline').read().split('machine=')[1]}".encode())
    client.close()
"""
SCTP_CLIENT = """
import socket, sys
for _ in range(4):
    client = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_SCTP)
    client.settimeout(10)
    client.connect((sys.argv[1], 9000))
    print(client.recv(100).decode().strip())
"""


def test_sctp_port_is_balanced_and_restricted(cluster: Cluster) -> None:
    manager, worker = cluster.manager, cluster.worker
    python = [str(Path(sys.executable).resolve()), "-I", "-S", "-c"]
    service = ["--name", "sctp", "--mode", "global", "-p", "9000:9000/sctp"]
    service += ["--mount", f"type=bind,src={sys.base_prefix},dst={sys.base_prefix},readonly"]
    docker(manager, "service", "create", "-q", "-d", *service, "host", *python, SCTP_SERVER)
    request = shlex.join(["ip", "netns", "exec", "outside", *python, SCTP_CLIENT, worker.address])

    def answers() -> set[tuple[str, ...]]:
        status, output = manager.try_run(request)
        return set() if status else {tuple(line.split()) for line in output.splitlines()}

    cluster.wait_until("both replicas answer", lambda: len(answers()) == 2)
    (client,) = {address for address, _ in answers()}
    assert client in manager.run("ip -netns outside address")
    tasks = manager.run(f"curl -s --unix-socket {SOCKET} http://x/tasks")
    assert "nothing listens" not in tasks
    assert "not listening" not in tasks
    for sources, count in (("192.0.2.99", 0), (f"192.0.2.99,{client}", 2)):
        label = f"hivewire.port.9000.from={sources}"
        docker(manager, "service", "update", "-q", "-d", "--label-add", label, "sctp")
        cluster.wait_until(f"{label} applies", lambda count=count: len(answers()) == count)
    docker(manager, "service", "rm", "sctp")


@pytest.mark.promise("node-conditions")
def test_kernel_table_limits_are_raised_and_monitored(cluster: Cluster) -> None:
    manager, worker = cluster.manager, cluster.worker
    neighbors, conntrack = "/proc/sys/net/ipv4/neigh/default", "/proc/sys/net/netfilter"
    limits = f"cat {neighbors}/gc_thresh[23] {conntrack}/nf_conntrack_max"
    assert worker.run(limits).split() == ["32768", "65536", "131072"]

    def add_neighbors(subnet: int, state: str) -> None:
        entry = f"neigh add 198.19.{subnet}.& lladdr 02:00:00:00:00:01 nud {state} dev lan"
        worker.run(f"seq 250 | sed 's/.*/{entry}/' | ip -netns crowd -batch -")

    worker.run(f"echo 140 >{neighbors}/gc_thresh2; echo 300 >{neighbors}/gc_thresh3")
    worker.run("ip netns add crowd; ip -netns crowd link add lan up type bridge")
    add_neighbors(1, "permanent")
    doctor = f"curl -s --unix-socket {SOCKET} http://localhost/hivewire/doctor"
    assert "NeighborPressure" not in worker.run(doctor), "permanent entries have no limit"
    worker.run("ip -netns crowd neigh flush dev lan nud permanent")
    add_neighbors(2, "reachable")
    cluster.wait_until(
        "the manager reports the condition",
        lambda: "NeighborPressure" in manager.run(f"curl -s --unix-socket {SOCKET} http://x/nodes"),
    )
    worker.run("ip netns delete crowd")
    worker.run(f"echo 65536 >{neighbors}/gc_thresh3; echo 32768 >{neighbors}/gc_thresh2")
    cluster.wait_until(
        "the condition ends",
        lambda: "Pressure" not in manager.run(f"curl -s --unix-socket {SOCKET} http://x/nodes"),
    )


def test_connections_outlive_a_killed_daemon(cluster: Cluster) -> None:
    client, entry = cluster.manager, cluster.worker
    request_loop = f"while test ! -e /run/enough; do {request_command(entry)} || echo lost; done"
    client.start(request_loop, log="/run/answers")
    entry.run("kill -9 $(cat /run/daemon.pid); rm /run/hivewire/hivewire.sock")
    killed = len(answers(client))
    cluster.wait_until(
        "requests succeed without the daemon", lambda: len(answers(client)) > killed + 9
    )
    # Check before the restart. The daemon will stop its replica, which has been replaced, and on
    # emulated CPUs draining takes longer than the allowed 2 s.
    assert "lost" not in answers(client)
    cluster.start_daemon(entry)
    cluster.wait_for_daemon(entry)
    cluster.wait_until("the node is ready again", lambda: cluster.is_ready(entry))
    client.run("touch /run/enough")


def test_service_recovers_when_worker_loses_power(cluster: Cluster) -> None:
    rest, lost = cluster.manager, cluster.worker
    lost.power_off()
    cluster.wait_until("the node is down", lambda: not cluster.is_ready(lost))
    running = ("service", "ps", "web", "--filter", "desired-state=running", "--format")
    cluster.wait_until(
        "both replicas run on the other machine",
        lambda: docker(rest, *running, "{{.Node}} {{.CurrentState}}").count("vm1 Running") == 2,
    )
    lost.power_on()
    lost.wait_until_booted()
    cluster.start_daemon(lost)
    cluster.wait_until("the node is ready again", lambda: cluster.is_ready(lost))
    wait_for_answers(cluster, rest, lost, {rest.name})
    wait_for_answers(cluster, lost, rest, {rest.name})


def test_rootless_node_joins_and_serves_encrypted_network(cluster: Cluster) -> None:
    manager, machine, user = cluster.manager, cluster.worker, "alice"
    docker(manager, "service", "rm", "web")
    docker(machine, "swarm", "leave")
    machine.run("kill $(cat /run/daemon.pid)")
    manager.run(f"yes | docker -H unix://{SOCKET} network rm ingress")
    ingress = ("network", "create", "--driver", "overlay", "--ingress", "--opt", "encrypted")
    docker(manager, *ingress, "ingress")
    docker(manager, "network", "create", "--driver", "overlay", "--opt", "encrypted", "private")
    machine.run("modprobe tun && chmod 666 /dev/net/tun")  # udev's default mode
    cluster.start_daemon(machine, user)
    socket = f"/home/{user}/.local/state/hivewire/run/hivewire/hivewire.sock"
    cluster.wait_for_daemon(machine, socket)
    token = docker(manager, "swarm", "join-token", "-q", "worker").strip()
    docker(machine, "swarm", "join", "--token", token, f"{manager.address}:2377", socket=socket)
    service = ["--name", "web", "--mode", "global", "--network", "private", "-p", f"{PORT}:8000"]
    docker(manager, "service", "create", "-q", "-d", *service, "host", "sh", "-c", WHOAMI_SERVER)
    both = {manager.name, machine.name}
    wait_for_answers(cluster, manager, machine, both)
    wait_for_answers(cluster, machine, manager, both)


def wait_for_answers(cluster: Cluster, client: Machine, entry: Machine, replicas: set[str]) -> None:
    """Wait for responses from exactly the VMs in `replicas`, each with the client's address."""
    seen: set[str] = set()

    def is_complete() -> bool:
        _, answer = client.try_run(request_command(entry))
        seen.update(answer.splitlines())
        return len(seen) >= len(replicas)

    cluster.wait_until(f"{client.outside} is answered at {entry.name}", is_complete)
    assert seen == {f"{client.outside} {name}" for name in replicas}


def answers(client: Machine) -> list[str]:
    """Return the output of the background requests so far."""
    return client.run("cat /run/answers").splitlines()
