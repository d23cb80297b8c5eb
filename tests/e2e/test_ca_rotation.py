"""The root CA is rotated under load, first to a generated CA and then to a user-supplied one."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from cluster.ca.certificates import new_root_ca
from cluster.local.control import ControlRequest, send_request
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


def test_ca_rotation_reissues_all_node_certificates(tmp_path: Path) -> None:
    with local_cluster(short_directory(), managers=3, workers=1) as layout:
        docker, api = Docker(layout, 0, tmp_path), api_of(layout, "m1")
        create_web(api, replicas=3, port=8080)
        first = docker("swarm", "ca")
        token = docker("swarm", "join-token", "-q", "worker")

        def is_done() -> bool:
            """Return whether all nodes trust only the same new root."""
            roots = {
                (layout.data_root(node) / "certificates/ca.crt").read_text()
                for node in layout.nodes
            }
            return len(roots) == 1 and roots.pop().strip() not in {first, ""}

        def has_dropped_roots(count: int) -> bool:
            """Return whether all nodes have dropped that many roots. Each drop restarts Raft."""
            over = "previous root CA is no longer trusted"
            return all(layout.log(node).read_text().count(over) >= count for node in layout.nodes)

        def trusted() -> str:
            return str(json.loads(api.call("GET", "/swarm"))["TLSInfo"]["TrustRoot"]).strip()

        with assert_no_outage(layout, "w1"):
            docker("swarm", "ca", "--rotate", "--quiet")
            wait_until("the root CA is replaced", is_done)
            wait_until("all nodes have dropped the old root", lambda: has_dropped_roots(1))
            assert docker("swarm", "join-token", "-q", "worker") != token

            root = new_root_ca(1.7e9)
            for name, content in (("ca.crt", root.certificate), ("ca.key", root.key)):
                (tmp_path / name).write_bytes(content)
            own = ("--ca-cert", str(tmp_path / "ca.crt"), "--ca-key", str(tmp_path / "ca.key"))
            send_request(layout.control_socket, ControlRequest(command="kill", node="w1"))
            docker("swarm", "ca", "--rotate", "--detach", *own)
            text = docker("swarm", "ca", "--rotate", "--detach", code=1)
            assert "a node that is down is blocking it" in text
            for name in ("m2", "m3"):  # any new leader must resume the rotation
                send_request(layout.control_socket, ControlRequest(command="kill", node=name))
                send_request(layout.control_socket, ControlRequest(command="start", node=name))
            send_request(layout.control_socket, ControlRequest(command="start", node="w1"))
            expected = root.certificate.decode().strip()
            # Poll the API, because `docker` would fail while m2 and m3 restart and no leader
            # exists.
            wait_until("the root CA is replaced", lambda: trusted() == expected)
        wait_until("all nodes have dropped the second root", lambda: has_dropped_roots(2))
        wait_until("all managers are back", lambda: managers(api) == {"m1", "m2", "m3"})
        wait_until("all replicas run", lambda: len(api.running("web")) == 3)
        assert_recovered(layout)
