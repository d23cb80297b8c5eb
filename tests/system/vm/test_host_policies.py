"""Runs the tests that need AppArmor or cgroup v2 in a VM. The host may have neither."""

from pathlib import Path

import pytest

from tests.support.prerequisites import program, requires
from tests.system.vm import kernels
from tests.system.vm.conftest import VIRTUAL_MACHINES
from tests.system.vm.guest_tests import RUN_S, machine_for, run_pytest

APPARMOR_TESTS = "tests/system/vm/apparmor_checks.py"
pytestmark = [
    pytest.mark.promise("daemon-restart"),
    requires(VIRTUAL_MACHINES),
    requires(program("apparmor_parser")),
    pytest.mark.timeout(RUN_S + 600),
]


def test_tasks_follow_apparmor_and_the_hosts_memory(tmp_path: Path) -> None:
    with machine_for(APPARMOR_TESTS, tmp_path, release=kernels.releases()[-1]) as machine:
        machine.run("mount -t securityfs none /sys/kernel/security")
        machine.run("mount -t tmpfs none /tmp")  # not on overlayfs
        run_pytest(machine, APPARMOR_TESTS, "tests/unit/runtime/test_host_memory.py")
