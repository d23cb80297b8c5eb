"""The time of a volume's last export lasts as long as its data stays bound."""

from cluster.model.ids import NodeId
from cluster.state.changes import RecordExport, ReleaseVolume
from cluster.state.volumes import last_exports
from tests.unit.control.placements import DB, run
from tests.unit.control.world import World

A = NodeId("a")


def test_last_export_survives_new_tasks_but_not_a_release() -> None:
    world = World()
    world.handle("cluster\nnode a")
    run(world, "run", DB)
    world.apply([RecordExport("data", A, 5), RecordExport("data", A, 4)])
    world.apply([RecordExport("data", NodeId("b"), 6), RecordExport("other", A, 6)])
    run(world, "run", f"{DB} image=db:2")
    assert last_exports(world.snapshot) == {("data", A): 5}
    world.apply([ReleaseVolume("data", A)])
    run(world, "run", f"{DB} image=db:3")
    assert last_exports(world.snapshot) == {("data", A): 0}
