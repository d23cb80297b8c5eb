"""A task resolves whatever its host does, under slow and random conditions."""

import pytest

from tests.netns.egress_site import site
from tests.support.prerequisites import KERNEL_NETWORKING, requires
from tests.support.seeds import simulation_seeds
from tests.system.dns_comparison.cases import DEAD, SLOW, generate
from tests.system.dns_comparison.host import Host, host

__all__ = ["host", "site"]
pytestmark = [pytest.mark.promise("host-lookups"), requires(KERNEL_NETWORKING)]


@pytest.mark.parametrize("name", SLOW)
async def test_task_waits_as_long_as_its_host(host: Host, name: str) -> None:
    case = SLOW[name]
    assert await host.compare(case) == len(case.names) - case.names.count(DEAD)


@pytest.mark.parametrize("seed", simulation_seeds(60))
async def test_task_resolves_what_its_host_does(host: Host, seed: int) -> None:
    await host.compare(generate(seed))
