"""Each action of the random runs has its expected outcome in a cluster without faults.

A random run draws only some, and its faults excuse many failures.
"""

import asyncio
import re
import time
from functools import partial

import pytest

from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.random_faults.delays import holding_next_proposal
from tests.simulation.simulator.random_faults.run import Run
from tests.simulation.simulator.random_faults.workloads import (
    containers,
    intruders,
    invalid_requests,
    keys,
    nodes,
    races,
    readiness,
    services,
    stacks,
    stateful,
    updates,
    uploads,
)
from tests.simulation.simulator.random_faults.workloads.disturbances import AFTERMATH_S
from tests.simulation.simulator.random_faults.workloads.operator import (
    FaultError,
    Operator,
    RefusalError,
    RequestError,
)
from tests.simulation.simulator.random_faults.workloads.specs import (
    VOLUME,
    network_spec,
    secret_spec,
)
from tests.simulation.simulator.random_faults.workloads.volumes import move
from tests.simulation.simulator.world import World


@simulated
def test_invalid_and_conflicting_requests_are_refused(world: World) -> None:
    operator = Run(world, world.form_cluster(2, 0)).workloads.operator
    world.run(invalid_requests.send_invalid_requests(operator, len(invalid_requests.ANY_TIME)))
    world.run(invalid_requests.endanger_bound_data(operator))
    for action in (races.take_twice, races.use_and_remove, races.lose_stack_lock):
        world.run(action(operator))


@simulated
def test_failing_updates_end_as_their_failure_action_says(world: World) -> None:
    operator = Run(world, world.form_cluster(1, 0)).workloads.operator
    cases = zip(updates.FLAWS, ("rollback", "pause", "continue", "pause"), strict=True)
    for flaw, action in cases:
        world.run(
            *(updates.check_failing_update(operator, it, flaw, action) for it in ("web", "db"))
        )
    world.run(updates.roll_back(operator), stateful.fail_update_that_adds_a_volume(operator))


@simulated
def test_short_lived_services_and_containers_have_their_outcomes(world: World) -> None:
    operator = Operator(world, world.form_cluster(1, 2))
    operator.machines[0].client.post("/networks/create", body=network_spec("app"))
    actions = (
        services.deploy_and_remove,
        services.constrain,
        readiness.switch_over,
        containers.run_container,
        stateful.move_shard,
        stateful.rename_stateful_service,
        stateful.add_second_writer,
        uploads.share_and_restore,
        keys.change_autolock,
    )
    world.run(*(action(operator) for action in actions))


@simulated
def test_stacks_are_exported_and_restored_while_their_volumes_move(world: World) -> None:
    operator = Operator(world, world.form_cluster(1, 2))
    world.run(*(stacks.export_and_restore_stack(operator) for _ in range(4)))


@simulated
def test_rows_survive_the_removal_of_their_node_and_a_restore_of_the_cluster(world: World) -> None:
    m1, w1 = machines = world.form_cluster(1, 1)
    run = Run(world, machines)
    operator = run.workloads.operator
    if operator.processes("db")[0][0] is m1:
        world.run(move(operator, VOLUME, m1, w1))
    world.run(nodes.check_replacement(operator, w1, has_left=False))
    run.expect_recovery(restores_backup=True)


@simulated
def test_intruders_are_refused_by_the_checks_that_they_attack(world: World) -> None:
    _, m2, _ = machines = world.form_cluster(2, 1)
    workloads = Run(world, machines).workloads
    operator = workloads.operator
    world.run(intruders.guess_token(operator), workloads.thieves.exceed_worker_role(operator))
    world.run(operator.update("/nodes/m2", {"Role": "worker"}))
    world.run(operator.remove("/nodes/w1?force=true"))
    world.wait_until("m2 is a worker", lambda: not m2.is_manager)
    world.run(workloads.thieves.use_outdated_certificates(operator))

    timeline = "\n".join(it.text for it in world.timeline.lines)
    assert "no decision" not in timeline
    for attack, reason in {
        "join with an invalid token": "A valid join token is necessary",
        "join Raft": "is not a manager",
        "read the services": "Engine API access denied",
        "locate an image": "is not assigned",
        "attach to a network of services": "not manually attachable",
        "forge a container's name": "invalid --name",
        "mount a secret": "invalid secrets",
        "remove a task of a service": "No such container",
        "renew": "was removed",
        "create a container": "was removed",
        "remove a volume": "was removed",
    }.items():
        assert re.search(f"{attack} on m1: refused: .*{reason}", timeline), attack


@simulated
def test_only_a_recent_fault_explains_a_failed_request(world: World) -> None:
    m1, w1 = machines = world.form_cluster(1, 1)
    operator = Operator(world, machines)

    async def expect_error(kind: type[RequestError], path: str, machine: Machine) -> None:
        with pytest.raises(RequestError) as raised:
            await operator.call("GET", path, machine=machine)
        assert raised.type is kind

    with world.partition([m1], [w1]):
        world.run(expect_error(RefusalError, "/services/missing", m1))
        world.run(expect_error(FaultError, "/services", w1))
    time.sleep(AFTERMATH_S + 1)
    world.run(expect_error(RequestError, "/services", w1))  # a worker always answers with 503


@simulated
def test_held_proposal_is_overtaken_by_a_later_one(world: World) -> None:
    leader, follower, _ = machines = world.form_cluster(3, 0)
    create = partial(Operator(world, machines).call, "POST", "/configs/create", secret_spec("name"))

    async def lose() -> None:
        with pytest.raises(RefusalError, match="already exists"):
            await create(machine=follower)

    async def overtake() -> None:
        await asyncio.sleep(2)
        await create(machine=leader)

    time.sleep(1)
    with holding_next_proposal(follower, hold_s=3):
        world.run(lose(), overtake())
    assert leader.is_leader
