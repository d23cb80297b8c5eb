"""The CNI plugin follows the specification when it is called directly, as by any runtime."""

import json
import shlex
from collections.abc import Generator
from typing import Any

import pytest

from tests.e2e.lab import wait_until
from tests.system.applications.lab import Lab, Node
from tests.system.guests.guest import NETWORK, attachment, attachment_names
from tests.system.guests.podman import install_plugin

pytestmark = [pytest.mark.promise("guests"), pytest.mark.smoke]


def call(node: Node, command: str, container: str, *, status: int = 0, **config: object) -> Any:
    """Call the plugin for a container that is named `db`, and whose ID names its namespace."""
    document = json.dumps({"cniVersion": "1.0.0", "name": NETWORK, "type": "hivewire", **config})
    environment = f"CNI_COMMAND={command} CNI_CONTAINERID={container} CNI_IFNAME=net1"
    if command != "DEL":
        environment += f" CNI_NETNS=/run/netns/{container} CNI_ARGS=K8S_POD_NAME=db"
    script = f"echo {shlex.quote(document)} | env -i {environment} {install_plugin(node, 'cni')}"
    return json.loads(node.run(script, status=status) or "null")


@pytest.fixture(autouse=True)
def namespaces(lab: Lab) -> Generator[None]:
    for node in lab.nodes:
        node.run("ip netns add one; ip netns add two")
    yield
    for node in lab.nodes:
        node.run("ip -all netns delete")
    wait_until("guests end with their namespaces", lambda: not attachment_names(lab["m1"]))


def test_add_check_and_del_are_idempotent(lab: Lab) -> None:
    worker = lab["w1"]
    loopback = {"address": "127.0.0.1/8", "interface": 0}
    previous = {"interfaces": [{"name": "lo"}], "ips": [loopback]}
    result = call(worker, "ADD", "one", prevResult=previous)
    found = attachment(worker, "db")
    assert result["ips"] == [
        loopback,
        {"address": found["Address"], "gateway": "10.9.0.1", "interface": 1},
    ]
    assert result["dns"] == {"nameservers": ["10.9.0.1"]}
    assert result["routes"] == [{"dst": "0.0.0.0/0", "gw": "10.9.0.1"}]
    shown = worker.run("ip -netns one address show net1")
    assert found["Address"] in shown
    assert result["interfaces"][1]["mac"] in shown
    assert call(worker, "ADD", "one", prevResult=previous) == result
    assert call(worker, "CHECK", "one", prevResult=result) is None
    assert call(worker, "CHECK", "one", prevResult=previous, status=1)["code"] == 101
    assert call(worker, "DEL", "one") is None
    assert "net1" not in worker.run("ip -netns one link")
    assert call(worker, "DEL", "one") is None
    assert call(worker, "CHECK", "one", prevResult=result, status=1)["code"] == 3


@pytest.mark.parametrize("part", ["address", "route"])
def test_check_fails_until_a_flushed_interface_is_added_again(lab: Lab, part: str) -> None:
    worker = lab["w1"]
    result = call(worker, "ADD", "one")
    worker.run(f"ip -netns one {part} flush dev net1")
    wait_until("it is noticed", lambda: attachment(worker, "db")["Error"])
    assert f"lost its {part}" in call(worker, "CHECK", "one", prevResult=result, status=1)["msg"]
    assert call(worker, "CHECK", "one", prevResult=call(worker, "ADD", "one")) is None


def test_containers_with_the_same_name_or_id_are_independent(lab: Lab) -> None:
    manager, worker = lab["m1"], lab["w1"]
    containers = [(manager, "one"), (manager, "two"), (worker, "one")]
    results = [call(node, "ADD", id_) for node, id_ in containers]
    assert len({result["ips"][0]["address"] for result in results}) == 3
    call(manager, "DEL", "one")
    call(manager, "DEL", "one")
    for (node, id_), result in zip(containers[1:], results[1:], strict=True):
        call(node, "CHECK", id_, prevResult=result)


def test_port_is_bound_to_its_host_address(lab: Lab) -> None:
    mappings = [{"hostPort": 8086, "containerPort": 80, "protocol": "tcp", "hostIP": "127.0.0.1"}]
    call(lab["w1"], "ADD", "one", runtimeConfig={"portMappings": mappings})
    (port,) = attachment(lab["w1"], "db")["Ports"]
    assert (port["PublishedPort"], port["Addresses"]) == (8086, ["127.0.0.1"])


def test_add_reports_an_unknown_network(lab: Lab) -> None:
    error = call(lab["w1"], "ADD", "one", network="missing", status=1)
    assert "network missing not found" in error["msg"]
