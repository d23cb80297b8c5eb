"""The code version of a sidecar covers all its code, and only a hung sidecar times out."""

import asyncio
import os
import select
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from dataplane.dns.sidecar.client import DnsClient
from dataplane.haproxy.client import CollectorClient
from dataplane.proxy.client import ProxyClient
from dataplane.sidecar import controller, spawn
from dataplane.sidecar.controller import SidecarController
from dataplane.sidecar.spawn import source_files
from tests.support.previous_release import CHECKOUT

LIST_MODULES = """
import importlib, sys
for name in (f"{sys.argv[1]}.process", "dataplane.sidecar.__main__"):
    importlib.import_module(name)
for name, module in sys.modules.items():
    if name.partition(".")[0] in ("dataplane", "cluster", "gossip"):
        print(module.__file__)
"""


@pytest.mark.parametrize(
    "package", [DnsClient.package, ProxyClient.package, CollectorClient.package]
)
def test_code_version_covers_every_imported_module(package: str) -> None:
    command = [sys.executable, "-c", LIST_MODULES, package]
    imported = subprocess.check_output(command, cwd=CHECKOUT, text=True).splitlines()
    assert imported
    assert set(map(Path, imported)) <= set(source_files(package))


def test_code_version_changes_with_the_hosts_libraries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    index = tmp_path / "ld.so.cache"
    monkeypatch.setattr(spawn, "_LIBRARY_INDEX", index)
    version_at_start = spawn.code_version.__wrapped__
    index.touch()
    before = version_at_start(ProxyClient.package)
    assert version_at_start(ProxyClient.package) == before
    os.utime(index, (1, 1))
    assert version_at_start(ProxyClient.package) != before


@pytest.mark.promise("outage-reported")
@pytest.mark.parametrize(
    ("queued_ratio", "expected_s"),
    [(0.0, 15), (0.75, 57), (0.99, 120)],
    ids=["sleeping_or_spinning", "slowed", "starved"],
)
def test_only_sleep_and_cpu_time_count_toward_the_timeout(
    monkeypatch: pytest.MonkeyPatch, queued_ratio: float, expected_s: int
) -> None:
    class Clock:
        now = 0.0

        def register(self, *_: object) -> None:
            pass

        def poll(self, timeout_ms: float) -> None:
            self.now += timeout_ms / 1000

        def queued_s(self, _pid: int) -> float:
            return 1000 + self.now * queued_ratio

    clock = Clock()
    monkeypatch.setattr(select, "poll", lambda: clock)
    monkeypatch.setattr(spawn, "monotonic", lambda: clock.now)
    monkeypatch.setattr(spawn, "_queued_s", clock.queued_s)
    with socket.socket(socket.AF_UNIX) as connection, pytest.raises(TimeoutError):
        spawn.wait_for_reply(connection, 15.0)
    assert clock.now == expected_s


def test_time_in_the_run_queue_is_read() -> None:
    assert spawn._queued_s(os.getpid()) > 0


def test_sidecar_is_identified_while_it_starts(tmp_path: Path) -> None:
    path = tmp_path / "control.sock"
    spawn.start_sidecar(DnsClient.package, path, tmp_path / "log")
    try:
        assert spawn.process_id(path) != os.getpid()
    finally:
        spawn.kill(path)


async def test_failed_start_is_retried_with_backoff(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses, timeout = asyncio.Queue[float](), asyncio.timeout

    class Failing(SidecarController):
        def _reconcile(self) -> bool:
            raise OSError("failed to start")

    def expire(pause_s: float) -> asyncio.Timeout:
        pauses.put_nowait(pause_s)
        return timeout(0)

    async def skip(_delay_s: float) -> None:
        pass

    monkeypatch.setattr(asyncio, "timeout", expire)
    monkeypatch.setattr(asyncio, "sleep", skip)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(Failing("test", tmp_path / "socket", tmp_path / "log").run())
        found = [await pauses.get() for _ in range(7)]
        running.cancel()
    assert found[1:] == [0.5, 1, 2, 4, 8, 8]


def test_sidecar_that_keeps_exiting_is_failing_until_it_stays_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Crashing(SidecarController):
        def _reconcile(self) -> bool:
            return True

        def crash(self) -> bool:
            self._log_restart()
            return self.is_failing

    sidecar = Crashing("test", tmp_path / "socket", tmp_path / "log")
    assert [sidecar.crash() for _ in range(3)] == [False, False, True]
    monkeypatch.setattr(controller, "CRASH_LOOP_S", 0.0)
    assert not sidecar.is_failing
