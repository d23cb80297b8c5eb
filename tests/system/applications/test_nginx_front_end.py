"""Hostnames behind nginx, set up as in `docs/guides/https.md`, and a listed cloud subnet.

The tests share one cluster and depend on their order.
"""

import gzip
import http.client
import json
import shlex
import subprocess
import threading
from collections import Counter
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from ipaddress import ip_address
from itertools import count, product

import pytest

from dataplane.addressing import PROXY_SUBNET
from tests.e2e.lab import wait_until
from tests.support.prerequisites import program, requires
from tests.system.applications.http_servers import PYTHON
from tests.system.applications.lab import SUBNET, Lab, running_lab
from tests.unit.dataplane.proxy.authority import authority

pytestmark = [requires(program("nginx"), program("haproxy"))]
_KEEP = 'proxy_http_version 1.1; proxy_set_header Connection "";'
LINKS = {
    8001: "proxy_pass http://clear;",
    8002: "proxy_pass https://secure;",
    8003: f"proxy_pass http://clear; {_KEEP}",
    8004: f"proxy_pass https://secure; {_KEEP}",
}
"""How nginx connects to the nodes, by its own port. By default, it uses HTTP/1.0 and no SNI."""
_SERVER = """
import http.server, json, os
class Echo(http.server.BaseHTTPRequestHandler):
    protocol_version, wbufsize = "HTTP/1.1", -1
    def do_GET(self):
        seen = {"task": os.environ["HIVEWIRE_TASK_NAME"], "peer": self.client_address[0]}
        body = json.dumps({**seen, "visitor": self.headers["X-Forwarded-For"]}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *_):
        pass
http.server.ThreadingHTTPServer(("0.0.0.0", 80), Echo).serve_forever()
"""
_IMPOSTOR = """
import http.client, ssl, sys
for address in sys.argv[1:]:
    context = ssl._create_unverified_context()
    client = http.client.HTTPConnection(address, 443, 10)
    client.connect()
    client.sock = context.wrap_socket(client.sock, server_hostname="plain.shop.test")
    client.request("GET", "/", headers={"Host": "plain.shop.test", "X-Forwarded-For": "192.0.2.1"})
    print(client.getresponse().read().decode())
"""
PLAIN, ROUTED = "plain.shop.test", "routed.shop.test"


def get(port: int, host: str, visitor: str) -> dict[str, str]:
    """Return what the task has seen of a request that claims to be from someone else."""
    headers = {"Host": host, "X-Forwarded-For": "192.0.2.1", "Accept-Encoding": "gzip"}
    with closing(http.client.HTTPConnection("127.0.0.1", port, 30, (visitor, 0))) as connection:
        connection.request("GET", "/", headers=headers)
        response = connection.getresponse()
        body = response.read()
    if response.status != 200:
        return {"status": str(response.status)}
    return json.loads(gzip.decompress(body) if response.getheader("Content-Encoding") else body)


def nginx_config(lab: Lab, directory: str) -> str:
    lines = [f"daemon off; master_process off; pid {directory}/pid; events {{}} http {{"]
    lines += ["access_log off; proxy_next_upstream off;"]  # a retry would hide a lost request
    for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"):
        lines += [f"{kind}_temp_path {directory};"]
    for name, port in (("clear", 80), ("secure", 443)):
        servers = " ".join(f"server {it.address}:{port} max_fails=0;" for it in lab.nodes)
        lines += [f"upstream {name} {{ {servers} keepalive 8; }}"]
    for port, link in LINKS.items():
        lines += [f"server {{ listen 127.0.0.1:{port}; location / {{ {link}"]
        lines += ["proxy_set_header Host $host;"]
        lines += ["proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; } }"]
    return "\n".join([*lines, "}"])


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Generator[Lab]:
    pair, config = authority().issue("*.shop.test"), tmp_path_factory.mktemp("nginx") / "config"
    server = shlex.join(["host", PYTHON, "-ISc", _SERVER])
    with running_lab(workers=1) as lab:
        m1 = lab["m1"]
        m1.docker("secret create pair -", stdin=(pair.chain + pair.key).decode())
        m1.docker("network create --driver overlay shop")
        trusted = f"--label hivewire.https.trusted-proxies={SUBNET}.0/24,10.0.0.0/8"
        for name, options in (("plain", f" {trusted}"), ("routed", ",compress=true")):
            publish = f"--publish target=80,tls=pair,host={name}.shop.test{options}"
            m1.hivewire(f"service create --name {name} --replicas 2 {publish} {server}")
        config.write_text(nginx_config(lab, str(config.parent)))
        with subprocess.Popen(["nginx", "-e", "stderr", "-c", config]) as front:
            try:
                requests = list(product(LINKS, (PLAIN, ROUTED), ("127.0.1.1", "127.0.1.2")))
                wait_until("all links work", lambda: all("task" in get(*it) for it in requests))
                yield lab
            finally:
                front.kill()


@pytest.mark.usefixtures("lab")
def test_task_sees_the_visitor_and_a_private_peer() -> None:
    for port, host, visitor in product(LINKS, (PLAIN, ROUTED), ("127.0.1.7", "127.0.1.8")):
        seen = get(port, host, visitor)
        assert (seen["task"].partition(".")[0], seen["visitor"]) == (host.split(".")[0], visitor)
        assert ip_address(seen["peer"]) in PROXY_SUBNET


@pytest.mark.parametrize("network", ["shop", "host"])
def test_task_in_a_listed_network_cannot_claim_an_address(lab: Lab, network: str) -> None:
    m1, name = lab["m1"], f"impostor-{network}"
    command = shlex.join([PYTHON, "-ISc", _IMPOSTOR, *(it.address for it in lab.nodes)])
    job = f"--name {name} --mode replicated-job --network {network}"
    m1.hivewire(f"service create {job} host {command}")
    lines = m1.hivewire(f"service logs --raw {name}").splitlines()
    visitors = [json.loads(line)["visitor"] for line in lines]
    assert len(visitors) == len(lab.nodes)
    assert "192.0.2.1" not in visitors


def test_no_request_fails_during_scaling_an_update_and_a_drain(lab: Lab) -> None:
    m1, stop = lab["m1"], threading.Event()

    def send(port: int) -> Counter[str]:
        results = Counter[str]()
        for number in count():
            if stop.wait(0.1):
                break
            visitor = f"127.0.1.{number % 50 + 1}"
            seen = get(port, ROUTED if number % 10 < 5 else PLAIN, visitor)
            is_right = seen.get("visitor") == visitor and ip_address(seen["peer"]) in PROXY_SUBNET
            results["ok" if is_right else f"{port}: {seen}"] += 1
        return results

    with ThreadPoolExecutor(len(LINKS)) as executor:
        clients = [executor.submit(send, port) for port in LINKS]
        try:
            m1.hivewire("service scale plain=3")
            m1.hivewire("service scale plain=2")
            m1.hivewire("service update --force plain")
            m1.hivewire("node update --availability drain w1")
            wait_until("w1 has no task", lambda: not lab["w1"].has_sandboxes())
            stop.wait(12)  # until w1 forwards its connections
            m1.hivewire("node update --availability active w1")
            m1.hivewire("service update --force routed")
        finally:
            stop.set()
        results = sum((client.result() for client in clients), Counter[str]())
    assert set(results) == {"ok"}, results
