"""Runs the flowtable's tests on each of Debian's kernels. The host's may lack NF_FLOW_TABLE."""

from pathlib import Path

import pytest

from tests.support.prerequisites import requires
from tests.system.vm import kernels
from tests.system.vm.conftest import VIRTUAL_MACHINES
from tests.system.vm.guest_tests import RUN_S, machine_for, run_pytest

pytestmark = [
    pytest.mark.promise("daemon-restart"),
    requires(VIRTUAL_MACHINES),
    pytest.mark.timeout(2 * RUN_S),
]


@pytest.mark.parametrize("position", [0, -1], ids=["oldest", "newest"])
def test_flowtable_keeps_every_check_and_repeats_no_syn(tmp_path: Path, position: int) -> None:
    with machine_for("tests/netns", tmp_path, release=kernels.releases()[position]) as machine:
        run_pytest(machine, "tests/netns/test_offload.py")
        run_pytest(machine, "tests/netns/offload_soak.py")
