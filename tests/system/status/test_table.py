"""Each fault is healed or named within 30 seconds, and leaves no problem behind.

Each test logs its duration and result. `tests.system.status.faults.FAULTS` lists the faults.
"""

import pytest

from tests.system.status.clients import running_clients
from tests.system.status.fault_check import check_fault
from tests.system.status.faults import FAULTS, Fault
from tests.system.status.world import World


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.description)
def test_fault_is_healed_or_named(world: World, fault: Fault) -> None:
    check_fault(world, fault, running_clients(world))
