"""Runs the tests of `tests/netns` on Debian's oldest kernel, one test per file.

A new file there is included unless it is listed in `_OMITTED`. Select one with `-k NAME`.
"""

from __future__ import annotations

import random
import shlex
import subprocess
import sys
import time
from collections.abc import Generator

import pytest

from tests.support.prerequisites import requires
from tests.vm import kernels
from tests.vm.conftest import VIRTUAL_MACHINES
from tests.vm.machine import CHECKOUT, Machine

FILE_S = 3000
"""Time limit for one file on an emulated CPU."""
POLL_S = 2.0
_OMITTED = {
    "test_changes.py": "counts failed connections under load, which an emulated CPU cannot carry",
    "test_contract.py": "tests the fake driver, and the real one's error handling",
    "test_doctor.py": "tests the CLI; `test_cluster` runs the same checks",
    "test_pasta.py": "needs a rootless node",
    "test_two_hosts.py": "tests a benchmark",
    "test_wireguard.py": "tests the sidecar, which this kernel does not need",
}
"""The files that do not run here, each with the reason."""
_FILES = sorted({it.name for it in CHECKOUT.glob("tests/netns/test_*.py")} - _OMITTED.keys())

pytestmark = [requires(VIRTUAL_MACHINES), pytest.mark.timeout(FILE_S + 600)]


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Generator[Machine]:
    # Collecting caches the bytecode of everything that the tests import, which is slow in the VM.
    collect = [sys.executable, "-m", "pytest", "--collect-only", "tests/netns"]
    subprocess.run(collect, cwd=CHECKOUT, check=True, stdout=subprocess.DEVNULL)
    kernel = kernels.fetch(kernels.releases()[0])
    made = Machine(1, tmp_path_factory.mktemp("vm"), random.randrange(20000, 60000), kernel)
    try:
        made.power_on()
        made.wait_until_booted()
        made.run("modprobe tun")
        made.run("modprobe wireguard")  # without it, the tests would silently use the sidecar
        yield made
    finally:
        made.power_off()


@pytest.mark.parametrize("name", _FILES)
def test_file_passes_on_debians_kernel(machine: Machine, name: str) -> None:
    command = ["timeout", str(FILE_S), sys.executable, "-m", "pytest", "-q", "--timeout=0"]
    command += ["-p", "no:cacheprovider", f"tests/netns/{name}"]
    if name == "test_net_admin.py":  # the VM's /tmp is an overlay, which cannot hold a task's layer
        command.append("--basetemp=/var/lib/hivewire/tests")
    log, status = f"/run/{name}.log", f"/run/{name}.status"
    machine.start(f"cd {CHECKOUT} && {shlex.join(command)}; echo $? >{status}", log=log)
    while machine.try_run(f"test -s {status}")[0]:
        time.sleep(POLL_S)
    output = machine.run(f"tail -n 200 {log}")
    sys.stdout.write(output)
    assert machine.run(f"cat {status}").strip() == "0"
    assert " passed" in output, "every test was skipped"
