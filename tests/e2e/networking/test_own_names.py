"""Tasks use the names of services and replicas as containers do under Compose."""

import json
import socket
import sys
from contextlib import suppress
from ipaddress import ip_interface

import pytest

from cluster.formats.local_cluster import Layout
from deploy.demo.api import Api
from tests.e2e.lab import wait_until
from tests.support.prerequisites import LOCAL_CLUSTER, requires

pytestmark = [pytest.mark.promise("own-name"), requires(LOCAL_CLUSTER)]
PYTHON = [sys.executable, "-I", "-S", "-c"]
PORT = 8172
ANY_ADDRESS = ""
SERVER = """
import contextlib, socket, sys
server = socket.create_server((sys.argv[1], 80))
print("LISTENING", socket.gethostname(), flush=True)
while True:
    with server.accept()[0] as client, contextlib.suppress(OSError):
        client.sendall(socket.gethostname().encode())
"""
CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], 80), 2)"
CLIENT = """
import contextlib, socket, sys, time
while True:
    with contextlib.suppress(OSError), socket.create_connection((sys.argv[1], 80), 2) as made:
        print("REACHED", made.getpeername()[0], made.recv(64).decode(), flush=True)
    time.sleep(0.2)
"""


@pytest.fixture(scope="module")
def api(layout: Layout) -> Api:
    made = Api(layout.socket(layout.nodes[0]))
    made.call("POST", "/networks/create", {"Name": "names"})
    return made


def template(script: str, argument: str, **container: object) -> dict[str, object]:
    command = {"Image": "host", "Command": [*PYTHON, script, argument]}
    return {"ContainerSpec": {**command, **container}, "Networks": [{"Target": "names"}]}


def create(api: Api, name: str, task: dict[str, object], **spec: object) -> None:
    api.call("POST", "/services/create", {"Name": name, "TaskTemplate": task, **spec})


def remove(api: Api, *names: str) -> None:
    for name in names:
        api.call("DELETE", f"/services/{name}")


def logged(api: Api, name: str, marker: str) -> list[list[str]]:
    """Return the words after `marker` in each line of a service's log."""
    log = api.call("GET", f"/services/{name}/logs?stdout=1").decode(errors="replace")
    return [line.partition("\n")[0].split() for line in log.split(marker)[1:]]


def vip_of(api: Api, name: str) -> str:
    (vip,) = json.loads(api.call("GET", f"/services/{name}"))["Endpoint"]["VirtualIPs"]
    return str(ip_interface(vip["Addr"]).ip)


def test_members_that_need_each_other_become_healthy(api: Api) -> None:
    def member(peer: str) -> dict[str, object]:
        check = {"Test": ["CMD", *PYTHON, CONNECT, peer], "Interval": 500_000_000, "Retries": 1000}
        return template(SERVER, ANY_ADDRESS, Healthcheck=check)

    create(api, "left", member("right"))
    create(api, "right", member("left"))
    wait_until("both are healthy", lambda: api.running("left") and api.running("right"))
    remove(api, "left", "right")


def test_published_port_waits_while_the_vip_leads_to_a_starting_task(
    api: Api, layout: Layout
) -> None:
    check = {"Test": ["CMD", "false"], "Retries": 1000}
    ports = {"Ports": [{"TargetPort": 80, "PublishedPort": PORT}]}
    server = template(SERVER, ANY_ADDRESS, Healthcheck=check)
    create(api, "unready", server, EndpointSpec=ports)
    create(api, "early", template(CLIENT, "unready"))
    wait_until("the starting task is reached", lambda: logged(api, "early", "REACHED"))
    for node in layout.nodes:
        # The forwarder of a local cluster accepts a connection before the node refuses it.
        with (
            suppress(ConnectionError),
            socket.create_connection((node.host_address, PORT), 5) as made,
        ):
            assert not made.recv(64)
    remove(api, "unready", "early")


def test_only_replica_binds_to_the_name_of_its_service(api: Api) -> None:
    server = template(SERVER, "broker")
    create(api, "broker", server, UpdateConfig={"Order": "start-first"})
    create(api, "producer", template(CLIENT, "broker"))

    def reached() -> list[list[str]]:
        return logged(api, "producer", "REACHED")

    wait_until("the server is reached", reached)
    api.update("services", "broker", TaskTemplate={**server, "ForceUpdate": 1})
    wait_until("its successor is reached", lambda: len({tuple(it) for it in reached()}) == 2)
    assert {address for address, *_ in reached()} == {vip_of(api, "broker")}
    remove(api, "broker", "producer")


def test_kept_hostname_leads_to_the_next_task_of_a_bound_replica(api: Api) -> None:
    mounts = [{"Type": "volume", "Source": "queues", "Target": "/mnt"}]
    server = template(SERVER, ANY_ADDRESS, Mounts=mounts)
    create(api, "queue", server)
    ((hostname,),) = wait_until("the server listens", lambda: logged(api, "queue", "LISTENING"))
    api.update("services", "queue", TaskTemplate={**server, "ForceUpdate": 1})
    wait_until("its successor listens", lambda: len(logged(api, "queue", "LISTENING")) == 2)
    assert logged(api, "queue", "LISTENING") == [[hostname], [hostname]]

    create(api, "peer", template(CLIENT, hostname))
    (_, answer), *_ = wait_until("the peer reaches it", lambda: logged(api, "peer", "REACHED"))
    assert answer == hostname
    remove(api, "queue", "peer")
