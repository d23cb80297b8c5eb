"""Volume moves and removals that are interrupted."""

from unittest.mock import patch

import pytest

from cluster.cli.root import main
from cluster.client.errors import CliError, DaemonUnreachableError
from cluster.dispatch.reverse_tunnel import TunnelBroker
from cluster.volumes.catalog import data_directory
from tests.e2e.lab import wait_until
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.programs import RUN_S
from tests.simulation.simulator.random_faults.workloads.specs import VOLUME, db_spec
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster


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


@simulated
def test_printed_commands_work_when_nodes_share_a_name(world: World) -> None:
    m1, w1 = SimulatedCluster.form(world, managers=1, workers=1).nodes
    first, second = (m1.hivewire(f"node inspect --format {{{{.ID}}}} {it}") for it in ("m1", "w1"))

    def command_in(output: str) -> str:
        return output.split("`")[1].removeprefix("hivewire ")

    m1.hivewire("node update --availability pause w1")
    w1.stop_daemon()
    w1.change_hostname("m1")
    w1.start_daemon()
    wait_until("w1 is renamed", lambda: "w1" not in m1.hivewire("node ls").split())
    m1.hivewire("service create --name db --mount source=data,target=/data host sleep infinity")
    source = data_directory(m1.data_root, "data") / "rows"
    target = data_directory(w1.data_root, "data") / "rows"
    source.write_text("precious")

    m1.hivewire(command_in(m1.hivewire(f"volume move data {second}", status=1)))
    removal = command_in(m1.hivewire(f"volume move data {second}"))
    assert command_in(m1.hivewire(f"volume move data {first}", status=1)) == removal
    m1.hivewire("service scale db=0")
    wait_until("db has stopped", lambda: not world.machines["w1"].runtime.running())
    release = command_in(m1.hivewire(f"volume rm --node {second} data", status=1))
    m1.hivewire(f"{release} --force")
    m1.hivewire(removal)
    assert not source.exists()
    assert target.read_text() == "precious", "only the stale copy is deleted"

    m1.hivewire("volume create data")
    assert second in m1.hivewire(f"volume move data {first}", status=1)


@simulated
def test_manager_opens_no_tunnel_to_itself_when_it_moves_its_own_volume(world: World) -> None:
    m1, w1 = SimulatedCluster.form(world, managers=1, workers=1).nodes
    worker = m1.hivewire("node inspect --format {{.ID}} w1")
    m1.hivewire("volume create data")
    (data_directory(m1.data_root, "data") / "rows").write_text("precious")

    original = TunnelBroker.connect
    query = {"volume": "data", "from": "m1", "to": "w1"}
    with (
        patch.object(TunnelBroker, "connect", autospec=True, side_effect=original) as connect,
        world.machines["m1"].client.stream(
            "/hivewire/volume-moves", query, method="POST"
        ) as response,
    ):
        response.read()
    assert (data_directory(w1.data_root, "data") / "rows").read_text() == "precious"
    assert {it.args[1] for it in connect.call_args_list} == {worker}
