"""The probe that ends every recovery test, for local clusters and for the applications lab.

A node that is Ready, and whose old tasks still answer, may be unable to start a task or to reach a
new one. Only a new service shows that.
"""

from __future__ import annotations

import json
import subprocess
import sys
import uuid
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial

from cluster.local import whoami
from cluster.local.layout import Layout
from cluster.model.errors import ClusterError
from deploy.demo.api import Api
from tests.applications.lab import Lab
from tests.e2e.lab import api_of, namespaces, supervisor_of, wait_until

_CLIENT_SCRIPT = """
import socket, sys
for _ in range(int(sys.argv[3])):
    with socket.create_connection((sys.argv[1], int(sys.argv[2])), 2) as connection:
        connection.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n")
        print(connection.makefile().read())
"""


def assert_recovered(
    cluster: Layout | Lab, *, without: Collection[str] = (), network: str = ""
) -> None:
    """Assert that a new task starts on each active node, is reached through each, and is removed.

    Every node of `node ls` that is neither paused nor drained must become Ready. Each is contacted
    at the address that it has registered. In a `Lab`, the registry must be reachable.

    Args:
        cluster: A local cluster or an applications lab.
        without: Hostnames of the nodes that are expected to stay down.
        network: An existing overlay network to attach the tasks to.
    """
    api = wait_until("a manager answers", partial(_manager, cluster, without))
    addresses = wait_until("all active nodes are ready", partial(_addresses, api, without))
    name = f"recovered-{uuid.uuid4().hex[:8]}"
    spec = {
        "Name": name,
        "Mode": {"Global": dict[str, object]()},
        "TaskTemplate": {
            "ContainerSpec": _container_spec(cluster),
            "Placement": {"Constraints": [f"node.hostname!={it}" for it in without]},
            "Networks": [{"Target": it} for it in [network] if it],
        },
        "EndpointSpec": {"Ports": [{"Protocol": "tcp", "TargetPort": 80}]},
    }
    wait_until("the probe is created", partial(api.call, "POST", "/services/create", spec))
    try:
        tasks = wait_until(
            "a new task runs on each node", partial(_tasks, api, name, addresses.keys())
        )
        (port,) = json.loads(api.call("GET", f"/services/{name}"))["Endpoint"]["Ports"]
        for address in addresses.values():
            wait_until(
                f"all new tasks answer through {address}",
                partial(_all_answer, cluster, address, port["PublishedPort"], tasks),
            )
    finally:
        api.call("DELETE", f"/services/{name}")
    wait_until(
        "the new tasks are removed",
        lambda: tasks.isdisjoint(it["ID"] for it in json.loads(api.call("GET", "/tasks"))),
    )


def _manager(cluster: Layout | Lab, without: Collection[str]) -> Api:
    for name in [node.name for node in cluster.nodes if node.name not in without]:
        api = cluster[name].api if isinstance(cluster, Lab) else api_of(cluster, name)
        with suppress(ClusterError, OSError):
            if json.loads(api.call("GET", "/info"))["Swarm"]["ControlAvailable"]:
                return api
    raise ClusterError("no node is an active manager")


def _addresses(api: Api, without: Collection[str]) -> Mapping[str, str]:
    """Return the active nodes' addresses by node ID. Raises `ClusterError` if one is not Ready."""
    active = [
        node
        for node in json.loads(api.call("GET", "/nodes"))
        if node["Spec"]["Availability"] == "active"
        and node["Description"]["Hostname"] not in without
    ]
    ready = [node for node in active if node["Status"]["State"] == "ready"]
    # By hostname, because a host that left and joined again is also listed with its former ID.
    missing = {it["Description"]["Hostname"] for it in active}
    missing -= {it["Description"]["Hostname"] for it in ready}
    if missing:
        raise ClusterError(f"not ready: {sorted(missing)}")
    return {node["ID"]: node["Status"]["Addr"] for node in ready}


def _container_spec(cluster: Layout | Lab) -> Mapping[str, object]:
    """Return the spec of an HTTP server on port 80 whose response contains its task ID."""
    if isinstance(cluster, Lab):
        return {"Image": "recovery-probe", "Hostname": "{{.Task.ID}}"}
    return {
        "Image": "host",
        "Command": [sys.executable, "-I", "-S", whoami.__file__, "80"],
        "User": "0" if cluster.is_host_writable else "",
    }


def _tasks(api: Api, service: str, nodes: Collection[str]) -> set[str]:
    """Return the IDs of the running tasks. Raises `ClusterError` if one of `nodes` has none."""
    running = {task.node: task.id for task in api.running(service)}
    if missing := set(nodes) - running.keys():
        tasks = json.loads(api.call("GET", "/tasks"))
        errors = {task["Status"].get("Err", "") for task in tasks} - {""}
        raise ClusterError(f"no task on {sorted(missing)}; errors of all tasks: {sorted(errors)}")
    return {running[node] for node in nodes}


def _all_answer(cluster: Layout | Lab, address: str, port: int, tasks: Collection[str]) -> bool:
    """Return whether two rounds of requests succeed and reach all tasks."""
    command = [sys.executable, "-I", "-S", "-c", _CLIENT_SCRIPT]
    command += [address, str(port), str(2 * len(tasks))]
    if isinstance(cluster, Layout):
        command = ["nsenter", f"--target={supervisor_of(cluster)}", *namespaces(), *command]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ConnectionError(done.stderr.strip().rpartition("\n")[2])
    return all(task in done.stdout for task in tasks)
