"""Runs the clusters of `tests/system/sites` with the WireGuard of Debian's oldest kernel."""

from collections.abc import Generator

import pytest

from tests.support.prerequisites import requires
from tests.system.vm.conftest import VIRTUAL_MACHINES
from tests.system.vm.guest_tests import RUN_S, machine_for, run_pytest
from tests.system.vm.machine import Machine

pytestmark = [
    pytest.mark.promise("daemon-restart"),
    requires(VIRTUAL_MACHINES),
    pytest.mark.timeout(RUN_S + 600),
]


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Generator[Machine]:
    with machine_for(
        "tests/system/sites", tmp_path_factory.mktemp("vm"), hosts_cluster=True
    ) as made:
        made.run("modprobe loop")
        yield made


@pytest.mark.parametrize(
    "name", ["test_cluster.py", "test_paths.py::test_busy_tunnel_returns_to_a_repaired_lan"]
)
def test_sites_work_with_the_kernels_wireguard(machine: Machine, name: str) -> None:
    assert " skipped" not in run_pytest(
        machine, f"tests/system/sites/{name}", "--log-cli-level=INFO"
    )
