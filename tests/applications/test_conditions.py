"""Node conditions for a full disk or conntrack table affect scheduling and appear in the CLI."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Iterator

import pytest

from tests.applications.lab import Lab, Node, running_lab
from tests.deadlines import PROMPT_S
from tests.e2e.lab import wait_until

MIB = 1 << 20
DISK_BYTES = 1024 * MIB


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab(workers=1, disk_bytes=DISK_BYTES) as made:
        yield made


def conditions(lab: Lab) -> str:
    return lab["m1"].hivewire("node ls --filter name=w1 --format {{.Conditions}}")


def free_bytes(node: Node) -> int:
    return shutil.disk_usage(node.path(node.data_root)).free


def fill(node: Node, *, free_share: float) -> None:
    size_bytes = free_bytes(node) - int(DISK_BYTES * free_share)
    node.run(f"fallocate --length {size_bytes} {node.data_root}/ballast")


def empty(lab: Lab) -> None:
    lab["w1"].run(f"rm {lab['w1'].data_root}/ballast")
    wait_until("the condition ends", lambda: not conditions(lab), seconds=PROMPT_S)


def test_node_gets_no_new_replicas_under_disk_pressure(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    with lab.scheduling_only_on("w1"):
        m1.docker("service create -d --name db --mount src=data,dst=/data nginx")
        (database,) = m1.wait_running("db", 1)
    fill(w1, free_share=0.07)
    wait_until(
        "the managers report the condition", lambda: conditions(lab) == "DiskPressure", seconds=10
    )

    assert "DiskPressure" in m1.hivewire("node ls")
    assert "DiskPressure" in m1.hivewire("doctor")
    assert "DiskPressure" in m1.hivewire("top --once")
    assert "DiskPressure" in w1.hivewire("doctor", status=1)
    assert "DiskPressure" in w1.docker("info")
    assert b'_node_condition{condition="DiskPressure"} 1' in w1.api.call("GET", "/metrics")
    assert b'_node_conditions{condition="DiskPressure"} 1' in m1.api.call("GET", "/metrics")

    m1.docker("service create -d --name web --replicas 3 nginx")
    m1.wait_running("web", 3)
    assert [task.node for task in m1.tasks("web")] == ["m1"] * 3
    m1.docker("service create -d --name pinned --constraint node.hostname==w1 nginx")
    wait_until(
        "the task is pending", lambda: any("disk pressure" in it.error for it in m1.tasks("pinned"))
    )
    m1.docker("service create -d --name agent --mode global nginx")
    m1.wait_running("agent", 2)
    m1.docker("service update --force --update-monitor 1s db")
    (updated,) = m1.wait_running("db", 1)
    assert (updated.node, updated.id != database.id) == ("w1", True)

    empty(lab)
    m1.wait_running("pinned", 1)
    m1.docker("service rm db web pinned agent")


def test_layers_of_exited_tasks_are_deleted_first(lab: Lab) -> None:
    """Only the running task is large enough for eviction, but it must not be evicted."""
    m1, w1 = lab["m1"], lab["w1"]
    create = "service create -d --constraint node.hostname==w1 --restart-condition none"
    write = "dd if=/dev/zero of=/big bs=1M"
    m1.docker(f"{create} --name ended nginx sh -c '{write} count=80; echo written'")
    m1.docker(f"{create} --name large nginx sh -c '{write} count=400; echo written; sleep 600'")
    wait_until(
        "the task has written its file", lambda: "written" in m1.docker("service logs large")
    )
    wait_until("the task has exited", lambda: m1.tasks("ended")[0].state == "complete")

    fill(w1, free_share=0.02)
    wait_until("the exited task's layer is deleted", lambda: free_bytes(w1) > 80 * MIB, seconds=10)
    assert "written" in m1.docker("service logs ended")
    empty(lab)
    assert [task.state for task in m1.tasks("large")] == ["running"]
    m1.docker("service rm ended large")


def test_conntrack_pressure_is_reported_at_80_percent(lab: Lab) -> None:
    """The entries are real. The limit is faked with a bind mount, because the host shares it."""
    w1, sysctl = lab["w1"], "/proc/sys/net/netfilter/nf_conntrack_max"
    w1.run(f"echo 1000 >/run/limit; mount --bind /run/limit {sysctl}")
    assert "of 1000 entries" in w1.hivewire("doctor")
    assert not conditions(lab)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        for port in range(20_000, 20_850):
            client.sendto(b"x", (w1.address, port))
    wait_until(
        "the managers report the condition",
        lambda: conditions(lab) == "ConntrackPressure",
        seconds=10,
    )
    assert "nf_conntrack_max=2000" in w1.hivewire("doctor")
    w1.run(f"umount {sysctl}")
