"""The managers protect a stack from requests that do not ask for a risky change."""

from base64 import b64encode

import pytest

from cluster.model.label_names import IMAGE_LABEL, PULL_POLICY_LABEL, STACK_LABEL
from cluster.model.stack.release import NEW_IMAGE_HEADER, PEERS_HEADER
from cluster.model.task import TaskState, TaskStatus
from cluster.model.volume import VolumeBinding
from cluster.state.changes import PutVolumeBinding, ReportStatus
from tests.fakes.backend import MemoryBackend
from tests.unit.api.caller import SERIAL_JOB, Caller, call_with

pytestmark = pytest.mark.promise("pinned-image")
TAG = "postgres:15"
OLD, NEW = (f"{TAG}@sha256:{it * 64}" for it in "ab")
LABELS = {STACK_LABEL: "shop", IMAGE_LABEL: TAG}
DATA = [{"Type": "volume", "Source": "data", "Target": "/data"}]


def stacked(
    image: str, name: str = "db", labels: dict[str, str] | None = None, **container: object
) -> dict[str, object]:
    """Return a spec as `docker stack deploy` sends it."""
    labels = LABELS if labels is None else labels
    task = {"ContainerSpec": {"Image": image, "Mounts": DATA if name == "db" else [], **container}}
    return {"Name": name, "Labels": labels, "TaskTemplate": task}


async def send(
    api: Caller, spec: dict[str, object], query: str = "", headers: dict[str, str] | None = None
) -> str:
    """Update a service, and return the refusal or an empty string."""
    path = f"/services/{spec['Name']}"
    before = await api.get(path)
    update = f"{path}/update?version={before['Version']['Index']}&{query}"
    status, answer = await call_with(api, "POST", update, headers or {}, spec)
    if status == 200:
        return ""
    assert await api.get(path) == before
    return str(answer["message"])


@pytest.mark.parametrize(
    "spec",
    [stacked(NEW), stacked(TAG), stacked(NEW, labels={})],
    ids=["moved", "bare", "no-labels"],
)
async def test_deployment_does_not_upgrade_data(api: Caller, spec: dict[str, object]) -> None:
    await api.post("/services/create", stacked(OLD), 201)
    assert "--resolve-image changed" in (await send(api, spec)).splitlines()[1]
    assert await send(api, spec, headers={NEW_IMAGE_HEADER: "false", PEERS_HEADER: "db"})
    assert not await send(api, stacked(OLD, Env=["A=1"]))


@pytest.mark.parametrize(
    ("labels", "query", "headers"),
    [
        ({}, "registryAuthFrom=spec", {}),
        ({}, "rollback=none", {}),
        ({}, "", {NEW_IMAGE_HEADER: "true"}),
        ({}, "", {"User-Agent": "hivewire", PEERS_HEADER: "db"}),
        ({PULL_POLICY_LABEL: "always"}, "", {}),
        ({IMAGE_LABEL: NEW}, "", {}),
    ],
)
async def test_requested_upgrade_is_accepted(
    api: Caller, labels: dict[str, str], query: str, headers: dict[str, str]
) -> None:
    await api.post("/services/create", stacked(OLD), 201)
    spec = stacked(NEW, labels={STACK_LABEL: "shop", IMAGE_LABEL: TAG, **labels})
    assert not await send(api, spec, query, headers)
    assert (await api.get("/services/db"))["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] == NEW


async def test_service_outside_of_a_stack_gets_any_digest(api: Caller) -> None:
    await api.post("/services/create", stacked(OLD, labels={}), 201)
    assert not await send(api, stacked(NEW, labels={}))


@pytest.mark.parametrize(
    ("labels", "is_refused"),
    [
        ({}, True),
        ({STACK_LABEL: "other"}, False),
        ({PULL_POLICY_LABEL: "always"}, False),
        ({IMAGE_LABEL: OLD}, False),
    ],
)
async def test_migration_does_not_get_ahead_of_its_data(
    api: Caller, labels: dict[str, str], *, is_refused: bool
) -> None:
    database = stacked(OLD, labels={STACK_LABEL: "shop", IMAGE_LABEL: TAG, **labels})
    for spec in (database, stacked(OLD, "migrate")):
        await api.post("/services/create", spec, 201)
    assert ("db has data" in await send(api, stacked(NEW, "migrate"))) is is_refused


async def test_data_of_a_removed_stack_is_not_upgraded(api: Caller, backend: MemoryBackend) -> None:
    (node,) = backend.snapshot().nodes
    await backend.commit([PutVolumeBinding(VolumeBinding("data", "db", 1, node, "n", image=OLD))])
    assert f"`image: {OLD}`" in await api.refused("POST", "/services/create", 400, stacked(NEW))
    pinned = stacked(OLD, labels={STACK_LABEL: "shop", IMAGE_LABEL: OLD})
    await api.post("/services/create", pinned, 201)


async def test_outdated_file_restores_no_retired_secret(api: Caller) -> None:
    specs: list[dict[str, object]] = []
    for name in ("first", "second"):
        body = {"Name": name, "Data": b64encode(name.encode()).decode()}
        secret = {"SecretID": (await api.post("/secrets/create", body, 201))["ID"]}
        reference = {**secret, "SecretName": name, "File": {"Name": "key", "UID": "0", "GID": "0"}}
        specs.append(stacked(OLD, Secrets=[reference]))
    await api.post("/services/create", specs[0], 201)
    assert not await send(api, specs[1])
    assert "has a retired value" in await send(api, specs[0])
    assert not await send(api, specs[0], "registryAuthFrom=spec")


def seed(image: str, labels: dict[str, str] = LABELS, *, is_job: bool = True) -> dict[str, object]:
    spec = stacked(image, "seed", labels)
    if is_job:
        return {**spec, "Mode": SERIAL_JOB}
    task = {"ContainerSpec": {"Image": image}, "RestartPolicy": {"Condition": "none"}}
    return {**spec, "TaskTemplate": task}


async def end_tasks(backend: MemoryBackend, state: TaskState) -> None:
    tasks = backend.snapshot().tasks.values()
    status = TaskStatus(state, backend.now())
    await backend.commit([ReportStatus(it.id, it.node, status) for it in tasks])


@pytest.mark.parametrize("is_job", [True, False])
async def test_moved_tag_does_not_repeat_a_completed_task(
    api: Caller, backend: MemoryBackend, *, is_job: bool
) -> None:
    await api.post("/services/create", seed(OLD, is_job=is_job), 201)
    await end_tasks(backend, TaskState.COMPLETE)
    assert "would run again" in await send(api, seed(NEW, is_job=is_job))
    assert not await send(api, seed(OLD, is_job=is_job))


@pytest.mark.parametrize(
    ("state", "labels", "query", "headers"),
    [
        (TaskState.FAILED, {}, "", {}),
        (TaskState.RUNNING, {}, "", {}),
        (TaskState.COMPLETE, {PULL_POLICY_LABEL: "always"}, "", {}),
        (TaskState.COMPLETE, {}, "registryAuthFrom=spec", {}),
        (TaskState.COMPLETE, {}, "", {PEERS_HEADER: "seed web"}),
    ],
)
async def test_one_off_task_follows_its_tag_if_unfinished_or_asked(
    api: Caller,
    backend: MemoryBackend,
    *,
    state: TaskState,
    labels: dict[str, str],
    query: str,
    headers: dict[str, str],
) -> None:
    await api.post("/services/create", seed(OLD), 201)
    await end_tasks(backend, state)
    assert not await send(api, seed(NEW, LABELS | labels), query, headers)


async def test_added_migration_gets_no_newer_image_than_the_data(api: Caller) -> None:
    await api.post("/services/create", stacked(OLD), 201)
    assert f"`image: {OLD}`" in await api.refused("POST", "/services/create", 400, seed(NEW))
    await api.post("/services/create", seed(OLD, LABELS | {IMAGE_LABEL: OLD}), 201)
    assert f"`image: {OLD}`" in await send(api, seed(NEW))


async def test_upgrade_command_needs_no_lookup(api: Caller) -> None:
    await api.post("/services/create", stacked(OLD), 201)
    assert f"`docker service update --image {NEW} db`" in await send(api, stacked(NEW))
