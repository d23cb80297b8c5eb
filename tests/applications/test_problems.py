"""Faults on a worker appear in every report of the manager, and disappear when they end."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.applications.lab import Lab, Node, running_lab
from tests.chaos.traffic_faults import broken_link
from tests.deadlines import PROMPT_S
from tests.e2e.lab import wait_until
from tests.recovery import assert_recovered

LISTENER = "import socket; s = socket.create_server(('', 8090)); print(flush=True); input()"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab(workers=1) as made:
        made["m1"].docker("network create -d overlay shop")
        made["m1"].docker("service create -d --name web --mode global --network shop nginx")
        made["m1"].wait_running("web", 2)
        yield made


def kinds(node: Node) -> set[str]:
    metrics = node.api.call("GET", "/metrics").decode()
    return set(re.findall(r'hivewire_problems\{kind="([\w-]+)".*\} [1-9]', metrics))


def dns_sidecar(node: Node) -> psutil.Process:
    """Return the DNS sidecar in the PID namespace of a simulated host."""
    (found,) = (
        it
        for it in psutil.process_iter(["cmdline"])
        if "dataplane.dns.sidecar" in (it.info["cmdline"] or ())
        and Path(f"/proc/{it.pid}/ns/pid").samefile(f"/proc/{node.pid}/ns/pid")
    )
    return found


def assert_named(lab: Lab, kind: str, listing: str) -> str:
    """Wait for a problem, check that all reports of the manager have it, and return its text."""
    m1 = lab["m1"]
    wait_until(f"the manager knows {kind}", lambda: kind in kinds(m1), seconds=60)
    findings = json.loads(m1.api.call("GET", "/hivewire/doctor"))
    text: str = next(it["Text"] for it in findings if it["Check"] == kind)
    words = " ".join(text.partition(". ")[0].split()[2:5])
    assert words in m1.hivewire(listing)
    assert words in m1.hivewire("top --once")
    return text


def assert_no_problem(lab: Lab) -> None:
    wait_until("no node has a problem", lambda: not any(map(kinds, lab.nodes)), seconds=90)
    assert "PROBLEM" not in lab["m1"].hivewire("service ls") + lab["m1"].hivewire("node ls")


def test_healthy_cluster_has_no_problem(lab: Lab) -> None:
    assert [kinds(node) for node in lab.nodes] == [set(), set()]
    assert "on a manager for the whole cluster" in lab["w1"].hivewire("doctor")
    assert "on a manager for the whole cluster" not in lab["m1"].hivewire("doctor")


def test_sidecar_that_cannot_start_and_occupied_port_are_named(lab: Lab) -> None:
    w1, log = lab["w1"], "/run/hivewire/dns.log"
    with w1.spawn(sys.executable, "-c", LISTENER) as listener:
        assert listener.stdout
        listener.stdout.readline()
        lab["m1"].docker("service update -d --publish-add 8090:80 web")
        w1.run(f"rm {log}; mkdir {log}")
        dns_sidecar(w1).kill()
        wait_until(
            "both are known",
            lambda: kinds(w1) >= {"sidecar-failed", "port-taken"},
            seconds=PROMPT_S,
        )
        assert "w1 cannot start or configure its DNS" in assert_named(
            lab, "sidecar-failed", "node ls"
        )
        wait_until(
            "the manager knows the port", lambda: "port-taken" in kinds(lab["m1"]), seconds=PROMPT_S
        )
        w1.run(f"rmdir {log}")
    assert_no_problem(lab)
    assert_recovered(lab)


def test_crash_loop_is_named(lab: Lab) -> None:
    lab["m1"].docker("service create -d --name bad --restart-delay 30s alpine sh -c 'exit 3'")
    assert "non-zero exit (3)" in assert_named(lab, "replica-failed", "service ls")
    lab["m1"].docker("service rm bad")
    assert_no_problem(lab)


def test_blocked_control_port_is_named_on_both_sides(lab: Lab) -> None:
    with broken_link(lab, "w1", "m1", match="tcp dport 2377"):
        wait_until("the worker knows", lambda: "no-manager" in kinds(lab["w1"]), seconds=60)
        assert "control port" in assert_named(lab, "no-report", "node ls")
    assert_no_problem(lab)
    assert_recovered(lab)


def test_node_that_is_down_is_named(lab: Lab) -> None:
    lab["w1"].power_off()
    assert "node w1 is down" in assert_named(lab, "node-down", "node ls")
    lab["w1"].power_on()
    assert_no_problem(lab)
    assert_recovered(lab)
