"""Each client's share of the event loop, with simulated CPU time."""

import asyncio
import time
from dataclasses import dataclass, field

import pytest

from cluster.aio.request_shares import BURST_S, CLIENT, CPU_SHARE, REQUESTS_MAX, RequestShares
from cluster.model.errors import UnavailableError
from tests.unit.virtual_time import virtual

pytestmark = pytest.mark.promise("daemon-shares")
COST_S = 0.25


@dataclass
class Cpu:
    used_s: float = 0.0
    began_at: list[float] = field(default_factory=list)

    async def expensive(self) -> None:
        await asyncio.sleep(0.01)  # such as a read barrier, which all requests pass together
        self.began_at.append(asyncio.get_running_loop().time())
        self.used_s += COST_S


@pytest.fixture
def cpu(monkeypatch: pytest.MonkeyPatch) -> Cpu:
    simulated = Cpu()
    monkeypatch.setattr(time, "thread_time", lambda: simulated.used_s)
    return simulated


async def client() -> str:
    return CLIENT.get()


@virtual
async def test_greedy_client_delays_only_itself(cpu: Cpu) -> None:
    shares, clock = RequestShares(), asyncio.get_running_loop().time
    async with asyncio.TaskGroup() as group:
        for _ in range(REQUESTS_MAX):
            group.create_task(shares.run("greedy", cpu.expensive))
        await asyncio.sleep(0.02)
        asked_at = clock()
        assert await shares.run("modest", client) == "modest"
        assert clock() == asked_at
    assert len(cpu.began_at) == REQUESTS_MAX
    for number, began_at in enumerate(cpu.began_at):
        assert number * COST_S <= (began_at - cpu.began_at[0] + BURST_S) * CPU_SHARE + 1e-6
    assert not CLIENT.get()


@virtual
async def test_client_within_its_share_never_waits(cpu: Cpu) -> None:
    shares, clock = RequestShares(), asyncio.get_running_loop().time
    for _ in range(20):
        asked_at = clock()
        await shares.run("modest", cpu.expensive)
        assert clock() - asked_at == pytest.approx(0.01)
        await asyncio.sleep(COST_S / CPU_SHARE)


@virtual
async def test_concurrent_requests_are_limited_per_client() -> None:
    shares, done = RequestShares(), asyncio.Event()
    async with asyncio.TaskGroup() as group:
        for _ in range(REQUESTS_MAX):
            group.create_task(shares.run("greedy", done.wait))
        await asyncio.sleep(0)
        with pytest.raises(UnavailableError, match="too many concurrent requests"):
            await shares.run("greedy", client)
        await shares.run("modest", client)
        done.set()
    await shares.run("greedy", client)


@virtual
async def test_handler_receives_a_timeout_that_expires_while_it_waits(cpu: Cpu) -> None:
    async def handler() -> str:
        try:
            async with asyncio.timeout(1):
                cpu.used_s += 10
                await asyncio.sleep(0)
        except TimeoutError:
            return "timed out"
        return "continued"

    assert await RequestShares().run("greedy", handler) == "timed out"
