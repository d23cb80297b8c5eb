"""A password between two services cannot be read on the link, unless the operator declined."""

from pathlib import Path

import pytest

from tests.e2e.lab import wait_until
from tests.support.prerequisites import TUN, requires
from tests.system.applications.capture import captured_frames
from tests.system.applications.lab import Lab, Node, powered_off_lab

pytestmark = [pytest.mark.promise("encryption"), requires(TUN)]
CANARY = "password-between-services"
SERVER = "python3 -m http.server 8000"
CLIENT = f"sh -c 'while sleep 0.5; do curl -sm 2 http://db:8000/{CANARY} >/dev/null; done'"


def join(lab: Lab) -> None:
    m1, w1 = lab.nodes
    w1.docker(f"swarm join --token {m1.docker('swarm join-token -q worker')} {m1.address}:2377")


def is_readable_on_the_link(lab: Lab) -> bool:
    """Join w1, and send the password from a task on it to a task on m1."""
    m1 = lab["m1"]
    join(lab)
    m1.docker("network create --driver overlay shop")
    create = "service create -d --network shop --stop-grace-period 0s --constraint node.hostname=="
    with captured_frames() as frames:
        m1.hivewire(f"{create}m1 --name db host {SERVER}")
        m1.hivewire(f"{create}w1 --name app host {CLIENT}")
        wait_until("the password arrives", lambda: CANARY in m1.docker("service logs db"))
    assert frames
    return any(CANARY.encode() in frame for frame in frames)


def is_encrypted(node: Node) -> bool:
    return node.get("/swarm").flag("EncryptNetworks")


@pytest.mark.parametrize("client", ["docker", "hivewire"])
def test_password_is_not_readable_in_a_new_cluster(client: str) -> None:
    with powered_off_lab(managers=1, workers=1) as lab:
        for node in lab.nodes:
            node.power_on()
        run = lab["m1"].docker if client == "docker" else lab["m1"].hivewire
        run(f"swarm init --advertise-addr {lab['m1'].address}")
        if client == "hivewire":  # the entry of its first membership keeps a WireGuard key
            join(lab)
            wait_until("w1 has a tunnel", lambda: "open" in run("network inspect -v ingress"))
            lab["w1"].docker("swarm leave")
        assert not is_readable_on_the_link(lab)


def test_declined_cluster_sends_plain_text_and_stays_so_when_recovered(tmp_path: Path) -> None:
    with powered_off_lab(managers=1, workers=1) as lab:
        m1 = lab["m1"]
        (tmp_path / "config.toml").write_text("encrypt = false")
        for node in lab.nodes:
            node.power_on()
        m1.restart_daemon(f"--config={tmp_path}/config.toml")
        m1.docker(f"swarm init --advertise-addr {m1.address}")
        assert is_readable_on_the_link(lab)

        m1.restart_daemon()
        m1.docker("swarm init --force-new-cluster")
        assert not is_encrypted(m1)
        (tmp_path / "key").write_text(m1.hivewire(f"swarm backup {tmp_path}/backup"))
        m1.hivewire("swarm leave --force")
        m1.hivewire(f"swarm restore --key-file {tmp_path}/key {tmp_path}/backup")
        assert not is_encrypted(m1)
