"""Exports and restores of a short-lived stack, which race with moves. `StackData` checks them."""

import asyncio
import io
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

from cluster.client.commands.exports import _Events, _write_stack
from cluster.client.errors import CliError
from cluster.formats.volumes.stack_archive import StackEncoder
from cluster.model.label_names import STACK_LABEL
from cluster.model.restore import RestorePhase
from tests.simulation.simulator.random_faults.workloads.operator import (
    FaultError,
    Operator,
    RefusalError,
    allowing,
)
from tests.simulation.simulator.random_faults.workloads.services import deployed
from tests.simulation.simulator.random_faults.workloads.specs import mounts
from tests.simulation.simulator.random_faults.workloads.volumes import MOVE_REFUSALS, move
from tests.simulation.simulator.specs import service_spec
from tests.simulation.simulator.stack_data import WRITERS, StackData, read_archive

EXPORTS, RESTORES = "/hivewire/exports/stacks", "/hivewire/stack-restores"
EXPORT_REFUSALS = (
    "being moved",
    "changed during the export",
    "(started|exited|got a signal) during the pause",
)
"""The results of an export that a move, a drain or the crash of a task explains."""
RESTORE_REFUSALS = ("being moved", "changed since the plan", "changed during the upload")


async def export_and_restore_stack(operator: Operator) -> None:
    """Restore an export in place, or under another name before that stack's deployment."""
    world, name = operator.world, f"shop{operator.new_number()}"
    original = StackData(world, name)
    with operator.share("members"), original.watched():
        async with _running(operator, original):
            archive = await _despite_move(operator, original, partial(_export, operator, original))
            exported = original.last_write
            await operator.observe(f"{name} writes", lambda: original.last_write > exported)
            if operator.rng.random() < 0.7:
                restore = partial(_restore, operator, original, archive)
                await _despite_move(operator, original, restore)
                await operator.observe(f"{name} runs again", original.is_writing)
                assert original.restores, "a successful restore has had no effect"
                original.check_nothing_deleted()
                return
            copy = StackData(world, f"{name}copy", starts_empty=False)
            with copy.watched():
                await operator.expect("it is restored", partial(_restore, operator, copy, archive))
                async with _running(operator, copy):
                    pass


@asynccontextmanager
async def _running(operator: Operator, data: StackData) -> AsyncGenerator[None]:
    operator.note(f"deploy the stack {data.name}")
    labels = {"Labels": {STACK_LABEL: data.name}}
    async with AsyncExitStack() as stack:
        for name in (f"{data.name}_{it}" for it in WRITERS):
            own = [it | {"VolumeOptions": labels} for it in mounts(name)]  # not external
            spec = service_spec(name, Mounts=own) | labels
            await stack.enter_async_context(deployed(operator, spec))
        await operator.observe(f"{data.name} runs", data.is_writing)
        yield


async def _despite_move[T](
    operator: Operator, data: StackData, attempt: Callable[[], Awaitable[T]]
) -> T:
    """Repeat an attempt until it succeeds. In half of the calls, a move begins near the first."""
    rng = operator.rng

    async def try_move() -> None:
        await asyncio.sleep(rng.expovariate(2))
        for source in data.hosts("db")[: rng.randrange(2)]:
            target = rng.choice([it for it in operator.machines if it is not source])
            with suppress(FaultError), allowing(*MOVE_REFUSALS, "was removed or replaced"):
                await move(operator, f"{data.name}_db", source, target)

    moving = operator.world.start(try_move())
    await asyncio.sleep(rng.expovariate(2))
    result = await operator.expect(f"the transfer of {data.name} succeeds", attempt)
    await moving
    return result


async def _export(operator: Operator, data: StackData) -> bytes:
    operator.note(f"export the stack {data.name}")
    acknowledged = data.last_write
    with operator.involving_all_nodes(), allowing(*EXPORT_REFUSALS):
        archive = _as_archive(await operator.exchange("GET", f"{EXPORTS}/{data.name}"))
        data.check_export(read_archive(archive), acknowledged)
        return archive
    return b""


def _as_archive(response: bytes) -> bytes:
    """Do the client's part, which cannot run beside other actions because it blocks."""
    output = io.BytesIO()
    try:
        _write_stack(iter(_Events(io.BytesIO(response))), StackEncoder(), output)
    except CliError as error:
        raise RefusalError(error.message) from error
    return output.getvalue()


async def _restore(operator: Operator, data: StackData, archive: bytes) -> bool:
    """Return whether it has succeeded. After a fault, the next attempt takes over at any step."""
    operator.note(f"restore the stack {data.name}")
    data.permitted = read_archive(archive)
    with operator.involving_all_nodes(), allowing(*RESTORE_REFUSALS):
        plan = await operator.call("POST", f"{RESTORES}/plan?stack={data.name}", archive)
        query = f"stack={data.name}&plan={plan.text('Fingerprint')}"
        key = (await operator.call("POST", f"{RESTORES}?{query}", archive)).text("ID")

        async def is_done() -> bool:
            return (await operator.call("GET", f"{RESTORES}/{key}")).text(
                "Phase"
            ) == RestorePhase.DONE

        return await operator.expect(f"the restore of {data.name} ends", is_done)
    return False
