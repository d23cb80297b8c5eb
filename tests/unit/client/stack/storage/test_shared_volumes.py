"""Services of a stack that mount the same volume get the same files."""

from itertools import permutations

import pytest

from cluster.client.compose.project import load
from cluster.client.compose.stack import translate
from cluster.client.stack.storage.shared_volumes import with_shared_volumes
from cluster.control.batch import decide_all
from cluster.control.slots import should_run
from cluster.formats.engine_api.service_spec import read_service_spec
from cluster.model.ids import ServiceId
from cluster.model.service import Service, ServiceSpec
from cluster.state.changes import PutService
from tests.unit.control.world import World

DEFINITIONS = """
volumes: {v1: {}, v2: {}, v3: {}, nfs: {driver_opts: {type: nfs, device: ':/x', o: addr=nas}}}
networks: {host: {external: true}}
"""


def specs(*services: str) -> list[ServiceSpec]:
    """Translate services, each given as the inside of a YAML mapping, and name them s0, s1..."""
    lines = [f"  s{n}: {{networks: [host], {it}}}" for n, it in enumerate(services)]
    text = "\n".join([DEFINITIONS, "services:", *lines]).encode()
    project = load(["/compose.yaml"], {}, lambda path: text if path.endswith("yaml") else b"", [])
    stack = translate(project, "x", lambda _: b"")
    return [read_service_spec(it) for it in with_shared_volumes(stack.services)]


def settle(world: World) -> None:
    """Converge. A reader that was placed before its volume was bound moves in the second pass."""
    world.apply(decide_all(world.snapshot, world.now, world.rng))
    world.run()


@pytest.mark.promise("bound-replica")
@pytest.mark.parametrize("is_staged", [False, True])
@pytest.mark.parametrize("read_only", ["", ":ro"])
@pytest.mark.parametrize("constraints", ["", "node.id==c"])
def test_chain_of_volumes_is_on_one_node_in_any_order(
    is_staged: bool, read_only: str, constraints: str
) -> None:
    chain = specs(
        "image: a, volumes: ['v1:/1']",
        f"image: b, volumes: ['v1:/1{read_only}', 'v2:/2{read_only}']",
        "image: c, volumes: ['v2:/2', 'v3:/3'], deploy: {mode: replicated-job}",
        "image: d, volumes: ['v3:/3:ro'], "
        f"deploy: {{replicas: 2, placement: {{constraints: [{constraints}]}}}}",
    )
    for order in permutations(chain):
        world = World()
        world.handle("cluster\nnode a\nnode b\nnode c")
        for spec in order:
            world.apply([PutService(Service(ServiceId(spec.name), spec))])
            if is_staged:
                settle(world)
        settle(world)
        nodes = [it.node for it in world.tasks() if should_run(it)]
        assert nodes == ["c" if constraints else nodes[0] or ""] * 5, world.handle("tasks")


@pytest.mark.parametrize(
    ("replicated", "deploy", "other", "is_shared"),
    [
        ("'v1:/1'", "", "image: a, volumes: ['v1:/1']", False),
        ("'v1:/1:ro', '/srv/pg:/2'", "", "image: b, volumes: ['v1:/1']", False),
        ("'v1:/1:ro'", "", "image: b, volumes: ['v1:/1']", True),
        ("'v1:/1'", "", "image: b, volumes: ['v1:/1']", False),
        ("'v1:/1'", "", "image: a, volumes: ['v1:/1:ro']", False),
        ("'v1:/1'", "", "image: a, volumes: ['v1:/1'], deploy: {mode: replicated-job}", False),
        ("'v1:/1'", "", "image: a, volumes: ['v1:/1'], deploy: {replicas: 3}", False),
        ("'v1:/1', 'v2:/2'", "", "image: a, volumes: ['v1:/1']", False),
        ("'v1:/1', '/srv:/2'", "labels: [hivewire.node-bound=true]", "image: a, volumes: ['v1:/1']",
         False),
        ("'v1:/1', 'v2:/2:ro'", "", "image: b, volumes: ['v2:/2']", False),
        ("'nfs:/1'", "", "image: a, volumes: ['nfs:/1']", False),
        ("'v1:/1'", "placement: {max_replicas_per_node: 1}", "image: a, volumes: ['v1:/1']", False),
        ("'v1:/1'", "labels: [hivewire.shared-volumes=false]", "image: a, volumes: ['v1:/1']",
         False),
    ],
)  # fmt: skip
def test_replicas_share_by_default_only_if_they_only_read(
    replicated: str, deploy: str, other: str, is_shared: bool
) -> None:
    first, _ = specs(f"image: a, volumes: [{replicated}], deploy: {{replicas: 2, {deploy}}}", other)
    assert first.settings.shares_volumes is is_shared


def test_readers_of_separate_copies_keep_their_own_constraints() -> None:
    reader = "image: b, volumes: ['v1:/1:ro'], deploy: {placement: {constraints: [node.id==%s]}}"
    stack = specs("image: a, volumes: ['v1:/1'], deploy: {replicas: 2}", reader % "a", reader % "b")
    assert [it.task.placement.constraints for it in stack] == [(), ("node.id==a",), ("node.id==b",)]
