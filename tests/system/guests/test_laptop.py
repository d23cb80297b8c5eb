"""A laptop's configuration keeps working until its key is replaced or it is detached."""

from collections.abc import Generator

import pytest

from tests.e2e.lab import wait_until
from tests.support.clusters.base import run
from tests.support.deadlines import PROMPT_S
from tests.system.applications.lab import Lab
from tests.system.guests.guest import NETWORK, Guest, attachment, attachment_names
from tests.system.guests.laptop import running_laptop

pytestmark = pytest.mark.promise("guests")


@pytest.fixture(scope="module")
def laptop(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Generator[Guest]:
    with running_laptop(lab["w1"], tmp_path_factory.mktemp("laptop"), "alice", 8084) as running:
        yield running


def resolves(laptop: Guest) -> bool:
    script = "busybox timeout 2 busybox nslookup -type=a web.hivewire.internal || true"
    return "Name:" in laptop.run(script)


@pytest.mark.smoke
def test_inspect_shows_the_handshake(lab: Lab, laptop: Guest) -> None:
    wait_until("the tunnel works", lambda: resolves(laptop), seconds=PROMPT_S)
    wait_until("it is shown", lambda: attachment(lab["w1"], "alice")["Tunnel"]["LastHandshake"])
    tunnel = attachment(lab["w1"], "alice")["Tunnel"]
    assert tunnel["PublicKey"] == laptop.run("wg show wg0 peers")
    assert tunnel["ReceivedBytes"] > 0


def test_configuration_works_after_the_node_loses_power(lab: Lab, laptop: Guest) -> None:
    wait_until("the tunnel works", lambda: resolves(laptop), seconds=PROMPT_S)
    lab["w1"].power_off()
    lab["w1"].power_on()
    wait_until("the tunnel works again", lambda: resolves(laptop), seconds=90)


def test_attaching_a_new_key_revokes_the_old_one(lab: Lab, laptop: Guest) -> None:
    wait_until("the tunnel works", lambda: resolves(laptop), seconds=PROMPT_S)
    private_key = run("wg", "genkey")
    public_key = run("wg", "pubkey", stdin=private_key)
    lab["w1"].hivewire(f"network attach {NETWORK} --name alice --wireguard {public_key}")
    assert not resolves(laptop)
    laptop.run(f"echo {private_key} | wg set wg0 private-key /dev/stdin")
    wait_until("the new key works", lambda: resolves(laptop), seconds=PROMPT_S)


@pytest.mark.smoke
def test_tunnel_port_can_be_published_on_all_nodes(lab: Lab, laptop: Guest) -> None:
    manager, key = lab["m1"], laptop.run("wg show wg0 public-key")
    manager.hivewire("node update --label-add hivewire.attach.publish=true w1")
    command = f"network attach {NETWORK} --name alice --wireguard {key} -p 51900:51820/udp"
    assert f"Endpoint = {lab['w1'].address}:51900" in lab["w1"].hivewire(command)
    laptop.run(f"wg set wg0 peer $(wg show wg0 peers) endpoint {manager.address}:51900")
    wait_until("the tunnel works through the manager", lambda: resolves(laptop), seconds=PROMPT_S)
    assert manager.address in laptop.run("wg show wg0 endpoints")


@pytest.mark.parametrize("key", ["short", "A" * 43 + "="], ids=["malformed", "low order"])
@pytest.mark.smoke
def test_invalid_key_is_rejected_before_anything_is_created(lab: Lab, key: str) -> None:
    command = f"network attach {NETWORK} --name bob --wireguard {key}"
    assert "invalid WireGuard public key" in lab["w1"].hivewire(command, status=1)
    assert "bob" not in attachment_names(lab["m1"])
