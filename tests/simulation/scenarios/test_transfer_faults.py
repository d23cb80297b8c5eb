"""Exports, restores and moves keep their guarantees despite a fault at one of their steps."""

import pytest

from tests.simulation.scenarios import transfer_faults
from tests.simulation.scenarios.transfer_faults import (
    Move,
    RestoreAfterNodeLoss,
    RestoreAsStaging,
    RestoreInNewCluster,
    RestoreRunning,
)
from tests.simulation.simulator.launcher import simulate, simulated
from tests.simulation.simulator.step_faults import Fault, Kind, Victim
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedNode
from tests.support.seeds import simulation_seeds


@pytest.mark.parametrize("seed", simulation_seeds(1))
def test_fault_at_every_step_breaks_no_invariant(seed: int) -> None:
    simulate(f"{transfer_faults.__name__}:sweep", seed)


@pytest.mark.slow
def test_move_waits_for_the_replica_that_an_aborted_move_has_stopped() -> None:
    simulate(f"{transfer_faults.__name__}:sweep", 74)


@pytest.mark.slow
def test_power_loss_brings_back_no_staging_directory() -> None:
    simulate(f"{transfer_faults.__name__}:sweep", 78)


@simulated
def test_writers_thaw_and_show_one_moment_when_a_daemon_hangs(world: World) -> None:
    export = transfer_faults.Export(world)
    export.attempt(Fault(Victim.NODE, Kind.HANGS), "w1: writers frozen")
    export.attempt(Fault(Victim.NODE, Kind.HANGS), "w2: writers frozen")
    export.attempt(Fault(Victim.COORDINATOR, Kind.HANGS), "writers frozen")


@simulated
def test_move_loses_no_write_when_a_node_fails(world: World) -> None:
    Move(world).attempt(Fault(Victim.TARGET, Kind.DIES), "archive unpacked")


@simulated
def test_running_stack_waits_for_a_node_that_misses_a_step_of_its_restore(world: World) -> None:
    restore = RestoreRunning(world)
    restore.attempt(Fault(Victim.NODE, Kind.IS_PARTITIONED), "restore stopping")
    restore.attempt(Fault(Victim.NODE, Kind.DIES), "restore installing")


@simulated
def test_restore_after_a_node_loss_is_repeated_after_another_one(world: World) -> None:
    RestoreAfterNodeLoss(world).attempt(Fault(Victim.NODE, Kind.IS_LOST), "restore installing")


@simulated
def test_restore_in_a_new_cluster_is_repeated_or_completed_after_a_power_loss(world: World) -> None:
    restore = RestoreInNewCluster(world)
    restore.attempt(Fault(Victim.COORDINATOR, Kind.DIES), "archive unpacked")
    restore.attempt(Fault(Victim.NODE, Kind.DIES), "restore installing")


@simulated
def test_restore_waits_for_the_one_whose_client_was_just_killed(world: World) -> None:
    restore = RestoreInNewCluster(world)
    restore.attempt(transfer_faults.CLIENT_RESTARTS, "restore installing")


@simulated
def test_restore_starts_no_second_writer_beside_a_partitioned_one(world: World) -> None:
    restore = RestoreRunning(world)
    m1, w1 = SimulatedNode(world.machines["m1"]), world.machines["w1"]
    m1.hivewire("node update --label-add db=true w2")
    with world.partition([w1], [*world.machines.values()]):
        world.wait_until("w1 is down", lambda: m1.get("/nodes/w1").text("Status.State") == "down")
        assert "tasks may still be writing on node w1" in restore.run_once().stderr


@simulated
def test_restore_as_staging_outlives_the_leader_that_commits_it(world: World) -> None:
    RestoreAsStaging(world).attempt(Fault(Victim.LEADER, Kind.DIES), "restore stopping")
