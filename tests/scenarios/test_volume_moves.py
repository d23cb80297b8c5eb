"""Volume moves and removals that are interrupted."""

from __future__ import annotations

import pytest

from cluster.cli.main import main
from cluster.client.errors import CliError, DaemonUnreachableError
from tests.simulator.launcher import simulated
from tests.simulator.programs import RUN_S
from tests.simulator.random_faults.workloads import VOLUME, db_spec
from tests.simulator.world import World


@simulated
def test_client_says_how_to_find_the_volume_when_its_manager_dies(world: World) -> None:
    (m1,) = world.form_cluster(1, 0)
    m1.client.post("/networks/create", body={"Name": "app", "Driver": "overlay"})
    m1.client.post("/services/create", body=db_spec())
    world.wait_until("the database runs", m1.runtime.running)
    world.join(world.add_machine("w1"), m1, "Worker")
    world.wait_until(
        "w1 is ready", lambda: m1.client.get("/nodes/w1").text("Status.State") == "ready"
    )

    world.loop.call_later(3 * RUN_S, m1.power_off)
    with pytest.raises(CliError, match="during the volume move: run `hivewire volume ls`"):
        main(["-H", m1.client.host, "volume", "move", VOLUME, "w1"], standalone_mode=False)
    with pytest.raises(DaemonUnreachableError):
        main(
            ["-H", m1.client.host, "volume", "move", "--from=m1", VOLUME, "w1"],
            standalone_mode=False,
        )
    m1.power_on()
    world.wait_until("the database runs on its old node", m1.runtime.running)


@simulated
def test_removal_on_a_disk_that_stays_full_names_the_cause(world: World) -> None:
    (m1,) = world.form_cluster(1, 0)
    m1.client.post("/volumes/create", body={"Name": VOLUME})
    m1.set_disk_full(is_full=True)
    with pytest.raises(CliError, match="No space left on device"):
        m1.client.delete(f"/volumes/{VOLUME}")
