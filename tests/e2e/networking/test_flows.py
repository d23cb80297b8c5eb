"""`network flows` lists exactly the calls of a stack, and its labels admit only those."""

import json
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner, Result

from cluster.cli.root import main
from cluster.formats.local_cluster import Layout
from cluster.local import whoami
from tests.e2e import lab
from tests.e2e.networking.guests import sandbox_of
from tests.support.prerequisites import LOCAL_CLUSTER, requires

pytestmark = [requires(LOCAL_CLUSTER), pytest.mark.slow]
NODES = {"web": "m1", "api": "w1", "worker": "m1", "db": "w2", "intruder": "w1"}
CALLS = {("web", "api"): 20, ("api", "db"): 7, ("worker", "db"): 3}
PYTHON = [sys.executable, "-I", "-S"]
CONNECT = """
import socket, sys
address, opened = socket.gethostbyname(sys.argv[1]), 0
for port in eval(sys.argv[2]):
    with socket.socket() as client:
        client.settimeout(10)
        opened += client.connect_ex((address, port)) == 0
print(opened)
"""


def hivewire(layout: Layout, *arguments: str) -> Result:
    host = f"unix://{layout.socket(layout.node('m1'))}"
    result = CliRunner().invoke(main, ["-H", host, *arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result


def connect(layout: Layout, source: str, destination: str, ports: str) -> int:
    """Return how many of the ports in a Python expression accept a connection."""
    place = sandbox_of(layout, NODES[source], f"shop_{source}")
    address = lab.wait_until("the name resolves", lambda: place.resolve(destination))[0]
    return int(place.run(f"{' '.join(PYTHON)} -c '{CONNECT}' {address} '{ports}'"))


def rows(layout: Layout, *options: str) -> dict[tuple[str, ...], int]:
    lines = hivewire(layout, "network", "flows", "--format=json", *options).stdout.splitlines()
    return {
        tuple(it[key] for key in ("Source", "Destination", "Port", "Verdict")): int(
            it["Connections"]
        )
        for it in map(json.loads, lines)
    }


def service(name: str, node: str) -> dict[str, Any]:
    return {
        "image": "host",
        "command": [*PYTHON, whoami.__file__, "80"],
        "ports": ["8080:80"] if name == "web" else [],
        "deploy": {"placement": {"constraints": [f"node.hostname=={node}"]}},
    }


def test_suggested_labels_admit_exactly_the_observed_calls(tmp_path: Path) -> None:
    stack, labels = tmp_path / "stack.yml", tmp_path / "labels.yml"
    stack.write_text(json.dumps({"services": {it: service(it, NODES[it]) for it in NODES}}))
    with lab.local_cluster(lab.short_directory(), managers=1, workers=2) as layout:
        hivewire(layout, "stack", "deploy", "-c", str(stack), "shop")
        for (source, destination), times in CALLS.items():
            place = sandbox_of(layout, NODES[source], f"shop_{source}")
            lab.wait_until("it has a backend", lambda: place.resolve(f"tasks.{destination}"))  # noqa: B023
            assert connect(layout, source, destination, f"[80] * {times}") == times
        lab.responding_task(layout, layout.node("m1"))
        expected: dict[tuple[str, ...], int] = {
            (f"shop_{a}", f"shop_{b}", "80/tcp", "allowed"): n for (a, b), n in CALLS.items()
        }
        expected["(ingress)", "shop_web", "80/tcp", "allowed"] = 1
        assert rows(layout) == expected

        # The history outlives both the caller's and the destination's tasks.
        hivewire(layout, "service", "update", "--force", "--update-monitor=0.1s", "shop_api")
        assert rows(layout) == expected
        suggested = hivewire(layout, "network", "flows", "--suggest")
        assert not suggested.stderr
        found = yaml.safe_load(suggested.stdout)["services"]
        assert {name: it["deploy"]["labels"] for name, it in found.items()} == {
            name: {"hivewire.allow": allowed, "hivewire.egress": ""}
            for name, allowed in (
                dict.fromkeys(NODES, "") | {"api": "web", "db": "api,worker"}
            ).items()
        }

        labels.write_text(suggested.stdout)
        hivewire(layout, "stack", "deploy", f"-c{stack}", f"-c{labels}", "shop")
        database = sandbox_of(layout, NODES["db"], "shop_db")
        lab.wait_until("db has its policy", lambda: "_filter" in database.run("nft list tables"))
        for source, destination in CALLS:
            assert connect(layout, source, destination, "[80] * 5") == 5
        assert lab.responding_task(layout, layout.node("w2"))
        assert connect(layout, "intruder", "db", "[80] * 2") == 0
        assert not sandbox_of(layout, NODES["db"], "shop_db").resolve("leak.example")
        assert rows(layout, "--denied", "shop_db") == {
            ("shop_intruder", "shop_db", "80/tcp", "denied"): 2,
            ("shop_db", "leak.example", "dns", "denied"): 1,
        }

        assert connect(layout, "intruder", "db", "range(65535, 0, -1)") == 0
        assert connect(layout, "api", "db", "[80]") == 1
        listed = hivewire(layout, "network", "flows", "--denied")
        assert "the records of shop_db.1 are full" in listed.stderr
        assert "shop_intruder tried 3000 ports of shop_db" in listed.stderr
        again = yaml.safe_load(hivewire(layout, "network", "flows", "--suggest").stdout)
        assert again["services"] == found


def test_job_stays_a_named_caller_after_its_tasks_are_deleted(tmp_path: Path) -> None:
    job = service("report", "m1") | {
        "command": [*PYTHON, "-c", "import socket; socket.create_connection(('db', 80))"],
        "triggers": {"schedule": [{"cron": "0 0 1 1 *"}]},
    }
    del job["deploy"]
    stack = tmp_path / "stack.yml"
    stack.write_text(json.dumps({"services": {"db": service("db", "m1")}, "jobs": {"report": job}}))
    with lab.local_cluster(lab.short_directory(), managers=1, workers=0) as layout:
        hivewire(layout, "swarm", "update", "--task-history-limit=1")
        hivewire(layout, "stack", "deploy", "-c", str(stack), "shop")
        for _ in range(3):
            hivewire(layout, "job", "run", "shop_report")
        lab.wait_until(
            "the earlier runs are deleted",
            lambda: len(hivewire(layout, "service", "ps", "-q", "shop_report").stdout.split()) == 1,
        )
        assert rows(layout) == {("shop_report", "shop_db", "80/tcp", "allowed"): 3}

        hivewire(layout, "service", "rm", "shop_report")
        lab.wait_until(
            "its task is deleted",
            lambda: len(json.loads(lab.api_of(layout, "m1").call("GET", "/tasks"))) == 1,
        )
        assert rows(layout) == {("shop_report", "shop_db", "80/tcp", "allowed"): 3}
