"""A real daemon whose tasks or data root are on a disk that hangs."""

import pytest

from tests.e2e.lab import wait_until
from tests.support.disks import frozen
from tests.support.remedies import wait_for_remedy, wait_until_ended
from tests.system.applications.lab import Node, require_lab, running_lab

pytestmark = pytest.mark.promise("hung-disk")
PENDING = "disk for tasks does not respond on 1 node"


def running(node: Node, service: str) -> str:
    """Return the ID of a running task of a service, or ""."""
    tasks = node.hivewire(f"service ps --format '{{{{.ID}}}} {{{{.CurrentState}}}}' {service}")
    return next((line.split()[0] for line in tasks.splitlines() if "Running" in line), "")


def test_hung_disk_of_the_tasks_is_named_and_leaves_the_manager_working() -> None:
    require_lab()
    with running_lab(managers=1, workers=0) as lab:
        m1 = lab["m1"]
        with m1.second_disk("/run/srv", size_bytes=1 << 30) as disk:
            m1.stop_daemon()
            m1.run(f"mv {m1.data_root}/tasks /run/srv/tasks")
            m1.run(f"ln --symbolic /run/srv/tasks {m1.data_root}/tasks")
            m1.start_daemon()
            for name in ("old", "removed"):
                m1.hivewire(f"service create --name {name} --stop-grace-period 1s alpine sleep 999")
            old = running(m1, "old")
            with disk.hung(limit_s=240):
                # More tasks than shared threads, before any probe has noticed the hang.
                m1.hivewire("service create --detach --name new --replicas 8 host sleep 9999")
                m1.hivewire("service rm removed")
                wait_for_remedy(m1, "storage-hung", "/run/srv")
                wait_until("it waits", lambda: PENDING in m1.hivewire("service ps --no-trunc new"))
                m1.hivewire("network create --driver overlay written")
                assert "Ready" in m1.hivewire("node ls")
            wait_until("it starts", lambda: running(m1, "new"))
            wait_until_ended(m1, "storage-hung")
            assert running(m1, "old") == old != ""
            m1.hivewire("service rm old new")
            wait_until("all are deleted", lambda: not any((disk.path / "tasks").iterdir()))


def test_hung_disk_of_the_data_root_is_named() -> None:
    require_lab()
    with running_lab(managers=1, workers=1) as lab:
        m1, w1 = lab["m1"], lab["w1"]
        mount_point = w1.data_root.parent
        m1.hivewire("service create --name old --constraint node.role==worker host sleep 9999")
        old = running(m1, "old")
        with frozen(w1.path(mount_point), limit_s=240):
            wait_for_remedy(m1, "storage-hung", str(mount_point))
            assert f"does not respond: mount_point={mount_point}" in w1.log.read_text()
        wait_until_ended(m1, "storage-hung")
        assert running(m1, "old") == old != ""
        m1.hivewire("service rm old")
