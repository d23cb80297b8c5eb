"""`stack deploy` and its dry run reject a deployment that would fail, before the first change."""

import asyncio
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from unittest.mock import create_autospec, patch

import pytest

from cluster.api.http.request import BODY_BYTES_MAX
from cluster.client.connection.api import Client
from cluster.client.errors import ApiError
from cluster.client.stack.images.resolver import look_up
from cluster.client.stack.images.selection import FailedLookup
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.ids import NodeId
from cluster.model.node import NodeState, Role
from cluster.model.volume import VolumeBinding
from cluster.state.changes import DeleteTask, PutNode, PutVolumeBinding
from tests.fakes.backend import make_node
from tests.unit.client.conftest import Shell
from tests.unit.client.stack.stack_files import SSD, large_configs, write

pytestmark = pytest.mark.promise("checked-deployment")
ID = re.compile(r"\b\w{25}\b")
GPU = "{generic_resources: [{discrete_resource_spec: {kind: gpu, value: 1}}]}"
HTTPS = "hivewire.https=a.test, hivewire.https.port=80, hivewire.https.tls=x_tls"
HOST_PORT = "ports: [{target: 80, published: 80, mode: host}]"
CPUS = "deploy: {resources: {reservations: {cpus: '1.5'}}, update_config: {order: %s}}"


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


async def rejection(shell: Shell) -> str:
    """Return the error of a deployment, after checking that it is predicted and changes nothing."""
    before = shell.backend.snapshot()
    predicted = await shell.run("stack", "deploy", "--dry-run", code=1)
    assert shell.backend.snapshot() is before
    real = await shell.run("stack", "deploy", code=1)
    assert ID.sub("", real) == ID.sub("", predicted)
    shell.assert_unchanged(before)  # the lock is gone
    return predicted


@pytest.mark.parametrize(
    ("services", "reason"),
    [
        ([SSD], "scheduling constraints not satisfied on 1 node"),
        ([SSD.replace("{p", "{mode: global, p")], "no active node satisfies"),
        ([SSD.replace("{p", "{mode: replicated-job, p")], "constraints not satisfied"),
        ([CPUS % "stop-first"] * 2, "x_s1: no suitable node (insufficient resources"),
        (["deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}"], "max replicas per node"),
        ([HOST_PORT, HOST_PORT], "x_s1: no suitable node (host-mode port already in use"),
        ([f"deploy: {{resources: {{reservations: {GPU}}}}}"], "insufficient resources"),
    ],
)
async def test_service_without_a_suitable_node_is_rejected_unless_detached(
    shell: Shell, services: list[str], reason: str
) -> None:
    write(*services)
    assert reason in await rejection(shell)
    assert reason in await shell.run("stack", "deploy", "--dry-run", "--detach")
    assert reason in await shell.run("stack", "deploy", "--detach")


@pytest.mark.parametrize(
    ("services", "rest", "reason"),
    [
        (["ports: ['80:80']"] * 2, "", "x_s1: port '80' is already in use by service 'x_s0'"),
        (
            ["networks: [a, b]"],
            "networks: {a: &n {ipam: {config: [{subnet: 10.5.0.0/24}]}}, b: *n}",
            "network x_b: subnet 10.5.0.0/24 overlaps network x_a",
        ),
        ([f"deploy: {{labels: [{HTTPS}]}}"], "secrets: {tls: {file: compose.yaml}}", "x_tls"),
    ],
)
async def test_conflict_between_new_objects_is_rejected_even_if_detached(
    shell: Shell, services: list[str], rest: str, reason: str
) -> None:
    write(*services, rest=rest)
    assert reason in await rejection(shell)
    assert reason in await shell.run("stack", "deploy", "--detach", code=1)


async def test_errors_of_a_service_and_of_its_objects_are_reported_together(
    shell: Shell, tmp_path: Path
) -> None:
    (tmp_path / "key").write_text("{{")
    uses = "networks: [bad, absent], secrets: [bad, absent], ports: ['80:80']"
    rest = """
networks: {bad: {driver_opts: {encrypted: maybe}}, absent: {external: true}}
secrets: {bad: {file: key, template_driver: golang}, absent: {external: true}}
configs: {c: {name: no/slash, content: c}}
"""
    write(uses, uses, rest=rest)
    lines = (await rejection(shell)).splitlines()[:-1]
    assert [line.split(": ")[1] for line in lines] == [
        "external network absent does not exist",
        "external secret absent does not exist",
        "network x_bad",
        "secret x_bad",
        "config no/slash",
        "service x_s1",
    ]
    assert "port '80' is already in use" in lines[-1]


async def test_stack_with_large_configs_is_predicted(shell: Shell) -> None:
    write(SSD, rest=large_configs())
    assert "no suitable node" in await shell.run("stack", "deploy", "--dry-run", code=1)


async def test_object_that_exceeds_a_raft_entry_is_rejected(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "large").write_text("".join(f"V{n}={'x' * 100_000}\n" for n in range(14)))
    (tmp_path / "data").write_text("x" * 1_000_000)
    config = f"configs: {{c: {{file: data, labels: [a={'x' * 400_000}]}}}}"
    write("", "env_file: large", rest=config)
    refusal = await shell.run("stack", "deploy", "--dry-run", code=1)
    assert "config x_c: request too large" in refusal
    assert "service x_s1: request too large" in refusal


async def test_feature_that_an_old_node_lacks_is_rejected(shell: Shell) -> None:
    write("", "deploy: {mode: replicated-job, labels: [hivewire.attached=true]}")
    upgrading = replace(shell.backend.snapshot(), level=1)
    with patch.object(shell.backend, "fresh_snapshot", return_value=upgrading):
        assert "finish the upgrade" in await shell.run("stack", "deploy", "--dry-run", code=1)


async def test_trial_has_no_more_values_than_an_ordinary_request(shell: Shell) -> None:
    daemon = Client(f"unix://{shell.socket}")
    body = {"Padding": [[[[0]]]] * (BODY_BYTES_MAX // 4)}
    with pytest.raises(ApiError, match="too many values"):
        await asyncio.to_thread(daemon.post, "/hivewire/stacks/trial", body=body)


async def test_port_that_only_a_later_stage_frees_is_rejected(shell: Shell) -> None:
    write("", "ports: ['80:80']", "")
    await shell.run("stack", "deploy", "--detach")
    write("", "depends_on: {s0: {condition: service_healthy}}", "ports: ['80:80']")
    assert "x_s2: port '80' is already in use" in await rejection(shell)


async def test_stack_is_validated_in_one_request(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    write("", "")
    await shell.run("stack", "deploy", "--detach")
    write("", "networks: [default, n]", "", rest="networks: {n: }\nconfigs: {c: {content: c}}")
    post = create_autospec(Client.post, side_effect=Client.post)
    monkeypatch.setattr(Client, "post", post)
    assert "Target=x_n" in await shell.run("stack", "deploy", "--dry-run")
    assert [call.args[1] for call in post.call_args_list] == ["/hivewire/stacks/trial"]


async def test_update_is_rejected_if_its_tasks_do_not_fit_beside_the_old_ones(shell: Shell) -> None:
    write(CPUS % "start-first")
    await shell.run("stack", "deploy", "--detach")
    write(CPUS % "start-first", command="new")
    assert "insufficient resources" in await rejection(shell)
    write(CPUS % "stop-first", command="new")
    await shell.run("stack", "deploy", "--dry-run")


async def test_resources_of_jobs_and_pruned_services_become_free(shell: Shell) -> None:
    write("", "", CPUS % "stop-first")
    await shell.run("stack", "deploy", "--detach")
    await shell.run("service", "rm", "x_s0")
    job = "deploy: {mode: replicated-job, resources: {reservations: {cpus: '1.5'}}}"
    write(job, CPUS % "stop-first")
    assert "insufficient resources" in await rejection(shell)
    await shell.run("stack", "deploy", "--dry-run", "--prune")


async def test_long_rollout_neither_hides_nor_causes_a_rejection(shell: Shell) -> None:
    write("deploy: {replicas: 60}")
    await shell.run("stack", "deploy", "--detach")
    write("deploy: {replicas: 60}", SSD, command="new")
    predicted = await shell.run("stack", "deploy", "--dry-run", code=1)
    assert ("x_s0" in predicted, "x_s1" in predicted) == (False, True)


@pytest.mark.parametrize("state", [NodeState.DOWN, NodeState.DISCONNECTED])
async def test_volume_is_unavailable_only_if_its_node_is_down(
    shell: Shell, state: NodeState
) -> None:
    node = replace(make_node(NodeId("1" * 25), "w1", Role.WORKER, 2), state=state)
    binding = VolumeBinding("x_data", "x_s0", 1, node.id, "w1")
    await shell.backend.commit([PutNode(node), PutVolumeBinding(binding)])
    write("volumes: ['data:/data']", rest="volumes: {data: {}}")
    if state is NodeState.DOWN:
        assert "volume x_data is on node w1, which is down" in await rejection(shell)
    else:
        await shell.run("stack", "deploy", "--dry-run")


async def test_unchanged_service_without_a_node_is_only_a_warning(shell: Shell) -> None:
    write(SSD)
    await shell.run("stack", "deploy", "--detach")
    write(SSD, "")
    await shell.backend.commit([DeleteTask(it) for it in shell.backend.snapshot().tasks])
    assert "x_s0: no suitable node" in await shell.run("stack", "deploy", "--dry-run")


async def test_dry_run_prints_the_warnings_of_the_deployment(shell: Shell) -> None:
    stateful = "volumes: ['data:/data'], deploy: {update_config: {order: start-first}}"
    write(stateful, rest="volumes: {data: {}}")
    assert "x_s0: stop-first is used" in await shell.run("stack", "deploy", "--dry-run")


async def test_missing_dockerfile_is_rejected(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "buildah").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "compose.yaml").write_text("{name: x, services: {web: {build: .}}}")
    assert "contains no Dockerfile" in await rejection(shell)
    (tmp_path / "Containerfile").touch()
    await shell.run("stack", "deploy", "--dry-run")


class Registry(Client):
    """Fake client whose registry fails with the status that is the image's name."""

    def get(
        self,
        path: str,
        query: Mapping[str, object] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> JsonObject:
        del query, headers
        raise ApiError(int(path.removeprefix("/distribution/").partition("@")[0]), "no")


@pytest.mark.parametrize(
    ("status", "is_new", "is_refused"),
    [(404, False, True), (401, True, True), (401, False, False), (503, True, False)],
)
def test_digest_is_refused_only_if_the_nodes_could_not_pull_it(
    status: int, is_new: bool, is_refused: bool
) -> None:
    failure = look_up(Registry("unix:///none"), f"{status}@sha256:{'a' * 64}", {})
    assert isinstance(failure, FailedLookup)
    assert bool(failure.refusal(has_other_login=not is_new)) is is_refused


@pytest.mark.parametrize(
    ("constraints", "is_bound", "count"),
    [([], False, 2), (["node.role==worker"], False, 1), ([], True, 1)],
)
async def test_bind_source_is_needed_on_every_node_that_could_be_chosen(
    shell: Shell, constraints: list[str], count: int, *, is_bound: bool
) -> None:
    node = replace(make_node(NodeId("1" * 25), "w1", Role.WORKER, 2), state=NodeState.READY)
    binding = PutVolumeBinding(VolumeBinding("/srv/pg", "x_db", 1, node.id, "w1"))
    await shell.backend.commit([PutNode(node), *[binding] * is_bound])
    mount = {"Type": "bind", "Source": "/srv/pg", "Target": "/data"}
    container = {"Image": "host", "Args": ["serve"], "Mounts": [mount]}
    task = {"ContainerSpec": container, "Placement": {"Constraints": constraints}}
    spec = {"Name": "x_db", "Labels": {"hivewire.node-bound": "true"}, "TaskTemplate": task}
    body = {"Stack": "x", "Steps": [{"Action": "create", "Kind": "service", "Spec": spec}]}
    daemon = Client(f"unix://{shell.socket}")
    results = await asyncio.to_thread(daemon.post, "/hivewire/stacks/trial", body=body)
    assert len(results.items()[0].fields("Nodes")) == count
