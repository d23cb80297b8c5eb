"""Runs the tests of `tests/netns` on Debian's oldest kernel, one test per file.

A new file there is included unless it is listed in `_OMITTED`. Select one with `-k NAME`.
"""

from collections.abc import Generator

import pytest

from tests.support.prerequisites import requires
from tests.system.vm.conftest import VIRTUAL_MACHINES
from tests.system.vm.guest_tests import RUN_S, machine_for, run_pytest
from tests.system.vm.machine import CHECKOUT, Machine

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

pytestmark = [
    pytest.mark.promise("daemon-restart"),
    requires(VIRTUAL_MACHINES),
    pytest.mark.timeout(RUN_S + 600),
]


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Generator[Machine]:
    with machine_for("tests/netns", tmp_path_factory.mktemp("vm")) as made:
        yield made


@pytest.mark.parametrize("name", _FILES)
def test_file_passes_on_debians_kernel(machine: Machine, name: str) -> None:
    # The VM's /tmp is an overlay, which cannot hold a task's layer.
    options = ["--basetemp=/var/lib/hivewire/tests"] if name == "test_net_admin.py" else []
    run_pytest(machine, f"tests/netns/{name}", *options)
