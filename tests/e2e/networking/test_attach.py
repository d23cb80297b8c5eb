"""Network namespaces and hosts as guests of a network, on real daemons."""

import json
import re
from collections.abc import Generator

import pytest

from cluster.formats.local_cluster import Layout
from cluster.local.control import ControlRequest, send_request
from cluster.model.errors import ClusterError
from tests.e2e import lab
from tests.e2e.networking.guests import Place, attach, hivewire, new_namespace, sandbox_of
from tests.support.deadlines import PROMPT_S
from tests.support.prerequisites import LOCAL_CLUSTER, requires

pytestmark = [pytest.mark.promise("guests"), requires(LOCAL_CLUSTER), pytest.mark.slow]
MANAGER, WORKER = "m1", "w1"
SUBNET, GATEWAY = "10.77.0.0/24", "10.77.0.1"


@pytest.fixture(scope="module")
def layout() -> Generator[Layout]:
    with (
        lab.local_cluster(lab.short_directory(), managers=1, workers=1) as made,
        lab.delayed_replacement(made),
    ):
        api = lab.api_of(made, MANAGER)
        ipam = {"Config": [{"Subnet": SUBNET}]}
        shop = {"Name": "shop", "Driver": "overlay", "Attachable": True, "IPAM": ipam}
        api.call("POST", "/networks/create", shop)
        lab.create_web(api, replicas=2, port=0)
        lab.create_web(api, replicas=2, port=0, name="foreign", network="other")
        yield made
        assert "Traceback" not in "".join(made.log(node).read_text() for node in made.nodes)


def state_of(layout: Layout, name: str) -> str:
    listed = json.loads(lab.api_of(layout, MANAGER).call("GET", "/hivewire/attachments"))
    return next((it["State"] for it in listed if it["Name"] == name), "")


def wait_for_kernel_read(layout: Layout, before: int) -> int:
    """Wait until the worker has completed more reads than `before`, and return their number.

    A routing change during a read is taken for the driver's own, and waits for the periodic read.
    """

    def reads() -> int:
        text = lab.api_of(layout, WORKER).call("GET", "/metrics").decode()
        found = re.search(r"^hivewire_driver_observations_total (\d+)", text, re.MULTILINE)
        return int(found[1]) if found else 0

    lab.wait_until("the driver has read the kernel's state", lambda: reads() > before)
    return reads()


def responders(client: Place, vip: str) -> set[str]:
    return {seen["task"] for _ in range(2) if (seen := client.fetch(vip))}


def test_namespace_uses_names_and_vips_and_is_reached_by_name(layout: Layout) -> None:
    guest = new_namespace(layout, WORKER, "db")
    options = ("--alias", "sql", "-p", "mode=host,published=5433,target=80")
    address = attach(layout, WORKER, "shop", "db", "--netns", str(guest.namespace), *options)
    (vip,) = guest.resolve("web", GATEWAY)
    assert guest.resolve("foreign", GATEWAY) == []
    lab.wait_until("both replicas respond", lambda: len(responders(guest, vip)) == 2)
    assert guest.fetch(vip)["client"] == address

    task, neighbor = sandbox_of(layout, MANAGER, "web"), Place(layout, MANAGER)
    manager, worker = (str(node.address) for node in layout.nodes)
    with guest.serving("db"), neighbor.serving("outside", 81):
        assert task.resolve("db") == task.resolve("sql.shop") == [address]
        assert lab.wait_until("a task reaches it", lambda: task.fetch(address))["task"] == "db"
        assert neighbor.fetch(worker, 5433) == {"task": "db", "client": manager}
        assert lab.wait_until("egress works", lambda: guest.fetch(manager, 81))["client"] == worker

        limit = ("--label", f"hivewire.port.5433.from={worker}")
        attach(layout, WORKER, "shop", "db", "--netns", str(guest.namespace), *options, *limit)
        assert Place(layout, WORKER).fetch(worker, 5433)["task"] == "db"
        assert neighbor.fetch(worker, 5433) == {}

    guest.run("ip address add 10.77.0.200/24 dev eth0")
    assert guest.fetch(vip, source="10.77.0.200") == {}
    assert "db" not in hivewire(layout, WORKER, "ps", "-a").stdout.split()
    (shop,) = json.loads(hivewire(layout, WORKER, "network", "inspect", "shop").stdout)
    assert [it["Address"] for it in shop["Attachments"]] == [f"{address}/24"]
    assert hivewire(layout, MANAGER, "network", "detach", "db").returncode == 0
    lab.wait_until("its interface is gone", lambda: "eth0" not in guest.run("ip -br link"))


def test_guest_keeps_its_address_through_restart_drift_and_new_namespace(layout: Layout) -> None:
    guest = new_namespace(layout, WORKER, "kept")
    command = (layout, WORKER, "shop", "kept", "--netns", str(guest.namespace))
    address = attach(*command)
    (vip,) = guest.resolve("web", GATEWAY)
    device = guest.run("ip -o link show eth0")
    for action in ("kill", "start"):
        send_request(layout.control_socket, ControlRequest(command=action, node=WORKER))
    worker = lab.api_of(layout, WORKER)
    path = "/hivewire/attachments/kept"
    sandbox = lab.wait_until("the daemon is back", lambda: json.loads(worker.call("GET", path)))
    assert guest.fetch(vip)["client"] == address
    assert guest.run("ip -o link show eth0") == device

    router = Place(layout, WORKER, sandbox["Sandbox"])
    reads = 0
    for damage in ("ip link delete guest", "nft flush ruleset", "ip link set eth0 down"):
        reads = wait_for_kernel_read(layout, reads)
        router.run(damage)
        assert (
            lab.wait_until(f"repair of {damage}", lambda: guest.fetch(vip), seconds=PROMPT_S)[
                "client"
            ]
            == address
        )
    assert "hivewire_guest" in router.run("nft list tables")

    guest = new_namespace(layout, WORKER, "kept")  # the same path, but not the same guest
    lab.wait_until(
        "it is disconnected", lambda: state_of(layout, "kept") == "disconnected", seconds=PROMPT_S
    )
    assert "eth0" not in guest.run("ip -br link")
    assert attach(*command) == address
    assert guest.fetch(vip)["client"] == address

    assert attach(*command, "--rm") == address
    Place(layout, WORKER).run(f"umount --lazy {guest.namespace}")  # like `ip netns delete`
    lab.wait_until("it ends with its guest", lambda: not state_of(layout, "kept"), seconds=PROMPT_S)


def test_worker_attaches_only_while_it_meets_the_networks_constraint(layout: Layout) -> None:
    def run(node: str, command: str) -> str:
        done = hivewire(layout, node, *command.split())
        return done.stdout + done.stderr

    constraint = "hivewire.attach.constraint=node.labels.trusted==yes"
    run(MANAGER, f"network create --attachable --label {constraint} closed")
    worker = lab.api_of(layout, WORKER)
    guest = new_namespace(layout, WORKER, "bound")
    container = {
        "Image": "host",
        "Cmd": ["sleep", "600"],
        "HostConfig": {"NetworkMode": "closed"},
    }
    with pytest.raises(ClusterError, match="does not meet"):
        worker.call("POST", "/containers/create?name=box", container)
    assert "does not meet" in run(
        WORKER, f"network attach closed --name g --netns {guest.namespace}"
    )

    run(MANAGER, f"node update --label-add trusted=yes {WORKER}")
    worker.call("POST", "/containers/create?name=box", container)
    worker.call("POST", "/containers/box/start")
    attach(layout, WORKER, "closed", "bound", "--netns", str(guest.namespace))
    assert "eth0" in run(WORKER, "exec box cat /proc/net/dev")

    run(MANAGER, f"node update --label-rm trusted {WORKER}")
    lab.wait_until("the guest is detached", lambda: "eth0" not in guest.run("ip -br link"))
    lab.wait_until(
        "it is disconnected",
        lambda: "eth0" not in run(WORKER, "exec box cat /proc/net/dev"),
        seconds=PROMPT_S,
    )
    assert "lo:" in run(WORKER, "exec box cat /proc/net/dev")
    worker.call("DELETE", "/containers/box?force=1")


def test_host_is_a_guest_but_lets_nobody_else_in(layout: Layout) -> None:
    host, neighbor = Place(layout, MANAGER), Place(layout, WORKER)
    manager, worker = (str(node.address) for node in layout.nodes)
    address = attach(layout, MANAGER, "shop", "machine", "--host", "-p", "5434:82")
    host.run("echo 1 >/proc/sys/net/ipv4/ip_forward; nft add table ip nat")
    host.run("nft 'add chain ip nat out { type nat hook postrouting priority 100; }'")
    host.run("nft add rule ip nat out oifname hwg-shop masquerade")
    neighbor.run(f"ip route add {SUBNET} via {manager}")
    (vip,) = host.resolve("web.shop.hivewire.internal", GATEWAY)
    assert lab.wait_until("the host reaches the VIP", lambda: host.fetch(vip))["client"] == address

    task, foreign = sandbox_of(layout, WORKER, "web"), sandbox_of(layout, MANAGER, "foreign")
    with host.serving("machine", 82):
        lab.wait_until("a task reaches the host", lambda: task.fetch(address, 82))
        seen = lab.wait_until("its port is published", lambda: neighbor.fetch(worker, 5434))
        assert seen == {"task": "machine", "client": GATEWAY}
        host.run("nft delete table inet hivewire_guest_hwg-shop; ip address flush dev hwg-shop")
        lab.wait_until("the drift is repaired", lambda: host.fetch(vip), seconds=PROMPT_S)
        for stranger in (foreign, neighbor):
            assert (stranger.fetch(vip), stranger.fetch(address, 82)) == ({}, {})

    neighbor.run(f"ip route delete {SUBNET}")
    assert hivewire(layout, MANAGER, "network", "detach", "machine").returncode == 0
    lab.wait_until("nothing is left", lambda: "hwg" not in host.run("ip link; nft list tables"))


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ({"Kind": "netns", "Path": "/etc/hostname"}, "is not a network namespace"),
        ({"Kind": "netns", "Path": "/proc/self/ns/mnt"}, "as a network namespace"),
        ({"Kind": "netns", "Path": "/proc/self/ns/net"}, "use --host"),
        ({"Kind": "host", "Network": "other"}, "not manually attachable"),
        ({"Kind": "host", "Name": "web"}, "in use by a service"),
        ({"Kind": "host", "Ports": [{"TargetPort": 80}]}, "hivewire.attach.publish"),
    ],
)
def test_invalid_request_creates_nothing(
    layout: Layout, body: dict[str, object], error: str
) -> None:
    request = {"Name": "bad", "Network": "shop", **body}
    with pytest.raises(ClusterError, match=error):
        lab.api_of(layout, WORKER).call("POST", "/hivewire/attachments", request)
    assert not state_of(layout, str(request["Name"]))


def test_policy_and_balancing_apply_to_guests(layout: Layout) -> None:
    def update(*labels: str) -> None:
        options = (f"--label-add=hivewire.{label}" for label in labels)
        done = hivewire(layout, MANAGER, "service", "update", "--detach", *options, "guarded")
        assert done.returncode == 0, done.stderr

    def tasks_seen(guest: Place) -> set[str]:
        return {guest.fetch(vip).get("task", "") for _ in range(4)}

    lab.create_web(lab.api_of(layout, MANAGER), replicas=2, port=0, name="guarded")
    node = json.loads(lab.api_of(layout, WORKER).call("GET", "/info"))["Swarm"]["NodeID"]
    update(f"allow=listed@{node},unlisted", "balance=client-ip")
    listed, unlisted = (new_namespace(layout, WORKER, name) for name in ("listed", "unlisted"))
    attach(layout, WORKER, "shop", "listed", "--netns", str(listed.namespace))
    attach(layout, WORKER, "shop", "unlisted", "--alias=listed", "--netns", str(unlisted.namespace))
    (vip,) = listed.resolve("guarded", GATEWAY)
    replicas = listed.resolve("tasks.guarded", GATEWAY)
    assert [bool(listed.fetch(address)) for address in replicas] == [True, True]
    assert not any(unlisted.fetch(address) for address in (vip, *replicas))
    assert len(tasks_seen(listed)) == 1

    update("balance=local")
    local = str(sandbox_of(layout, WORKER, "guarded").namespace).rpartition("t-")[2]
    lab.wait_until(
        "only the local replica responds",
        lambda: all(name.endswith(local) for name in tasks_seen(listed)),
    )
    update(f"allow=unlisted@{node}", "balance=round-robin")
    lab.wait_until(
        "both replicas admit the other guest", lambda: len(responders(unlisted, vip)) == 2
    )
    assert not any(listed.fetch(address) for address in (vip, *replicas))


def test_host_is_attached_again_after_a_power_cut(layout: Layout) -> None:
    address = attach(layout, WORKER, "shop", "rebooted", "--host")
    send_request(layout.control_socket, ControlRequest(command="kill", node=WORKER, tasks=True))
    Place(layout, MANAGER).run(  # the nodes share their mounts
        f"for pin in {layout.data_root(layout.node(WORKER))}/run/netns/*; do "
        "nsenter --net=$pin ip link delete guest || true; umount --lazy $pin; rm $pin; done"
    )
    send_request(layout.control_socket, ControlRequest(command="start", node=WORKER))
    host = Place(layout, WORKER)
    lab.wait_until("the daemon is back", lambda: lab.api_of(layout, WORKER).call("GET", "/_ping"))
    (vip,) = sandbox_of(layout, MANAGER, "web").resolve("web")
    assert lab.wait_until("the host reaches the VIP", lambda: host.fetch(vip))["client"] == address
