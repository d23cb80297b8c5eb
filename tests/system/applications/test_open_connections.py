"""Express and a gRPC server behind hostnames, with Chromium and other clients that stay connected.

The tests share one cluster and depend on their order.
"""

import json
import logging
import shutil
from collections.abc import Generator
from contextlib import ExitStack, closing, suppress
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.addressing import PROXY_SUBNET
from tests.e2e.lab import wait_until
from tests.support.clusters.base import run
from tests.support.prerequisites import HAPROXY, Prerequisite, program, requires
from tests.system.applications.http_servers import GRPC, GRPC_SERVER
from tests.system.applications.lab import GATEWAY, Lab, running_lab
from tests.system.applications.open_clients import (
    HttpsConnection,
    Results,
    chromium,
    count_goaway_races,
    grpc_loop,
    keep_alive_clients,
    running_client,
)
from tests.unit.dataplane.proxy.authority import authority

logger = logging.getLogger(__name__)

APPLICATION = Path(__file__).parent / "express"
EXPRESS = Prerequisite(
    "Express", "`make test-applications` installs it", (APPLICATION / "node_modules").is_dir
)
pytestmark = requires(HAPROXY, GRPC, EXPRESS, program("node"), program("chromium"))
PLAIN, ROUTED, RPC = "plain.shop.test", "routed.shop.test", "rpc.shop.test"
SERVICES = ("plain", "routed", "rpc")
VISITOR = "203.0.113.9"
"""A client on the Internet."""
RUNNING_TASKS = "--no-trunc -f desired-state=running --format {{.Name}}.{{.ID}}"
READY = "--label 'hivewire.ready=test ! -e /tmp/unready'"
RECENT = 18
"""Number of a client's latest results that must show the current tasks."""


def create(lab: Lab, name: str, options: str = "", command: str = "") -> None:
    publish = f"--publish target=80,tls=pair,host={name}.shop.test"
    command = command or f"host {shutil.which('node')} {APPLICATION}/server.js"
    lab["m1"].hivewire(f"service create --name {name} {publish} {READY} {options} {command}")


def login(lab: Lab, hostname: str) -> dict[str, str]:
    """Return what Express reports about the visitor, with its cookie. Empty if that fails."""
    with (
        suppress(OSError, ValueError),
        closing(HttpsConnection(hostname, lab["w1"].address, VISITOR)) as it,
    ):
        it.request("GET", "/login")
        response = it.getresponse()
        return {**json.load(response), "cookie": response.headers.get("Set-Cookie", "")}
    return {}


@pytest.fixture(scope="module")
def lab() -> Generator[Lab]:
    pair = authority().issue("*.shop.test")
    with running_lab() as made:
        run("ip", "address", "add", f"{VISITOR}/32", "dev", "lan")
        for node in made.nodes:
            node.run(f"ip route replace {VISITOR} via {GATEWAY}")
        made["m1"].docker("secret create pair -", stdin=(pair.chain + pair.key).decode())
        create(made, "plain")
        create(made, "routed", "--label hivewire.https.http2=true")
        create(made, "rpc", "--label hivewire.https.backend-protocol=h2", GRPC_SERVER)
        for hostname in (PLAIN, ROUTED):
            wait_until(f"{hostname} is served", partial(login, made, hostname))
        yield made


@pytest.mark.parametrize("hostname", [PLAIN, ROUTED])
def test_login_from_the_internet_sets_a_secure_cookie(lab: Lab, hostname: str) -> None:
    seen = login(lab, hostname)
    assert (seen["protocol"], seen["client"]) == ("https", VISITOR)
    assert "Secure" in seen["cookie"]
    assert IPv4Address(seen["peer"]) in PROXY_SUBNET


@pytest.mark.promise("request-balancing")
def test_no_request_fails_in_scaling_an_update_and_a_drain(lab: Lab, tmp_path: Path) -> None:
    m1, entry, results = lab["m1"], lab["w1"].address, Results()
    (tmp_path / "ca").write_bytes(authority().pem)
    clients = {
        f"{client} {name}.shop.test": name
        for name in SERVICES
        for client in (["gRPC"] if name == "rpc" else ["Chromium", "http.client"])
    }

    def wait_until_balanced(replicas: int, unready_slot: int = 0) -> None:
        def is_balanced(client: str, tasks: set[str]) -> bool:
            return set(results.by_client[client][-RECENT:]) == tasks

        for client, service in clients.items():
            listed = m1.docker(f"service ps {RUNNING_TASKS} {service}")
            tasks = set(listed.split())
            assert len(tasks) == replicas
            tasks = {task for task in tasks if f".{unready_slot}." not in task}
            wait_until(f"{client} uses {tasks}", partial(is_balanced, client, tasks))

    def count_closed_websockets() -> int:
        return sum(it.count("websocket closed") for it in results.by_client.values())

    with ExitStack() as stack:
        browser = chromium(f"https://{PLAIN}/?also={ROUTED}", entry, tmp_path / "profile")
        stack.enter_context(running_client(results, "Chromium", browser))
        stack.enter_context(running_client(results, "gRPC", grpc_loop(RPC, entry, tmp_path / "ca")))
        for hostname in (PLAIN, ROUTED):
            stack.enter_context(keep_alive_clients(results, hostname, entry, VISITOR))
        wait_until_balanced(1)

        m1.docker(f"service scale {' '.join(f'{it}=3' for it in SERVICES)}")
        wait_until_balanced(3)
        for service in SERVICES:
            m1.hivewire(f"exec {service}.1 touch /tmp/unready")
        wait_until_balanced(3, unready_slot=1)
        assert count_closed_websockets() == 0

        for service in SERVICES:
            m1.hivewire(f"service update --force --update-monitor 1s {service}")
        wait_until_balanced(3)

        m1.docker("node update --availability drain w1")
        wait_until("w1 has no tasks", lambda: not lab["w1"].has_task_processes())
        stopped = b"\nhivewire_haproxy_running 0"
        wait_until("w1 only forwards", lambda: stopped in lab["w1"].api.call("GET", "/metrics"))
        m1.docker(f"service scale {' '.join(f'{it}=2' for it in SERVICES)}")
        wait_until_balanced(2)
        failures = results.failures()
    for client, found in results.by_client.items():
        logger.info("%s: %d of %d failed", client, len(failures.get(client, ())), len(found))
    unsent = ["failed Failed to fetch"] * count_goaway_races(tmp_path / "profile")
    assert failures == ({f"Chromium {ROUTED}": unsent} if unsent else {})


def test_label_selects_the_client_address_and_a_recreated_service_keeps_it(lab: Lab) -> None:
    def has_client_peer(hostname: str) -> bool:
        return login(lab, hostname).get("peer") == VISITOR

    m1 = lab["m1"]
    for service, hostname in (("plain", PLAIN), ("routed", ROUTED)):
        m1.docker(f"service update -d --label-add hivewire.https.peer=client {service}")
        wait_until(f"{service} sees the visitor", partial(has_client_peer, hostname))
    m1.docker("service rm plain")
    wait_until("the hostname is gone", lambda: not login(lab, PLAIN))
    create(lab, "plain")
    assert wait_until("the hostname is served", partial(login, lab, PLAIN))["peer"] == VISITOR
