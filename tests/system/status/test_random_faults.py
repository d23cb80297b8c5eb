"""The status is true during random faults. See `docs/development/testing.md`.

Invariants:
- If requests have failed for 30 seconds, each manager names the service or a node involved.
- 60 seconds after all faults have ended, there is no problem, and no request fails.
"""

import logging
import os
import random
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack

import pytest

from cluster.model.errors import ClusterError
from tests.support.clusters.base import Host
from tests.support.recovery import assert_recovered
from tests.system.status.clients import Client, running_clients
from tests.system.status.faults import FAULTS, Fault, Target
from tests.system.status.world import NAMED_S, SERVICES, World

logger = logging.getLogger(__name__)

MINUTES = float(os.environ.get("HIVEWIRE_MINUTES", "5"))
SEED = int(os.environ.get("HIVEWIRE_SEED") or random.getrandbits(32))
FAULT_S = (10.0, 50.0)
_Round = list[tuple[Fault, Target]]


@pytest.mark.timeout(600 + 60 * MINUTES)
def test_status_is_true_during_and_after_random_faults(world: World) -> None:
    logger.warning("HIVEWIRE_SEED=%d", SEED)
    rng, deadline = random.Random(SEED), time.monotonic() + 60 * MINUTES
    cleared_s, outages = list[float](), 0
    with running_clients(world) as clients:
        for chosen in rounds(world, rng):
            duration_s = rng.uniform(*FAULT_S)
            logger.info("%.0f s: %s", duration_s, "; ".join(_describe(*it) for it in chosen))
            with ExitStack() as faults:
                for fault, target in chosen:
                    faults.enter_context(fault.inject(target))
                outages += watch(world, clients, chosen, duration_s)
            ended_at = time.monotonic()
            world.wait_until_clear(ended_at)
            cleared_s.append(time.monotonic() - ended_at)
            for client in clients:  # or a recent outage would count for the next faults
                client.outage = (0.0, 0.0)
            assert_recovered(world.lab)
            logger.info("no problem after %.0f s", cleared_s[-1])
            if time.monotonic() > deadline:
                break
    logger.info("%d rounds, %d with an outage of 30 s, which was named", len(cleared_s), outages)
    logger.info("clear in %.0f s (median), %.0f s", statistics.median(cleared_s), max(cleared_s))
    requests, failures = sum(it.requests for it in clients), sum(it.failures for it in clients)
    logger.info("%d of %d requests failed, also those sent to a dead node", failures, requests)


def rounds(world: World, rng: random.Random) -> Iterator[_Round]:
    """Yield one or two faults on different nodes, of which at most one is a manager.

    The faults are drawn without replacement, so that 30 minutes include all that can overlap.
    """
    while True:
        deck = rng.sample(FAULTS, len(FAULTS))
        overlapping = [it for it in deck if it.is_random]
        alone = [it for it in deck if not it.is_random][:2]
        while overlapping:
            manager, victim, _ = rng.sample(world.managers, 3)
            free, chosen = [victim, *world.workers], _Round()
            for fault in overlapping[-rng.choice((1, 2, 2)) :]:
                if nodes := [it for it in free if _has_role(world, it, fault.role)]:
                    free.remove(node := rng.choice(nodes))
                    peer = rng.choice([it for it in world.nodes if it not in (node, manager)])
                    chosen.append((fault, Target(world, node, peer, manager)))
                    overlapping.remove(fault)
            yield chosen
        for fault in alone:
            node = world.managers[1] if fault.role == "manager" else world.workers[0]
            yield [(fault, Target(world, node, world.workers[1], world.managers[0]))]


def _has_role(world: World, node: Host, role: str) -> bool:
    return role in ("any", "manager" if node in world.managers else "worker")


def _describe(fault: Fault, target: Target) -> str:
    return f"{fault.description} ({target.node.name}, {target.peer.name})"


def watch(world: World, clients: Sequence[Client], chosen: _Round, duration_s: float) -> bool:
    """Assert the first invariant for a time, and return whether there was a long outage."""
    involved = {*SERVICES, *(target.node.name for _, target in chosen)}
    managers = [it for it in world.managers if it.name not in involved]
    deadline, has_outage = time.monotonic() + duration_s, False
    while time.monotonic() < deadline:
        if failing := [it for it in clients if it.failing_s >= NAMED_S]:
            has_outage = True
            subjects = involved | {it.node.name for it in failing}
            for manager in managers:
                try:
                    lines = world.doctor(manager)
                except (ClusterError, OSError) as error:
                    pytest.fail(f"doctor does not answer on {manager.name}: {error}")
                assert any(it.names(subjects) for it in lines), (manager.name, failing, lines)
        time.sleep(2)
    return has_outage
