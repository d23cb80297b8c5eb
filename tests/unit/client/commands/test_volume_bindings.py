"""Commands, warnings and errors related to volume bindings."""

from dataclasses import replace

import pytest

from cluster.model.ids import NodeId
from cluster.model.node import NodeState, Role
from cluster.model.volume import VolumeBinding
from cluster.state.changes import PutNode, PutVolumeBinding
from cluster.state.volumes import all_bindings
from tests.fakes.backend import make_node
from tests.unit.client.commands.conftest import CREATE_SERVICE
from tests.unit.client.conftest import Shell


@pytest.fixture(autouse=True)
async def bind_to_two_lost_workers(shell: Shell) -> None:
    for slot in (1, 2):
        node = make_node(NodeId(str(slot) * 25), f"w{slot}", Role.WORKER, slot + 1)
        node = replace(node, state=NodeState.DOWN)
        binding = VolumeBinding("data", "db", slot, node.id, f"w{slot}")
        await shell.backend.commit([PutNode(node), PutVolumeBinding(binding)])


async def test_release_needs_one_node_and_confirmation(shell: Shell) -> None:
    assert "--node" in await shell.run("volume", "release", "-f", "data", code=1)
    assert "db.2" in await shell.run("volume", "release", "data", "--node=w2", stdin="n\n", code=1)
    await shell.run("volume", "release", "data", "--node=w1", stdin="y\n")
    assert [it.owner for it in all_bindings(shell.backend.snapshot())] == ["db.2"]


async def test_error_is_printed_without_its_grpc_status(shell: Shell) -> None:
    refusal = await shell.run("node", "rm", "w1", code=1)
    assert refusal.startswith("Error response from daemon: node w1 holds")


async def test_drain_and_node_rm_name_the_volumes(shell: Shell) -> None:
    assert "data (db.1)" in await shell.run("node", "update", "--availability=drain", "w1")
    assert "data (db.1)" in await shell.run("node", "rm", "w1", code=1)
    warning = await shell.run("node", "rm", "--force", "w1")
    assert warning.index("stack restore") < warning.index("volume release")
    await shell.run("volume", "release", "-f", "data", "--node=w1")


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        ("--mount src=data,dst=/d --update-order start-first", 0, "hivewire.shared-volumes=true"),
        ("--label hivewire.shared-volumes=true", 1, "expected a service with a local"),
        ("--label hivewire.shared-volumes=true --mount src=db,dst=/d --mode global", 0, ""),
        ("--label hivewire.shared-volumes=true --mount src=data,dst=/d", 0, "copies on w1, w2"),
        ("--label hivewire.near-volumes=a,,b", 1, "expected up to 100 volume names"),
        ("--label hivewire.replacement-delay=30", 1, "expected a duration"),
        ("--label hivewire.at-most-one=yes", 1, "expected true or false"),
        ("--label hivewire.node-bound=true", 1, "expected a service with a bind mount"),
        ("--container-label hivewire.at-most-one=true", 1, "expected it on a service"),
    ],
)
async def test_setting_without_effect_is_reported(
    shell: Shell, options: str, code: int, message: str
) -> None:
    assert message in await shell.run(*CREATE_SERVICE, *options.split(), "nginx", code=code)


@pytest.mark.parametrize("command", ["update -d --mount-rm /d pg", "rollback -d pg"])
async def test_change_is_rejected_if_its_volume_is_bound_before_it_commits(
    shell: Shell, command: str
) -> None:
    await shell.run(*CREATE_SERVICE, "--name=pg", "--replicas=0", "nginx")
    await shell.run("service", "update", "-d", "--mount-add=src=rows,dst=/d", "pg")
    binding = VolumeBinding("rows", "pg", 1, NodeId("1" * 25), "w1")
    shell.backend.concurrent_changes = [PutVolumeBinding(binding)]
    assert "without its data" in await shell.run("service", *command.split(), code=1)
