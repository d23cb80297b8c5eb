"""The order of an export's steps on several nodes, with a fault at each of them."""

import asyncio
from contextlib import asynccontextmanager, suppress
from random import Random

import pytest

from cluster.api.admin.export_passes import BUSY_ATTEMPTS_MAX, CAPTURES_MAX, Export
from cluster.api.admin.snapshot_client import CaptureError
from cluster.api.admin.task_pauses import PausedElsewhereError
from cluster.model.errors import ClusterError, UnavailableError
from cluster.volumes.snapshot import Outcome
from tests.unit.virtual_time import virtual


class Node:
    """A site with one copy. Each step takes a random time, and can fail."""

    def __init__(self, name, world):
        self.name = name
        self.world = world
        self.passes = 0
        self.is_interrupted = False

    @property
    def is_caught_up(self):
        return self.passes > 2

    async def step(self, kind):
        await asyncio.sleep(self.world.rng.random())
        if faults := self.world.faults.get((self.name, kind)):
            raise faults.pop()

    async def next_pass(self):
        assert not self.is_interrupted
        await self.step("pass")
        self.passes += 1
        yield b"pass"

    async def finish(self):
        await self.step("finish")
        yield b"checksum"

    @asynccontextmanager
    async def paused(self):
        await self.step("freeze")
        self.world.frozen.add(self.name)
        self.world.moments.append(set(self.world.frozen))
        try:
            yield 1
            await self.step("thaw")
        finally:
            self.world.frozen.remove(self.name)

    async def capture(self, *, is_frozen):
        assert is_frozen
        assert self.name in self.world.frozen
        assert self.world.moments[-1] >= set("abc")
        try:
            await self.step("capture")
        except asyncio.CancelledError:
            self.is_interrupted = True
            raise


class World:
    """Three nodes with data, and the node `caller` without."""

    def __init__(self, seed, faults=None, limit_s=300):
        self.limit_s = limit_s
        self.rng = Random(seed)
        self.faults = faults or {}
        self.frozen, self.moments, self.sent = set(), [], []

    async def send(self, number, data):
        assert not self.frozen
        if data:
            self.sent.append((number, data))

    async def export(self):
        nodes = [Node(name, self) for name in "abc"]
        export = Export(nodes, nodes, [Node("caller", self)], self.send, self.rng, self.limit_s)
        await export.send_pass()
        pause = await export.capture_moment()
        await export.send_rest()
        return pause


@pytest.mark.parametrize("seed", range(10))
@virtual
async def test_all_nodes_are_frozen_at_once_and_passes_keep_their_order(seed):
    world = World(seed)
    assert (await world.export()).tasks == 3
    assert world.moments[-1] == {"a", "b", "c", "caller"}
    assert world.sent == [(it, data) for data in [*[b"pass"] * 3, b"checksum"] for it in range(3)]


@pytest.mark.parametrize("name", "abc")
@pytest.mark.parametrize("step", ["pass", "freeze", "capture", "thaw"])
@virtual
async def test_fault_thaws_all_nodes_and_completes_no_copy(name, step):
    world = World(0, {(name, step): [UnavailableError("cut")]})
    with pytest.raises(UnavailableError, match="cut"):
        await world.export()
    assert not world.frozen
    assert all(data == b"pass" for _, data in world.sent)


@virtual
async def test_export_does_not_need_a_node_without_data():
    assert (await World(0, {("caller", "freeze"): [UnavailableError("cut")]}).export()).tasks == 3


@pytest.mark.parametrize(
    ("step", "error", "attempts"),
    [
        ("freeze", PausedElsewhereError("busy"), BUSY_ATTEMPTS_MAX),
        ("capture", CaptureError("db", Outcome.TOO_LARGE, ""), CAPTURES_MAX),
        ("capture", CaptureError("db", Outcome.CHANGED, ""), 1),
    ],
)
@virtual
async def test_pause_is_repeated_up_to_its_limit(step, error, attempts):
    assert (await World(0, {("b", step): [error] * (attempts - 1)}).export()).tasks == 3
    with pytest.raises(ClusterError) as failure:
        await World(0, {("b", step): [error] * attempts}).export()
    assert failure.value is error


@pytest.mark.parametrize("seed", range(20))
@virtual
async def test_cancellation_thaws_all_nodes(seed):
    world = World(seed)
    with suppress(TimeoutError):
        async with asyncio.timeout(Random(seed).uniform(3, 9)):
            await world.export()
    assert not world.frozen


@pytest.mark.parametrize("seed", range(5))
@virtual
async def test_repeated_pause_interrupts_no_capture_of_another_node(seed):
    faults = {("b", "capture"): [CaptureError("db", Outcome.TOO_LARGE, "")] * 2}
    assert (await World(seed, faults).export()).tasks == 3


@virtual
async def test_node_cannot_have_the_others_paused_for_long_by_claiming_to_be_busy():
    world = World(0, {("b", "thaw"): [PausedElsewhereError("busy")] * 9}, limit_s=3)
    with pytest.raises(PausedElsewhereError):
        await world.export()
    assert sum(it >= set("abc") for it in world.moments) == 2
