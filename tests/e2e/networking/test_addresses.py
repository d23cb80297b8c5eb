"""A cluster recovers when nodes, even all of them, get new addresses."""

import json
import os
import subprocess
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from cluster.formats.local_cluster import Layout, LocalNode
from cluster.local.control import ControlRequest, send_request
from cluster.model.errors import ClusterError
from tests.e2e.lab import (
    api_of,
    create_web,
    daemon_of,
    encrypted_ingress,
    local_cluster,
    managers,
    namespaces,
    short_directory,
    states,
    supervisor_of,
    wait_until,
)
from tests.support.clusters.local import LocalCluster
from tests.support.prerequisites import LOCAL_CLUSTER, TUN, requires
from tests.support.recovery import assert_recovered

pytestmark = [pytest.mark.promise("changed-address"), requires(LOCAL_CLUSTER), pytest.mark.slow]


@contextmanager
def daemons_stopped(layout: Layout, nodes: Sequence[LocalNode]) -> Generator[dict[str, list[str]]]:
    """Stop the nodes' daemons during the block, and yield each node's nsenter command."""
    kinds = ("net",) if os.geteuid() == 0 else ("user", "net")
    enter: dict[str, list[str]] = {}
    held: list[int] = []
    for node in nodes:
        opened = {k: os.open(f"/proc/{daemon_of(layout, node)}/ns/{k}", os.O_RDONLY) for k in kinds}
        held += opened.values()
        options = [f"--{kind}=/proc/{os.getpid()}/fd/{number}" for kind, number in opened.items()]
        enter[node.name] = ["nsenter", "--preserve-credentials", *options]
    for node in nodes:
        send_request(layout.control_socket, ControlRequest(command="kill", node=node.name))
    try:
        yield enter
    finally:
        for node in nodes:
            send_request(layout.control_socket, ControlRequest(command="start", node=node.name))
        for number in held:
            os.close(number)


def move(layout: Layout, nodes: Sequence[LocalNode]) -> None:
    """Restart the nodes with addresses from 198.18.0.41 up, and wait until all nodes are ready."""
    api = api_of(layout, "m1")
    create_web(api, replicas=3, port=8080)
    voters = managers(api)
    with daemons_stopped(layout, nodes) as enter:
        for number, node in enumerate(nodes, 41):
            for verb, address in (("del", node.address), ("add", f"198.18.0.{number}")):
                change = ["ip", "address", verb, f"{address}/24", "dev", "eth0"]
                subprocess.run([*enter[node.name], *change], check=True)

    def moved() -> int:
        found = [node["Status"]["Addr"] for node in json.loads(api.call("GET", "/nodes"))]
        return len(set(found) - {node.address for node in layout.nodes})

    wait_until("all managers are back", lambda: managers(api) == voters)
    wait_until("all new addresses are registered", lambda: moved() == len(nodes))
    wait_until("all nodes are ready", lambda: set(states(api).values()) == {"ready"})


def test_cluster_recovers_through_dns_name_when_all_nodes_change_address(tmp_path: Path) -> None:
    with local_cluster(short_directory(), managers=1, workers=2) as layout:
        api, hosts = api_of(layout, "m1"), tmp_path / "hosts"
        hosts.write_text(f"{layout.node('m1').address} hive.test\n")
        enter = ["nsenter", f"--target={supervisor_of(layout)}", "--mount", *namespaces()]
        subprocess.run([*enter, "mount", "--bind", hosts, "/etc/hosts"], check=True)
        tokens = json.loads(api.call("GET", "/swarm"))["JoinTokens"]
        for name, role in (("w1", "Worker"), ("w2", "Manager")):
            api_of(layout, name).call("POST", "/swarm/leave")
            api.call("DELETE", f"/nodes/{name}?force=1")
            join_request = {"RemoteAddrs": ["hive.test:2377"], "JoinToken": tokens[role]}
            api_of(layout, name).call("POST", "/swarm/join", join_request)
        hosts.write_text("198.18.0.41 hive.test\n")
        move(layout, layout.nodes)
        assert_recovered(layout)


@requires(TUN)
def test_encrypted_cluster_recovers_when_running_nodes_change_address() -> None:
    """First the worker moves, then the only manager, and then both at once."""
    with local_cluster(short_directory(), managers=1, workers=1) as layout:
        api, worker = api_of(layout, "m1"), api_of(layout, "w1")
        encrypted_ingress(api)
        identities = {node.id for node in api.nodes().values()}

        m1, w1 = LocalCluster.of(layout).nodes
        for node, new in ((w1, "198.18.0.42"), (m1, "198.18.0.41")):
            node.change_address(new)
            node.wait_until_registered(m1)
            assert_recovered(layout)
        join_request = {"RemoteAddrs": ["198.18.0.51"]}
        with pytest.raises(ClusterError, match="already part of a swarm"):
            worker.call("POST", "/swarm/join", join_request)

        with w1.daemon_hung():  # one packet between the two changes would reunite the nodes
            w1.change_address("198.18.0.52")
            m1.change_address("198.18.0.51")
        m1.wait_until_registered(m1)
        wait_until(
            "doctor names the remedy",
            lambda: b"hivewire swarm join" in worker.call("GET", "/hivewire/doctor"),
        )
        worker.call("POST", "/swarm/join", join_request)
        w1.wait_until_registered(m1)
        assert_recovered(layout)
        assert {node.id for node in api.nodes().values()} == identities


@pytest.mark.promise("nat")
@requires(TUN)  # a new cluster is encrypted
def test_manager_runs_tasks_without_reaching_its_advertised_address() -> None:
    with local_cluster(short_directory(), managers=1, workers=0) as layout:
        api = api_of(layout, "m1")
        for listen, advertised in (
            ("0.0.0.0:2377", "198.18.0.77"),
            ("0.0.0.0:2477", "127.0.0.1:2377"),
        ):
            api.call("POST", "/swarm/leave?force=1")
            api.call("POST", "/swarm/init", {"ListenAddr": listen, "AdvertiseAddr": advertised})
            create_web(api, replicas=1, port=0)
            assert states(api) == {"m1": "ready"}
            assert api.call("GET", "/hivewire/nodes/m1/_ping") == b"OK"
