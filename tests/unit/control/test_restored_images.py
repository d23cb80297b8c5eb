"""What the plan of a restore says about the archive's local images."""

from dataclasses import replace

from msgspec import structs

from cluster.formats.volumes.stack_archive import ExportedService
from cluster.state.changes import PutService
from tests.unit.control.placements import run
from tests.unit.control.restore_world import DATA, IN_SHOP, NEW, OLD, archive, plan, three_nodes


def test_plan_does_not_suggest_to_move_a_tag_of_another_stack():
    world, plain = three_nodes(), archive(DATA)
    services = (*plain.services, ExportedService("shop_web", OLD))
    manifest = structs.replace(plain, services=services, images=(OLD,))

    def suggests_tag(stack):
        return any("hivewire image tag" in it for it in plan(world, manifest, stack).notes)

    assert suggests_tag("staging")
    run(world, f"service shop_web {IN_SHOP}")
    (web,) = world.snapshot.services.values()
    spec = replace(web.spec, task=replace(web.spec.task, image=NEW))
    world.apply([PutService(replace(web, spec=spec), expect=web.meta.version)])
    assert not suggests_tag("staging")
