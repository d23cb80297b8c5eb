"""With autolock, a restarted manager stays locked until it gets the unlock key."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Generator
from pathlib import Path

import pytest

from cluster.local.control import ControlRequest, send_request
from cluster.local.layout import Layout
from tests.e2e.clients.test_docker_cli import Docker
from tests.e2e.lab import (
    api_of,
    assert_no_outage,
    create_web,
    local_cluster,
    managers,
    short_directory,
    wait_until,
)
from tests.prerequisites import LOCAL_CLUSTER, requires
from tests.recovery import assert_recovered

pytestmark = [requires(LOCAL_CLUSTER), pytest.mark.slow]
KEY = re.compile(r"SWMKEY-1-[A-Za-z0-9+/]{43}")


@pytest.fixture(scope="module")
def layout() -> Generator[Layout]:
    with local_cluster(short_directory(), managers=3, workers=0) as made:
        create_web(api_of(made, "m1"), replicas=3, port=8080)
        yield made


def unlock(docker: Docker, key: str) -> str:
    done = subprocess.run(
        ["docker", "swarm", "unlock"],
        input=key,
        env=docker.environment,
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stderr


def restart(layout: Layout, name: str) -> None:
    for verb in ("kill", "start"):
        send_request(layout.control_socket, ControlRequest(command=verb, node=name))
    wait_until("the API responds", lambda: api_of(layout, name).call("GET", "/_ping"))


def has_encrypted_keys(layout: Layout, name: str) -> bool:
    root = layout.data_root(layout.node(name))
    return (
        b"ENCRYPTED" in (root / "certificates/node.key").read_bytes()
        and (root / "raft.key").read_bytes().startswith(b"HWSECRET")
        and (root / "gossip.secret").read_bytes().startswith(b"HWSECRET")
    )


def test_locked_manager_waits_for_unlock_key(layout: Layout, tmp_path: Path) -> None:
    first, second = (Docker(layout, number, tmp_path) for number in (0, 1))
    (old,) = KEY.findall(first("swarm", "update", "--autolock=true"))
    assert old in first("swarm", "unlock-key")
    wait_until("the keys are encrypted", lambda: has_encrypted_keys(layout, "m2"))
    assert "swarm is not locked" in unlock(second, old)
    with assert_no_outage(layout, "m2"):
        restart(layout, "m2")
        state = ("info", "--format", "{{.Swarm.LocalNodeState}}")
        wait_until("m2 is locked", lambda: second(*state) == "locked")
        assert "needs to be unlocked before it can be used" in second("node", "ls", code=1)
        assert "invalid key provided" in unlock(second, "SWMKEY-1-wrong")
        new = first("swarm", "unlock-key", "--rotate", "-q")
        assert "invalid key provided" in unlock(second, new)  # m2 was locked before the rotation
        assert unlock(second, old) == ""
        wait_until("m2 is a manager", lambda: "m2" in managers(api_of(layout, "m2")))
    first("swarm", "update", "--autolock=false")
    lock = layout.data_root(layout.node("m2")) / "lock"
    wait_until("the keys are decrypted", lambda: not lock.exists())
    restart(layout, "m2")
    wait_until("m2 rejoins without a key", lambda: len(managers(api_of(layout, "m2"))) == 3)
    assert_recovered(layout)


def test_locked_manager_can_leave_without_key(layout: Layout, tmp_path: Path) -> None:
    last = Docker(layout, 2, tmp_path)
    last("swarm", "update", "--autolock=true")
    wait_until("the keys are encrypted", lambda: has_encrypted_keys(layout, "m3"))
    restart(layout, "m3")
    assert "Swarm is encrypted and locked" in last("swarm", "leave", code=1)
    assert "state is 'locked'" in last("system", "prune", "--all", "--force", code=1)
    assert b"hivewire swarm unlock" in api_of(layout, "m3").call("GET", "/hivewire/doctor")
    last("swarm", "leave", "--force")
    assert last("info", "--format", "{{.Swarm.LocalNodeState}}") == "inactive"
    wait_until(
        "the tasks of m3 are removed", lambda: not list(layout.tasks(layout.node("m3")).iterdir())
    )
    wait_until("the tasks are rescheduled", lambda: len(api_of(layout, "m1").running("web")) == 3)
