"""A real daemon whose image store is on a disk of its own, which hangs."""

import pytest

from tests.e2e.lab import wait_until
from tests.support.clusters.base import HIVEWIRE
from tests.support.remedies import wait_for_remedy, wait_until_ended
from tests.system.applications.lab import require_lab, running_lab

pytestmark = pytest.mark.promise("hung-disk")
HUNG = "the file system at /run/srv does not respond"
PENDING = "image store does not respond on 1 node"


def test_hung_image_store_affects_only_what_needs_an_image() -> None:
    def running(service: str) -> str:
        tasks = m1.hivewire(f"service ps --format '{{{{.ID}}}} {{{{.CurrentState}}}}' {service}")
        return next((it.split()[0] for it in tasks.splitlines() if "Running" in it), "")

    def check_node(new_service: str) -> None:
        assert HUNG in m1.hivewire("image ls", status=1)
        wait_for_remedy(m1, "storage-hung", "/run/srv")
        m1.hivewire(f"service create --name {new_service} host sleep 9999")
        assert "Ready" in m1.hivewire("node ls")
        assert running("old") == old

    require_lab()
    with running_lab(managers=1, workers=0) as lab:
        m1 = lab["m1"]
        with m1.second_disk("/run/srv", is_remote=True, size_bytes=1 << 30) as disk:
            m1.hivewire("image pull alpine")  # overlayfs cannot unpack layers on FUSE
            m1.stop_daemon()
            m1.run(f"mv {m1.data_root}/images /run/srv/images")
            m1.run(f"ln --symbolic /run/srv/images {m1.data_root}/images")
            m1.start_daemon()
            m1.hivewire("service create --name old --stop-grace-period 1s alpine sleep 9999")
            old = running("old")
            assert old
            with disk.hung(limit_s=300):
                check_node("before")
                m1.hivewire("service create --detach --name new alpine sleep 9999")
                wait_until("it waits", lambda: PENDING in m1.hivewire("service ps --no-trunc new"))
                m1.restart_daemon()
                check_node("after")
            wait_until("it starts", lambda: running("new"))
            wait_until_ended(m1, "storage-hung")
            assert running("old") == old
            assert "alpine" in m1.hivewire("image ls")
            m1.hivewire("service rm old new before after")


def test_load_fails_alone_and_can_be_repeated_if_the_disk_hangs_during_it() -> None:
    halves = "head --bytes 200000; until [ -e /run/hung ]; do sleep 0.1; done; cat"
    docker = "docker --host unix:///run/hivewire/hivewire.sock"
    load = f"({halves}) </run/alpine.tar | {docker} load >/run/output 2>&1 || echo $? >/run/status"
    require_lab()
    with running_lab(managers=1, workers=0) as lab:
        m1 = lab["m1"]
        m1.hivewire("image pull alpine")
        m1.run(f"{HIVEWIRE} image save --output /run/alpine.tar alpine")
        with m1.second_disk("/run/srv", size_bytes=1 << 30) as disk:
            m1.stop_daemon()
            m1.run(f"rm -r {m1.data_root}/images; mkdir /run/srv/images")
            m1.run(f"ln --symbolic /run/srv/images {m1.data_root}/images")
            m1.start_daemon()
            m1.run(f"({load}) </dev/null >/dev/null 2>&1 &")
            wait_until("the load has begun", lambda: any(disk.path.glob("images/staging/*")))
            with disk.hung(limit_s=240):
                m1.run("touch /run/hung")
                wait_until("the load ends", lambda: m1.run("cat /run/status 2>/dev/null || true"))
                assert m1.run("cat /run/status").strip() == "1"
                assert HUNG in m1.run("cat /run/output")
                m1.hivewire("service create --name tool host sleep 9999")
            wait_until_ended(m1, "storage-hung")
            m1.run(f"{HIVEWIRE} image load --tag alpine --input /run/alpine.tar")
            m1.hivewire("service create --name loaded --stop-grace-period 1s alpine sleep 9999")
            m1.hivewire("service rm tool loaded")
