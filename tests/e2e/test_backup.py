"""A backup is restored on another host with a different address, and the workers reconnect."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from cluster.local.control import ControlRequest, send_request
from cluster.local.layout import Layout
from cluster.volumes.catalog import data_directory
from deploy.demo.api import Api
from tests.deadlines import PROMPT_S
from tests.e2e.lab import (
    api_of,
    create_web,
    local_cluster,
    responding_task,
    short_directory,
    states,
    wait_until,
)
from tests.e2e.test_damage import hivewire as run
from tests.e2e.test_lost_quorum import join_tokens, preserved_state
from tests.prerequisites import LOCAL_CLUSTER, requires
from tests.recovery import assert_recovered

REPLICAS = 3
pytestmark = [requires(LOCAL_CLUSTER), pytest.mark.slow]


def serves(layout: Layout, api: Api) -> bool:
    """Return whether the worker's published port reaches exactly the running tasks."""
    running = {task.id for task in api.running("web")}
    asked = {responding_task(layout, layout.node("w1")) for _ in range(2 * REPLICAS)}
    return len(running) == REPLICAS and asked == running


def swarm(layout: Layout, node: str, *arguments: str) -> str:
    """Run `hivewire swarm` against a node, and return its output."""
    done = subprocess.run(
        [sys.executable, "-m", "cluster.cli.main", "swarm", *arguments],
        env={**os.environ, "DOCKER_HOST": f"unix://{layout.socket(layout.node(node))}"},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout + done.stderr


def test_only_manager_is_restored_on_another_host(tmp_path: Path) -> None:
    with local_cluster(short_directory(), managers=1, workers=2) as layout:
        hivewire = partial(swarm, layout)
        create_web(api_of(layout, "m1"), replicas=REPLICAS, port=8080)
        before = preserved_state(api_of(layout, "m1"))
        tokens = join_tokens(api_of(layout, "m1"))
        hivewire("w2", "leave")
        # A restored manager would wait three minutes for a node that is Ready in the backup.
        wait_until(
            "w2 is down", lambda: states(api_of(layout, "m1"))["w2"] == "down", seconds=PROMPT_S
        )
        file, key = tmp_path / "hive.backup", tmp_path / "key"
        key.write_text(hivewire("m1", "backup", str(file)))
        restore = ("restore", str(file), "--key-file", str(key))
        assert "already part of a swarm" in hivewire("w1", *restore)
        send_request(layout.control_socket, ControlRequest(command="kill", node="m1", tasks=True))
        output = hivewire("w2", *restore)
        assert "is its only manager" in output
        assert "# worker w1" in output
        api = api_of(layout, "w2")
        assert join_tokens(api).isdisjoint(tokens)
        assert {**preserved_state(api), "tasks": None} == {**before, "tasks": None}
        wait_until("the worker is back, too", lambda: states(api)["w1"] == "ready")
        wait_until("all replicas answer", lambda: serves(layout, api))
        assert_recovered(layout)


def test_node_that_exists_only_in_the_backup_is_named_at_once(tmp_path: Path) -> None:
    with local_cluster(short_directory(), managers=1, workers=1) as layout:
        file, key = tmp_path / "hive.backup", tmp_path / "key"
        key.write_text(swarm(layout, "m1", "backup", str(file)))
        api = api_of(layout, "m1")
        for name in ("w1", "m1"):
            api_of(layout, name).call("POST", "/swarm/leave?force=true")
        swarm(layout, "m1", "restore", str(file), "--key-file", str(key))

        assert "does not report to any manager" in api.call("GET", "/nodes/w1").decode()
        assert_recovered(layout, without={"w1"})


def test_older_backup_does_not_start_a_replica_on_its_stale_copy(tmp_path: Path) -> None:
    with local_cluster(short_directory(), managers=1, workers=1) as layout:
        manager = partial(run, layout, "m1")

        def starts(node: str) -> int:
            log = data_directory(layout.data_root(layout.node(node)), "data") / "log"
            return len(log.read_text()) if log.exists() else 0

        manager("node update --availability pause m1")
        create = "service create -d --name db --stop-grace-period 0s --mount src=data,dst=/mnt"
        manager(f"{create} host sh -c", "echo >>/mnt/log; exec sleep 600")
        wait_until("it starts", lambda: starts("w1") == 1)
        manager("node update --availability active m1")
        file, key = tmp_path / "hive.backup", tmp_path / "key"
        key.write_text(swarm(layout, "m1", "backup", str(file)))
        manager("volume move data m1")
        wait_until("it has moved", lambda: starts("m1") == 2)
        manager("swarm leave --force")
        restored = manager(f"swarm restore {file} --key-file {key}")
        assert "volume data is bound to w1, but m1 has a copy" in restored
        wait_until(
            "it is tried",
            lambda: starts("w1") > 1 or "was moved" in manager("service ps --no-trunc db"),
        )
        assert starts("w1") == 1
        manager("service scale db=0")
        socket = layout.socket(layout.node("m1"))
        (remedy,) = re.findall("`(hivewire volume export .*)`", restored)
        program = f"{sys.executable} -m cluster.cli.main -H unix://{socket}"
        remedy = remedy.replace("data.tar", "$0").replace("hivewire", program)
        subprocess.run(["sh", "-c", f"{remedy} --force", tmp_path / "data.tar"], check=True)
        manager("service scale -d db=1")
        wait_until("it starts with the current data", lambda: starts("m1") == 3)
