"""Tests that a failed sandbox does not affect the others, with the memory and kernel drivers."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncGenerator
from dataclasses import replace
from pathlib import Path
from typing import Protocol

import pytest

from dataplane.addressing import Address
from dataplane.driver import ApplyResult
from dataplane.plan import NodePlan
from tests.fakes.dataplane import MemoryDriver
from tests.netns.lab import Lab, lab, tcp_request
from tests.netns.wire import encode_plan
from tests.netns.world import TCP_PORT, VIP, Replica, World

WEB = (Replica("a", 1, 11), Replica("b", 1, 12))
BOTH = World(1, WEB, WEB)
LATE = Replica("c", 1, 13)
ALL = World(1, (*WEB, LATE), WEB)


def mount_bind(source: str, target: Path) -> None:
    subprocess.run(["mount", "--bind", source, target], check=True)


class Subject(Protocol):
    """A driver under test, with a way to inject sandbox failures."""

    async def apply(self, plan: NodePlan) -> ApplyResult: ...

    def break_sandbox(self, name: str) -> None: ...

    def repair(self, name: str) -> None: ...

    async def answers(self, replica: Replica) -> bool:
        """Return whether the replica's sandbox exists and the VIP has a reachable backend."""
        ...


class Memory:
    """Adapter for the in-memory driver."""

    def __init__(self) -> None:
        self.driver = MemoryDriver()

    async def apply(self, plan: NodePlan) -> ApplyResult:
        return await self.driver.apply(plan)

    def break_sandbox(self, name: str) -> None:
        self.driver.obstacles[name] = "injected failure"

    def repair(self, name: str) -> None:
        del self.driver.obstacles[name]

    async def answers(self, replica: Replica) -> bool:
        chosen: Address | None = self.driver.connect(VIP)
        return self.driver.has_sandbox(replica.name) and chosen is not None


class Kernel:
    """Adapter for the kernel driver. A directory at a sandbox's pin path causes the failure."""

    def __init__(self, made: Lab) -> None:
        self.lab = made
        self.node = made.nodes[1]

    async def apply(self, plan: NodePlan) -> ApplyResult:
        answer = await self.node.request(encode_plan(plan))
        return ApplyResult(answer.broken, answer.leftovers)

    def break_sandbox(self, name: str) -> None:
        self._place(name).mkdir(parents=True)

    def repair(self, name: str) -> None:
        self._place(name).rmdir()

    async def answers(self, replica: Replica) -> bool:
        try:
            await self.lab.serve(replica)
        except FileNotFoundError:
            return False
        try:
            name, client = await tcp_request(self.lab.sandbox(replica), VIP, TCP_PORT)
        except OSError:
            return False
        finally:
            self.lab.stop(replica.name)
        return (name, client) == (replica.name, str(replica.address))

    def _place(self, name: str) -> Path:
        return self.node.directory / "netns" / f"t-{name}"


@pytest.fixture(params=["memory", "kernel"])
async def subject(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncGenerator[Subject]:
    if request.param == "memory":
        yield Memory()
        return
    async with lab(tmp_path, nodes=1) as made:
        yield Kernel(made)


async def test_other_sandboxes_are_applied_when_one_fails(subject: Subject) -> None:
    world = replace(BOTH, backends=WEB[1:])
    subject.break_sandbox("a")
    outcome = await subject.apply(world.plan(1))
    assert outcome.broken.keys() == {"a"}
    assert outcome.broken["a"]
    assert outcome.leftovers == ()
    assert await subject.answers(WEB[1])


async def test_failed_sandbox_is_retried_by_next_apply(subject: Subject) -> None:
    plan = replace(BOTH, backends=WEB[:1]).plan(1)
    subject.break_sandbox("a")
    for _ in range(2):
        assert (await subject.apply(plan)).broken.keys() == {"a"}
    subject.repair("a")
    assert (await subject.apply(plan)).is_complete
    assert await subject.answers(WEB[0])


async def test_plan_changes_apply_while_a_sandbox_is_broken(subject: Subject) -> None:
    subject.break_sandbox("a")
    await subject.apply(replace(BOTH, backends=WEB[1:]).plan(1))
    world = replace(ALL, backends=(LATE,))
    assert (await subject.apply(world.plan(1))).broken.keys() == {"a"}
    assert await subject.answers(LATE)


async def test_unreadable_sandbox_is_kept_until_removed_from_plan(three: Lab) -> None:
    node = three.nodes[1]
    place = node.directory / "netns" / "t-a"
    place.parent.mkdir(parents=True, exist_ok=True)  # the driver creates it too
    place.touch()
    # Pin a namespace of the wrong type, so that setns fails.
    await asyncio.to_thread(mount_bind, "/proc/self/ns/uts", place)
    kernel = Kernel(three)
    outcome = await kernel.apply(replace(BOTH, backends=WEB[1:]).plan(1))
    assert outcome.broken.keys() == {"a"}
    assert "failed to inspect the sandbox's network namespace" in outcome.broken["a"]
    assert place.exists()
    assert await kernel.answers(WEB[1])

    assert (await kernel.apply(replace(BOTH, replicas=WEB[1:]).plan(1))).is_complete
    assert not place.exists()


async def test_broken_sandbox_is_not_reported_after_removal_from_plan(subject: Subject) -> None:
    subject.break_sandbox("a")
    await subject.apply(BOTH.plan(1))
    outcome = await subject.apply(replace(BOTH, replicas=WEB[1:], backends=WEB[1:]).plan(1))
    assert outcome.broken == {}
    assert await subject.answers(WEB[1])
