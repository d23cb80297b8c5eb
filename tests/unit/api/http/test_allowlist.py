"""Read-only users and workers see no field outside the allowlist, on any route."""

import asyncio
import dataclasses
import json
import re
import socket
from collections.abc import AsyncGenerator, Iterator
from pathlib import Path
from typing import Any, get_type_hints

import msgspec
import pytest
from aiohttp.test_utils import TestClient, TestServer
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.backend.node_context import LocalState, Membership
from cluster.api.dashboard import usage
from cluster.api.engine import guests, stats, system
from cluster.api.engine.events import EventHistory
from cluster.api.http.access import NODE_PATH, READ_ONLY, ROLE_HEADER
from cluster.api.server import make_worker_app, serve
from cluster.client.terminal.spec_changes import SERVICE, change_lines
from cluster.formats.engine_api.allowlist import (
    ERROR,
    HEADLINE,
    HIDDEN,
    SUMMARIES,
    VISIBLE,
    visible,
)
from cluster.formats.engine_api.request_keys import (
    ANY_KEYS,
    CONTAINER_CREATE,
    SERVICE_SPEC,
    SWARM_SPEC,
    KeyTree,
)
from cluster.formats.images.image import ImageConfig
from cluster.formats.images.manifest import HistoryEntry, ImageDescription
from cluster.images.inventory import StoredImage
from cluster.model.container import Mount, MountKind
from cluster.model.ids import NodeId
from cluster.model.node import Role
from cluster.model.problems import KINDS
from cluster.model.service import UpdateState, UpdateStatus
from cluster.model.standalone import ContainerSettings, GuestKind, GuestSpec
from cluster.model.task import (
    SCHEDULER_REASONS,
    CheckResult,
    Health,
    HealthReport,
    Reason,
    TaskState,
    TaskStatus,
    container_id,
)
from cluster.runtime.stats import Process
from cluster.state.changes import PutNode
from cluster.state.tasks import tasks_of
from cluster.volumes.store import VolumeStore
from dataplane.floating.driver import AddressState, AddressStatus
from tests.fakes.backend import IDLE_VIEW, START, MemoryBackend, make_node
from tests.unit.api.caller import Caller, filters, service_spec, serving

pytestmark = pytest.mark.promise("read-only-fields")
CANARY = re.compile(r"CANARY[\w.]*")
READER = {ROLE_HEADER: "read-only"}
PAST = f"since=1&until={START + 9e5}"
PUBLIC = frozenset({
    "name", "image", "labels", "hostname", "target", "source", "driver", "networks", "placement",
    "capabilities_added", "capabilities_dropped", "id", "docker", "diff_ids", "architecture", "os",
    "created",
})  # fmt: skip
"""The model's fields that get no canary. Any other string field gets one, including a new one."""


def planted[T](value: T, path: str) -> T:
    """Return a dataclass or struct with a distinct canary in each string field but `PUBLIC`."""
    old: Any = value
    changes: dict[str, object] = {}
    for name, kind in get_type_hints(type(value)).items():
        canary, inner = f"CANARY.{path}.{name}", getattr(old, name)
        strings: dict[object, object] = {
            str: canary,
            tuple[str, ...]: (canary,),
            tuple[tuple[str, str], ...]: ((f"{canary}.key", canary),),
            dict[str, str]: {f"{canary}.key": canary},
        }
        if name in PUBLIC:
            continue
        if kind in strings:
            changes[name] = strings[kind]
        elif dataclasses.is_dataclass(inner) or isinstance(inner, msgspec.Struct):
            changes[name] = planted(inner, f"{path}.{name}")
    is_struct = isinstance(old, msgspec.Struct)
    new: Any = (msgspec.structs.replace if is_struct else dataclasses.replace)(old, **changes)
    result: T = new
    return result


def unlisted(request: KeyTree, listed: KeyTree, path: str) -> dict[str, object]:
    """Return a request body with a canary in each field that the allowlist does not have."""
    body: dict[str, object] = {}
    for key, child in request.children.values():
        shown, canary = listed.child(key), f"CANARY.{path}.{key}"
        if shown and (shown[1] is ANY_KEYS or not child.children):
            continue
        if child.children:
            body[key] = unlisted(child, shown[1] if shown else KeyTree(), f"{path}.{key}")
        else:
            body[key] = {canary: canary} if child is ANY_KEYS else canary
    return body


def listed_at(route: str, *keys: str) -> KeyTree:
    tree = VISIBLE[route]
    for key in keys:
        tree = tree.children[key.lower()][1]
    return tree


def plant_cluster_objects(backend: MemoryBackend, patch: pytest.MonkeyPatch) -> None:
    """Put canaries directly into the state, because the API accepts them in few fields."""
    replace, state = dataclasses.replace, backend.snapshot()
    (service,), cluster = state.services.values(), state.cluster
    running, failed, standalone, guest = state.tasks.values()
    mount = planted(Mount(MountKind.VOLUME, "/data", "data"), "mount")
    task_spec = replace(planted(service.spec.task, "task"), mounts=(mount,))

    def spec(name: str) -> Any:
        body: Any = unlisted(SERVICE_SPEC, listed_at("/services", "Spec"), name)
        body |= {"Name": "web", "Mode": {"Replicated": {"Replicas": 4}}}
        return replace(service.spec, task=task_spec, docker=json.dumps(body))

    paused = UpdateStatus(UpdateState.PAUSED, START, "update paused due to task t: CANARY.update")
    service = replace(service, spec=spec("spec"), previous_spec=spec("old"), update_status=paused)
    sent = unlisted(CONTAINER_CREATE, listed_at("/containers/json", "Config"), "run")
    host = CONTAINER_CREATE.children["hostconfig"][1]
    sent["HostConfig"] = unlisted(host, listed_at("/containers/json", "HostConfig"), "host")
    sent["Volumes"] = {}  # mount targets are listed
    settings = ContainerSettings(docker=json.dumps(sent))

    def status(state: TaskState, error: str) -> TaskStatus:
        return TaskStatus(state, START, "started", error, pid=1)

    changed = (
        replace(running, status=status(TaskState.RUNNING, "CANARY.running")),
        replace(failed, status=status(TaskState.FAILED, "failed to mount o=CANARY.error: busy")),
        replace(standalone, container=settings, service_name="box"),
        replace(
            guest, guest=GuestSpec(GuestKind.TAP), status=status(TaskState.FAILED, "CANARY.vm")
        ),
    )
    tasks = [replace(task, spec=task_spec) for task in changed]
    assert cluster is not None
    swarm = unlisted(SWARM_SPEC, listed_at("/info", "Swarm", "Cluster", "Spec"), "swarm")
    acme = planted(cluster.spec.acme, "acme")
    cluster = replace(cluster, spec=replace(cluster.spec, acme=acme, docker=json.dumps(swarm)))
    state = replace(state, cluster=cluster, services={service.id: service}, tasks=tasks_of(tasks))
    patch.setattr(backend, "snapshot", lambda: state)
    patch.setattr(guests, "_own", lambda _backend: tasks[3:])
    patch.setattr(guests, "_visible", lambda _backend: asyncio.sleep(0, tasks[3:]))
    check = CheckResult(START, START, 1, "CANARY.check")
    backend.health[running.id] = HealthReport(Health.UNHEALTHY, 1, (check,))


def plant_local_objects(backend: MemoryBackend, patch: pytest.MonkeyPatch) -> None:
    history = (planted(HistoryEntry("", "", "", False), "history"),)
    description = ImageDescription((), ImageConfig(), "amd64", "linux", "", "", history)
    image = StoredImage(f"sha256:{'1' * 64}", (), planted(description, "image"), (), START)
    patch.setattr(backend.images, "stored", lambda: [image])
    process = planted(Process(1, 0, 0, START, 0, 0, ""), "process")
    patch.setattr(stats, "processes_of", lambda _pid: [process])
    patch.setattr(system, "_constant_info", lambda: {"HttpProxy": "CANARY.proxy"})
    hook = {"192.0.2.9": AddressStatus(AddressState.HOLDER, detail="CANARY.hook")}
    patch.setattr(IDLE_VIEW.floating, "statuses", lambda: hook)
    backend.local_events.emit("container", "start", "c", {"new": "CANARY.attribute"})


@pytest.fixture
async def manager(
    api: Caller, backend: MemoryBackend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncGenerator[Caller]:
    """Yield a client for a manager whose objects are full of canaries."""
    backend.volumes = VolumeStore(tmp_path, backend.now)
    share = {"type": "cifs", "device": "//192.0.2.1/CANARY.device", "o": "password=CANARY.cifs"}
    await api.post("/volumes/create", {"Name": "web", "DriverOpts": share}, 201)
    await api.post("/networks/create", {"Name": "web"}, 201)
    for kind in ("secrets", "configs"):  # the data is "CANARY" in base64
        await api.post(f"/{kind}/create", {"Name": "web", "Data": "CANARYAA"}, 201)
    spec = service_spec(Mode={"Replicated": {"Replicas": 4}}, Networks=[{"Target": "web"}])
    await api.post("/services/create", spec, 201)
    await api.post("/containers/web.1/exec", {"Cmd": ["CANARY.exec"]}, 201)
    await backend.commit([PutNode(make_node(NodeId("w" * 25), "w1", Role.WORKER, 2))])

    async def connect(_node: NodeId) -> socket.socket:  # the other node has the same objects
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str(tmp_path / "s"))
        return connection

    monkeypatch.setattr(backend, "connect_node", connect)
    monkeypatch.setattr(usage, "POLL_S", 0.01)
    plant_cluster_objects(backend, monkeypatch)
    async with serve(backend, tmp_path / "s"):
        plant_local_objects(backend, monkeypatch)
        yield api
    backend.volumes.close()


def targets(backend: MemoryBackend) -> Iterator[str]:
    """Yield a request for each route and object, and for an object that does not exist."""
    state = backend.snapshot()
    names = {
        "/tasks": [*state.tasks], "/nodes": ["n1"], "/images": ["1" * 12],
        "/containers": [container_id(task) for task in state.tasks],
        "/hivewire/attachments": [*state.tasks], "/hivewire/ui": [*state.services],
    }  # fmt: skip
    query = f"?all=1&stdout=1&details=1&verbose=1&insertDefaults=1&progress=1&stream=0&{PAST}"
    for path in sorted(READ_ONLY - {NODE_PATH}):
        found = next((it for prefix, it in names.items() if path.startswith(prefix)), ["web"])
        for target in {re.sub(r"{.*}", name, path) for name in (*found, "missing")}:
            yield target + query


async def read(caller: Caller, target: str, headers: dict[str, str]) -> str:
    """Return a response, or the first event of the dashboard that describes the replicas."""
    async with caller.client.get(target, headers=headers) as response:
        assert response.status != 500, target
        if response.content_type != "text/event-stream":
            return (await response.read()).decode(errors="replace")
        text = ""
        while not re.search("problem|last_line", text) and "missing" not in target:
            text += (await response.content.readline()).decode()
        return text


async def canaries(caller: Caller, paths: list[str], headers: dict[str, str]) -> set[str]:
    return {it for path in paths for it in CANARY.findall(await read(caller, path, headers))}


async def test_no_canary_reaches_a_read_only_user(manager: Caller, backend: MemoryBackend) -> None:
    paths = list(targets(backend))
    backend.set_time(START + 1e6)
    assert await canaries(manager, paths, {}) >= {
        f"CANARY{name}"
        for name in (
            "AA", ".cifs", ".attribute", ".check", ".error", ".running", ".update", ".vm",
            ".hook", ".proxy", ".process.command", ".acme.directory", ".mount.driver_options",
            ".task.environment", ".task.health.test", ".image.config.command", ".host.Binds",
            ".old.TaskTemplate.LogDriver.Options", ".swarm.TaskDefaults.LogDriver.Options",
        )
    }  # fmt: skip
    assert await canaries(manager, paths, READER) == set()
    assert await canaries(manager, [f"/hivewire/nodes/w1{it}" for it in paths], READER) == set()


@pytest.mark.usefixtures("manager")
async def test_no_canary_reaches_a_worker(backend: MemoryBackend) -> None:
    node = MemoryBackend("n2")
    node.set_membership(Membership(LocalState.ACTIVE, NodeId("w")))
    paths = [it for it in targets(backend) if re.match("/(services|tasks|configs)", it)]
    app = make_worker_app(backend, EventHistory(backend))
    async with TestClient(TestServer(app)) as node.managers, serving(node) as worker:
        assert "web" in await read(worker, "/services", {})
        assert await canaries(worker, paths, {}) == set()


async def test_ready_command_is_hidden_and_no_filter_confirms_it(api: Caller) -> None:
    spec = service_spec("db") | {"EndpointSpec": {"Ports": [{"TargetPort": 5432}]}}
    await api.post("/services/create", spec | {"Labels": {"hivewire.ready": "CANARY.ready"}}, 201)
    assert "CANARY.ready" in await read(api, "/services/db", {})
    for target in ("/services/db", f"/services?filters={filters(label=['hivewire.ready'])}"):
        shown = await read(api, target, READER)
        assert "hivewire.ready" in shown
        assert "CANARY.ready" not in shown
    for route in ("/services", "/tasks", "/events"):
        guess = filters(label=["hivewire.ready=CANARY.ready"])
        assert "by name only" in await read(api, f"{route}?filters={guess}", READER)


async def test_event_filters_confirm_no_hidden_value(
    manager: Caller, backend: MemoryBackend
) -> None:
    backend.set_time(START + 1e6)

    async def matches(headers: dict[str, str], **given: list[str]) -> bool:
        target = f"/events?{PAST}&filters={filters(**given)}"
        return bool(await read(manager, target, headers))

    assert await matches({}, label=["new=CANARY.attribute"])
    assert not await matches(READER, label=["new=CANARY.attribute"])
    for headers in ({}, READER):
        assert not await matches(headers, event=["exec_create: CANARY.exec"])
    assert await matches(READER, event=["exec_create"], label=["com.docker.swarm.service.name=web"])


@pytest.mark.parametrize(
    ("error", "reason", "expected"),
    [
        ("", "", ""),
        ("task: non-zero exit (3): secret", "exited", f"non-zero exit {HIDDEN}"),
        ("no suitable node (disk pressure)", "no-node", "no suitable node (disk pressure)"),
        ("no suitable node secret: exec format error", "", HIDDEN),
        ("secret", "of-a-later-release", HIDDEN),
    ],
)
def test_error_is_redacted_according_to_its_reason(error: str, reason: str, expected: str) -> None:
    tree = KeyTree(Err=ERROR, Cause=HEADLINE)
    shown = visible({"Err": error, "Cause": f"failed: {error}", "Reason": reason}, tree)
    assert shown == {"Err": expected, "Cause": f"failed: {expected}"}
    assert visible({"Err": error, "reason": reason}, tree) == {"Err": expected}  # the dashboard


@pytest.mark.parametrize("labels", [None, "CANARY"])
def test_service_labels_are_empty_unless_they_are_an_object(labels: object) -> None:
    assert visible({"Spec": {"Labels": labels}}, VISIBLE["/services"]) == {"Spec": {"Labels": {}}}


def test_every_reason_is_summarized_or_shown_in_full() -> None:
    assert {Reason.NONE, *SUMMARIES, *SCHEDULER_REASONS} == set(Reason)


def test_no_headline_of_a_problem_quotes_its_error() -> None:
    assert visible("update completed", HEADLINE) == "update completed"
    for cause in (kind.text for kind in KINDS.values() if not kind.check):
        assert "CANARY" not in str(visible(cause.replace("{error}", "CANARY"), HEADLINE))


@given(st.sampled_from(sorted(VISIBLE)), st.text(min_size=1))
def test_new_field_is_hidden(route: str, suffix: str) -> None:
    if VISIBLE[route] is not ANY_KEYS:
        assert "CANARY" not in str(visible([{f"new{suffix}": {"new": "CANARY"}}], VISIBLE[route]))


def test_plan_shows_no_field_that_the_allowlist_lacks() -> None:
    old, new = (unlisted(SERVICE_SPEC, listed_at("/services", "Spec"), it) for it in ("old", "new"))
    lines = change_lines(SERVICE, old, new)
    assert "User: changed" in lines
    # The names of user-defined keys, such as a log driver's options, are printed.
    assert not [it for it in lines if "CANARY" in it.partition(": ")[2]]
