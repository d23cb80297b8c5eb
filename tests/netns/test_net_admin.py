"""Real tasks with NET_ADMIN administer their own sandbox, and nothing else on their node."""

import base64
import os
import shlex
import socket
import sys
from collections.abc import AsyncGenerator
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.model.container import ContainerOptions, Mount, MountKind, Ulimit
from cluster.runtime.base import RunSpec, TaskFile, TaskRuntimeError
from cluster.runtime.capabilities import (
    NET_ADMIN,
    granted_capabilities,
    mask_of,
    needs_user_namespace,
)
from cluster.runtime.id_map import has_user
from dataplane.kernel import netns
from tests.netns.lab import Lab, lab
from tests.netns.world import Replica, World
from tests.support.logs import each_line
from tests.support.prerequisites import CONTAINERS, TUN, program, requires
from tests.unit.runtime.harness import Harness

pytestmark = [pytest.mark.promise("net-admin"), requires(CONTAINERS, TUN, program("nft"))]

ONE, TWO = Replica("one", 1, 11), Replica("two", 1, 12)
OPTIONS = ContainerOptions(capabilities_added=(NET_ADMIN,))
PROGRAMS = sorted({"/usr", str(Path(sys.base_prefix).resolve())})
PYTHON = f"{Path(sys.executable).resolve()} -I -S -c"
DELETE_LINK = """
import os, socket, struct, sys
RTM_DELLINK, REQUEST_AND_ACK, IFLA_TARGET_NETNSID = 17, 5, 46
body = struct.pack("BxHiIIHHi", 0, 0, 2, 0, 0, 8, IFLA_TARGET_NETNSID, int(sys.argv[1]))
channel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)
channel.send(struct.pack("IHHII", 16 + len(body), RTM_DELLINK, REQUEST_AND_ACK, 1, 0) + body)
sys.exit(-struct.unpack_from("i", channel.recv(4096), 16)[0])
"""
ADD_MACVLAN = """
import socket, struct, sys
RTM_NEWLINK, CREATE_AND_ACK, IFLA_LINK, IFLA_LINKINFO, IFLA_LINK_NETNSID = 16, 0x405, 5, 18, 37
body = bytes(16) + struct.pack("HHiHHi", 8, IFLA_LINK, 2, 8, IFLA_LINK_NETNSID, int(sys.argv[1]))
body += struct.pack("HHHH8s", 16, IFLA_LINKINFO, 12, 1, b"macvlan")
channel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)
channel.send(struct.pack("IHHII", 16 + len(body), RTM_NEWLINK, CREATE_AND_ACK, 1, 0) + body)
sys.exit(-struct.unpack_from("i", channel.recv(4096), 16)[0])
"""
"""Newer versions of `ip` give up before they send this request."""
ATTACK = f"""
ip link show >/dev/null  # assigns an ID to the namespace of each veth peer
for id in $(ip netns list-id | cut -d' ' -f2); do
    ip link add t$id link-netnsid $id type vxlan id 7$id dstport 4790 2>/dev/null
    echo vxlan $?
    {PYTHON} {shlex.quote(ADD_MACVLAN)} $id
    echo macvlan $?
    {PYTHON} {shlex.quote(DELETE_LINK)} $id
    echo delete $?
done
"""
"""Link 2 is the node's uplink, and the bridge of the network."""
DENIED = "vxlan 2\nmacvlan 1\ndelete 13\n" * 2
ADMINISTER = """
set -e
ip tuntap add tun$$ mode tun
ip address add 10.9.0.$$/32 dev tun$$
ip link add own$$ link eth0 type macvlan
nft add table ip own$$
grep CapBnd /proc/self/status
"""


class Node:
    """A node with the sandboxes `ONE` and `TWO`, and a runtime whose image has the host's /usr."""

    def __init__(self, made: Lab) -> None:
        self.lab = made
        (made.directory / "empty").mkdir()
        self.harness = Harness(made.directory, made.directory / "empty")
        for name in ("bin", "sbin", "lib", "lib64"):
            (self.harness.root / name).symlink_to(f"usr/{name}")
        self.shared = made.directory / "shared"
        self.shared.mkdir()

    async def apply(self, options: ContainerOptions = OPTIONS) -> int:
        plan = World(1, (ONE, TWO)).plan(1)
        is_owned = needs_user_namespace(options)
        sandboxes = tuple(replace(it, has_user_namespace=is_owned) for it in plan.sandboxes)
        return await self.lab.nodes[1].apply(replace(plan, sandboxes=sandboxes))

    async def start(
        self,
        kind: str,
        script: str,
        replica: Replica = ONE,
        options: ContainerOptions = OPTIONS,
        shared: Path | None = None,
    ) -> RunSpec:
        """Start a task that runs `script`, prints `ready`, and waits. /mnt is `shared`."""
        mounts = [Mount(MountKind.BIND, path, path, is_read_only=True) for path in PROGRAMS]
        self.harness.sandbox = self.lab.sandbox(replica)
        return await self.harness.start(
            kind,
            f"(\n{script}\n); echo ready; exec sleep 1000",
            options=options,
            mounts=(*mounts, Mount(MountKind.BIND, "/mnt", str(shared or self.shared))),
            files=(TaskFile("/run/secrets/key", b"secret\n", 0, 0, 0o400),),
        )

    async def output(self, task: RunSpec) -> str:
        """Return the output of a task's script."""
        text = ""
        lines = self.harness.runtime.logs(task.task_id, follow=True, tail=None, since_ns=0)
        async for line in each_line(lines):
            if line.data == b"ready\n":
                break
            text += line.data.decode()
        await lines.aclose()
        return text

    def links(self) -> list[tuple[int, str]]:
        return netns.run_in_namespace(self.lab.nodes[1].namespace, socket.if_nameindex)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncGenerator[Node]:
    async with lab(tmp_path, nodes=1) as made:
        node = Node(made)
        try:
            yield node
        finally:
            await node.harness.close()


@pytest.mark.parametrize("kind", ["container", "host"])
async def test_task_and_exec_administer_only_their_sandbox(node: Node, kind: str) -> None:
    await node.apply()
    links = node.links()
    task = await node.start(kind, ATTACK + ADMINISTER)
    expected = f"{DENIED}CapBnd:\t{mask_of(granted_capabilities(OPTIONS)):016x}\n"

    assert await node.output(task) == expected
    assert await node.harness.execute(task, ATTACK + ADMINISTER) == expected
    assert node.links() == links
    # Many kernels let a task put a veth peer in the namespace of a process that it can see.
    script = "for it in /proc/[0-9]*; do grep -L tun $it/net/dev; done"
    assert await node.harness.execute(task, script) == ""

    owner = 1000 if has_user(1000) else 0
    script = f"touch /mnt/root /mnt/user; chown {owner}:{owner} /mnt/user; cat /run/secrets/key"
    assert await node.harness.execute(task, script) == "secret\n"
    found = [(node.shared / name).stat() for name in ("root", "user")]
    assert [(it.st_uid, it.st_gid) for it in found] == [(0, 0), (owner, owner)]

    script = """
        for it in /proc/sys/net/ipv4/ip_forward /proc/sys/kernel/domainname /run/secrets/key; do
            test -w $it && echo $it
        done
        touch /dev/net/tun /dev/null 2>&1 | grep -c Read-only
        unshare --mount true || unshare --user true || mknod /dev/disk b 7 0 || echo denied
    """
    lines = (await node.harness.execute(task, script)).splitlines()
    assert [line for line in lines if "not permitted" not in line] == ["2", "denied"]


async def test_container_keeps_its_settings_and_confinement_across_restarts(node: Node) -> None:
    options = ContainerOptions(
        capabilities_added=(NET_ADMIN,),
        sysctls=(("net.ipv4.ip_forward", "1"), ("kernel.msgmax", "4321")),
        ulimits=(Ulimit("nofile", 777, 888),),
        oom_score_adjustment=321,
    )
    script = "cd /proc; cat sys/net/ipv4/ip_forward sys/kernel/msgmax self/oom_score_adj; ulimit -n"
    settings = "1\n4321\n321\n777\n"
    await node.apply()
    task = await node.start("container", script, options=options)
    assert await node.output(task) == settings

    await node.lab.nodes[1].kill()
    await node.lab.nodes[1].start()
    assert await node.apply() == 0
    runtime = node.harness.runtime
    await runtime.stop(task.task_id, signal="SIGKILL", grace_s=5)
    await runtime.reset(task)
    await runtime.start(task, node.lab.sandbox(ONE))

    assert await node.harness.execute(task, script + ATTACK) == settings + DENIED


async def test_bind_mount_of_a_container_hides_the_nodes_files(node: Node) -> None:
    await node.apply()
    task = await node.start("container", "ls /mnt; ls /mnt/state", shared=node.lab.directory)
    names = (await node.output(task)).split()
    assert "state" in names
    assert "tasks" not in names


@pytest.mark.parametrize("kind", ["container", "host"])
async def test_task_does_not_start_in_sandbox_that_the_node_owns(node: Node, kind: str) -> None:
    await node.apply(ContainerOptions())
    with pytest.raises(TaskRuntimeError, match="no user namespace"):
        await node.start(kind, "true")


@requires(program("wireguard-go"), program("wg"))
async def test_vpn_between_two_containers_carries_traffic(node: Node) -> None:
    await node.apply()
    keys = {it: base64.b64encode(os.urandom(32)).decode() for it in (ONE, TWO)}
    tasks: list[RunSpec] = []
    for own, peer in ((ONE, TWO), (TWO, ONE)):
        script = f"""
            set -e
            mkdir -p /var/run
            wireguard-go wg0 >/dev/null 2>&1
            echo {keys[own]} >/key
            wg set wg0 listen-port 51820 private-key /key peer $(echo {keys[peer]} | wg pubkey) \\
                endpoint {peer.address}:51820 allowed-ips 10.9.0.0/24
            ip address add 10.9.0.{own.number}/24 dev wg0
            ip link set wg0 up
        """
        tasks.append(await node.start("container", script, own))
        assert await node.output(tasks[-1]) == ""

    with netns.open_socket_in(node.lab.sandbox(TWO), socket.AF_INET, socket.SOCK_STREAM) as server:
        server.bind(("10.9.0.12", 9000))
        server.listen()
        send = "import socket; socket.create_connection(('10.9.0.12', 9000), 60).send(b'hello')"
        assert await node.harness.execute(tasks[0], f"{PYTHON} {shlex.quote(send)}") == ""
        client, (address, _) = server.accept()
        with client:
            assert (address, client.recv(100)) == ("10.9.0.11", b"hello")
