"""Node conditions for a full disk or conntrack table affect scheduling and appear in the CLI."""

import shutil
import socket
from collections.abc import Iterator

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.scenarios.problem_reports import conditions
from tests.support.deadlines import PROMPT_S
from tests.support.remedies import remedied, wait_for_remedy
from tests.system.applications.images import REDIS
from tests.system.applications.lab import Lab, Node, running_lab

MIB = 1 << 20
DISK_BYTES = 1024 * MIB


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab(REDIS, workers=1, disk_bytes=DISK_BYTES) as made:
        yield made


def free_bytes(node: Node) -> int:
    return shutil.disk_usage(node.path(node.data_root)).free


@pytest.mark.promise("full-disk")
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

    with w1.disk_filled(free_share=0.02):
        wait_until("its layer is deleted", lambda: free_bytes(w1) > 80 * MIB, seconds=10)
        assert "written" in m1.docker("service logs ended")
    wait_until("the condition ends", lambda: not conditions(lab), seconds=PROMPT_S)
    assert [task.state for task in m1.tasks("large")] == ["running"]
    m1.docker("service rm ended large")


@pytest.mark.remedy("doctor/conntrack")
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
    with remedied(w1, "conntrack") as remedy:
        w1.run(remedy.command("sysctl"))
        assert "of 2000 entries" in w1.hivewire("doctor")
    w1.run(f"umount {sysctl}")


@pytest.mark.remedy("low-resources", "doctor/disk")
def test_printed_command_frees_the_space_of_unused_images(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    w1.docker("pull redis")
    with w1.disk_filled(free_share=0.09), remedied(m1, "low-resources") as pointer:
        assert "DiskPressure" in pointer.run(w1, "doctor", status=1)
        remedy = wait_for_remedy(w1, "disk")
        assert "redis" in remedy.run(w1, "image ls")
        assert "redis" in remedy.run(w1, "image prune", stdin="y\n")
