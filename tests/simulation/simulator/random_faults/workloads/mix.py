"""The actions that a run draws from, and the loop that performs them."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.random_faults.workloads import (
    containers,
    intruders,
    invalid_requests,
    jobs,
    keys,
    nodes,
    races,
    readiness,
    services,
    stacks,
    stateful,
    updates,
    uploads,
    volumes,
)
from tests.simulation.simulator.random_faults.workloads.ledger import Ledger
from tests.simulation.simulator.random_faults.workloads.operator import (
    ClaimedError,
    FaultError,
    Operator,
)
from tests.simulation.simulator.random_faults.workloads.specs import (
    db_spec,
    job_spec,
    network_spec,
    secret_spec,
    seed_spec,
    web_spec,
)
from tests.simulation.simulator.world import World

type Action = Callable[[Operator], Awaitable[None]]
ACTIONS: tuple[Action, ...] = (
    updates.update_web,
    updates.update_db,
    updates.roll_back,
    updates.fail_update,
    jobs.update_job,
    jobs.run_job_twice,
    jobs.migrate_db,
    services.deploy_and_remove,
    services.constrain,
    readiness.switch_over,
    containers.run_container,
    nodes.drain,
    nodes.change_role,
    nodes.replace_node,
    volumes.move_volume,
    volumes.move_any_copy,
    volumes.remove_volume,
    volumes.recreate_db,
    volumes.restore_volume,
    stateful.move_shard,
    stateful.rename_stateful_service,
    stateful.add_second_writer,
    stateful.fail_update_that_adds_a_volume,
    uploads.share_and_restore,
    stacks.export_and_restore_stack,
    keys.rotate_ca,
    keys.change_autolock,
    races.update_twice,
    races.take_twice,
    races.use_and_remove,
    races.lose_stack_lock,
    invalid_requests.send_invalid_requests,
    invalid_requests.endanger_bound_data,
    intruders.guess_token,
)
ACTIONS_MIN = 6
ATTENTION_S = 5.0
"""Time after which an operator turns to the next action, while the previous one goes on."""
PAUSE_S_MAX = 20.0


class Workloads:
    """Changes the cluster with a random subset of the actions."""

    def __init__(self, world: World, machines: Sequence[Machine]) -> None:
        self.operation_began = asyncio.Event()
        self.operator = Operator(world, machines)
        self.ledger = Ledger(self.operator)
        self.keys = keys.Keys()
        self.thieves = intruders.Thieves()
        actions = [*ACTIONS, self.keys.rotate_key]
        actions += [self.thieves.exceed_worker_role, self.thieves.use_outdated_certificates]
        rng = self.operator.rng
        self.actions = rng.sample(actions, rng.randint(ACTIONS_MIN, len(actions)))

    async def deploy(self) -> None:
        post = partial(self.operator.call, "POST")
        await post("/networks/create", network_spec("app"))
        seed = seed_spec((await post("/secrets/create", secret_spec("password"))).text("ID"))
        for spec in (web_spec(), db_spec(), seed, job_spec(), job_spec(5, "extra-job", "manual")):
            await post("/services/create", spec)
        self.thieves.steal(self.operator)

    async def operate(self, until: float) -> None:
        """Begin actions until the given time, and wait for all of them to end."""
        operator = self.operator
        operator.world.timeline.note_drawn("operations", self.actions)
        begun: list[asyncio.Task[None]] = []
        while operator.now < until:
            self.operation_began.set()
            begun.append(operator.world.start(attempt(operator.rng.choice(self.actions), operator)))
            await asyncio.wait(begun[-1:], timeout=ATTENTION_S)
            await asyncio.sleep(operator.rng.uniform(0, PAUSE_S_MAX))
        await asyncio.gather(*begun)

    async def check_writes(self) -> None:
        """Check that no acknowledged write or rotation has been lost."""
        await self.ledger.check()
        await self.keys.check(self.operator)


async def attempt(action: Action, operator: Operator) -> None:
    """Perform an action, unless a fault or another action keeps it from ending."""
    with suppress(FaultError, ClaimedError):
        await action(operator)
