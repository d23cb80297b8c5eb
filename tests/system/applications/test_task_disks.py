"""Real daemons on a host whose second disk is late, replaced or hung."""

from collections.abc import Generator

import pytest

from cluster.volumes.catalog import data_directory
from tests.e2e.lab import wait_until
from tests.support.remedies import remedied, wait_for_remedy, wait_until_ended
from tests.system.applications.lab import Node, require_lab, running_lab

pytestmark = pytest.mark.promise("missing-disk")
APPEND = "alpine sh -c 'echo row >>/data/rows; sync /data/rows; exec sleep 9999'"
QUICK = "--stop-grace-period 1s --restart-delay 1s"


@pytest.fixture(scope="module")
def m1() -> Generator[Node]:
    require_lab()
    with running_lab(managers=1, workers=0) as lab:
        yield lab["m1"]


def test_replica_waits_for_a_late_disk_and_for_consent_to_an_empty_one(m1: Node) -> None:
    def wait_for_rows(count: int) -> None:
        wait_until("it writes", lambda: (disk.path / "rows").read_text() == "row\n" * count)

    bound = "--label hivewire.node-bound=true --mount type=bind,src=/run/srv,dst=/data"
    with m1.second_disk("/run/srv") as disk:
        m1.hivewire(f"service create --detach --name db {QUICK} {bound} {APPEND}")
        wait_for_rows(1)
        m1.reboot()
        m1.run("mkdir --parents /run/srv")
        with remedied(m1, "storage-missing", "mount the disk at /run/srv"):
            assert "0/1" in m1.hivewire("service ls")
            assert "nothing is mounted at /run/srv" in m1.hivewire("service ps --no-trunc db")
            assert not m1.run("ls /run/srv")
            disk.mount()
            wait_for_rows(2)

        disk.replace()
        m1.hivewire("service update --detach --force db")
        with remedied(m1, "storage-empty") as remedy:
            assert m1.run("ls /run/srv") == "lost+found"
            remedy.run(m1, "volume create")
            wait_for_rows(1)
        m1.hivewire("service rm db")


def test_hung_server_stops_no_neighbor_even_across_a_daemon_restart(m1: Node) -> None:
    mount_point = str(data_directory(m1.data_root, "files"))
    rows = data_directory(m1.data_root, "local") / "rows"
    check = "--health-cmd 'ls /data' --health-interval 1s --health-timeout 1s --health-retries 999"
    m1.hivewire("volume create files")
    with m1.second_disk(mount_point, is_remote=True) as disk:
        m1.hivewire(f"service create --name files {check} --mount src=files,dst=/data {APPEND}")
        m1.hivewire(f"service create --name local {QUICK} --mount src=local,dst=/data {APPEND}")
        with disk.hung(limit_s=300):
            wait_for_remedy(m1, "storage-hung", mount_point)
            m1.restart_daemon()
            wait_for_remedy(m1, "storage-hung", mount_point)
            assert "start_period" not in wait_for_remedy(m1, "replica-unhealthy", "dmesg").text
            m1.kill_container("local")
            wait_until("it restarts", lambda: m1.path(rows).read_text() == "row\nrow\n")
            assert "local" in m1.hivewire("volume ls")
            assert "does not respond" in m1.hivewire("volume export files", status=1)
        wait_until_ended(m1, "storage-hung", "replica-unhealthy")
        assert (disk.path / "rows").read_text() == "row\n"
        m1.hivewire("service rm files local")
