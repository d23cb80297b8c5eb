"""A rolling reboot under load, with the package and systemd.

Two nodes are the hardest case: after the first reboot, all replicas are on the next node.
"""

import logging
import random
import shutil
import time
from collections import Counter
from collections.abc import Generator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.system.vm import kernels
from tests.system.vm.cluster import SOCKET, wait_until
from tests.system.vm.echo_service import PORT, has_answer
from tests.system.vm.machine import Machine

logger = logging.getLogger(__name__)
pytestmark = [pytest.mark.promise("daemon-restart"), pytest.mark.timeout(3600)]
REQUESTS_MIN = 50
POLICY = "--restart-condition on-failure --restart-max-attempts 1"
NETWORK_UNIT = """\
[Unit]
Wants=network.target
Before=network.target network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'until ip route | grep -q eth0; do sleep 1; done'
ExecStop=/sbin/ip link set eth0 down
[Install]
WantedBy=multi-user.target
"""
"""Takes the network down at shutdown, as a network manager does."""
SLOW_MOVES = '[Service]\nEnvironment="HIVEWIRE_SHUTDOWN_OPTIONS=--move-timeout 5m"\n'
DOCKER = f"/host{shutil.which('docker')} -H unix://{SOCKET}"
"""The Docker CLI, which starts faster than Python on an emulated CPU."""
RECORDER = (
    'trap "sleep 12; echo SIGINT >>/data/signals; exit 0" INT;'
    ' trap "echo SIGTERM >>/data/signals; exit 0" TERM; while :; do sleep 2; done'
)
"""Needs more than the default grace period, and then exits with 0."""


@pytest.fixture
def machines(installed_system: Path, tmp_path: Path) -> Generator[list[Machine]]:
    units = installed_system / "etc/systemd/system"
    (units / "wire.service").write_text(NETWORK_UNIT)
    (units / "multi-user.target.wants/wire.service").symlink_to("../wire.service")
    (units / "hivewire-shutdown.service.d").mkdir()
    (units / "hivewire-shutdown.service.d/override.conf").write_text(SLOW_MOVES)
    kernel, lan_port = kernels.fetch(kernels.releases()[0]), random.randrange(20000, 60000)
    made = [Machine(number, tmp_path, lan_port, kernel, installed_system) for number in (1, 2)]
    with ExitStack() as stack:
        for machine in made:
            stack.callback(machine.power_off)
            machine.power_on()
        for machine in made:
            machine.wait_until_booted()
            machine.run("systemctl start hivewire")  # waits for the start at boot
        yield made


@pytest.mark.promise("orderly-shutdown")
def test_rolling_reboot_fails_no_request(machines: list[Machine]) -> None:
    manager, worker = machines
    deploy(manager, worker)
    failures: list[str] = []
    for rebooted, entry in ((worker, manager), (manager, worker)):
        request = f"echo hello | busybox nc -w 10 {entry.address} {PORT} | grep hello"
        entry.start(
            f"until test -e /run/enough; do {request} || echo failed; sleep 0.5; done",
            log="/run/answers",
        )
        begun = time.monotonic()
        rebooted.reboot()
        rebooted.run("systemctl start hivewire")
        wait_until("all tasks run again", lambda: has_converged(manager))
        entry.run("touch /run/enough")
        answers = Counter(entry.run("cat /run/answers").splitlines())
        logger.info("%s rebooted in %.0f s: %s", rebooted.name, time.monotonic() - begun, answers)
        journal = rebooted.run(
            "journalctl -b -1 -u hivewire -u hivewire-shutdown -o cat | tail -n 40"
        )
        logger.info("journal of the shutdown:\n%s", journal)
        failures += [f"{rebooted.name}: {it}" for it in answers if it != "hello"]
        assert answers["hello"] >= REQUESTS_MIN
        assert rebooted.run("cat /var/lib/hivewire/docker/volumes/data/_data/signals") == "SIGINT\n"
        wait_until("the rebooted node forwards", partial(has_answer, rebooted))
    assert failures == []


def deploy(manager: Machine, worker: Machine) -> None:
    manager.run(f"hivewire swarm init --no-encrypt --advertise-addr {manager.address}")
    create = f"{DOCKER} service create --detach --no-resolve-image"
    token = manager.run(f"{DOCKER} swarm join-token -q worker").strip()
    worker.run(f"{DOCKER} swarm join --token {token} {manager.address}:2377")
    manager.run(
        f"{create} --name echo --replicas 2 -p {PORT}:8000 {POLICY}"
        " host busybox nc -ll -p 8000 -e /bin/busybox cat"
    )
    manager.run(
        f"{create} --name recorder --mode global {POLICY} --stop-signal SIGINT"
        f" --stop-grace-period 60s --mount src=data,dst=/data host sh -c '{RECORDER}'"
    )
    wait_until("all tasks run", lambda: has_converged(manager))
    wait_until("both nodes forward", lambda: has_answer(manager) and has_answer(worker))


def has_converged(manager: Machine) -> bool:
    _, output = manager.try_run(f"sleep 3; {DOCKER} service ls --format {{{{.Replicas}}}}")
    return output.split() == ["2/2", "2/2"]
