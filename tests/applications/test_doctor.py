"""`hivewire doctor` explains faults of a running cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tests.applications.lab import Lab, Node, running_lab
from tests.support.prerequisites import program, requires

RULE = 'iifname != "tailscale0" ip saddr 100.64.0.0/10 drop'
NFT = f"nft 'table inet mine {{ chain input {{ type filter hook input priority 0; {RULE}; }}; }}'"
IPTABLES = """
    iptables -N ts-input; iptables -I INPUT -j ts-input
    iptables -A ts-input -s 100.115.92.0/23 ! -i tailscale0 -j RETURN
    iptables -A ts-input -s 100.64.0.0/10 ! -i tailscale0 -j DROP
    iptables -A FORWARD -s 100.64.0.0/10 -o tailscale0 -j DROP
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab(workers=1) as made:
        made["m1"].docker("service create -d --name web --replicas 2 -p 8080:80 nginx")
        made["m1"].wait_running("web", 2)
        yield made


def problems(node: Node) -> list[str]:
    findings = json.loads(node.api.call("GET", "/hivewire/doctor"))
    return [it["Text"] for it in findings if it["Severity"] == "error"]


@requires(program("iptables"), program("curl"))
@pytest.mark.parametrize(
    ("install", "table"), [(NFT, "inet mine"), (IPTABLES, "ip filter")], ids=["nft", "iptables"]
)
def test_doctor_names_tailscales_rule_and_a_remedy(lab: Lab, install: str, table: str) -> None:
    w1 = lab["w1"]
    request = f"curl --noproxy '*' --silent --max-time 1 {w1.address}:8080"
    w1.run(install)
    w1.run(request, status=28)
    (problem,) = problems(w1)
    assert RULE in problem
    assert table in problem

    w1.run(problem.partition("as root: ")[2])
    assert problems(w1) == problems(lab["m1"]) == []
    for _ in range(4):
        w1.run(request)
    w1.run(f"nft delete table {table}")
