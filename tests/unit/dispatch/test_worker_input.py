"""Any input that a manager accepts from a worker can be stored, scheduled, assigned and displayed.

Each message has a valid sample. The tests replace its values with hostile ones, pass it through the
manager's validation, and run the consumers of the cluster state on the result.
"""

import asyncio
import json
import math
import re
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from contextlib import AsyncExitStack
from dataclasses import fields, replace
from typing import Any, get_args
from unittest.mock import Mock

import msgspec
import pytest
from aiohttp import web
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.aio.fault_barrier import FaultBarrier
from cluster.api.backend.exposition import collect, render
from cluster.api.dashboard import merge, reports
from cluster.api.dashboard.state import ServiceRows, node_row
from cluster.api.dashboard.usage import usage_rows
from cluster.api.docker_json.run.spec import read_run, validate_container
from cluster.api.engine.event_diff import event_view, events_between
from cluster.ca.authority import authority_of, node_id_of_request_untrusted
from cluster.client.commands.monitoring import stats, top
from cluster.control.problem_rules.observations import Observations
from cluster.control.problems import find_problems
from cluster.control.standalone import guests
from cluster.control.standalone.containers import (
    ConnectContainer,
    CreateContainer,
    DisconnectContainer,
    RemoveContainer,
    RunContainer,
    StartContainer,
    UpdateContainer,
)
from cluster.control.volumes.removal import RemovalPermit, VolumeRemoval, decide_removal
from cluster.dispatch import messages as m
from cluster.dispatch import requests as r
from cluster.dispatch.assignment_diff import full_pages
from cluster.dispatch.assignments import assignment_of
from cluster.dispatch.handlers import Handlers
from cluster.dispatch.join_checks import check_networks
from cluster.dispatch.node_objects import describe_change, new_node
from cluster.dispatch.snapshot_view import view_of
from cluster.endpoint_records.issue import Issuer
from cluster.endpoint_records.records import Phase, decode_body_untrusted
from cluster.formats.engine_api.fields import as_list, as_object
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.pki.certificates import new_request
from cluster.model.assignment import Assignment
from cluster.model.container import FileReference
from cluster.model.errors import ClusterError, InvalidArgumentError
from cluster.model.faults import Fault, FaultKind
from cluster.model.ids import FileId, NodeId, TaskId
from cluster.model.node import ListeningPort, NodeDescription, Role
from cluster.model.problems import by_object
from cluster.model.protocol_level import LEVEL
from cluster.model.service import (
    NetworkAttachmentSpec,
    PortSpec,
    PublishMode,
)
from cluster.model.standalone import (
    ContainerRestart,
    ContainerSettings,
    GuestKind,
    GuestSpec,
    PortRequest,
    RestartMode,
)
from cluster.model.task import TaskState, TaskStatus
from cluster.node.metrics.manager import CLUSTER
from cluster.state import changes as c
from cluster.state import codec
from cluster.state.snapshot import Snapshot
from dataplane.addressing import GATEWAY_POOL
from dataplane.driver import port_target
from tests.fakes.backend import START, MemoryBackend
from tests.unit.api.caller import serving
from tests.unit.dispatch.worker_state import (
    ATTACHED,
    BASE,
    CONTAINER,
    CREATED,
    NETWORK,
    NEW,
    RUNNING,
    SERVICE,
    SPARE,
    TASK,
    WORKER,
    WORLD,
    commit,
    container,
)

pytestmark = pytest.mark.promise("worker-input")
ESCAPE = "\x1b]0;x\x07\x9b\n"
HOSTILE: dict[type, list[object]] = {
    str: ["", ESCAPE, "\0", "{{", "x" * 30_000, f"::1%{ESCAPE}", SERVICE],
    int: [-(2**63), 0, TaskState.FAILED.value, 2**63 - 1, 2**64 - 1],
    float: [math.nan, math.inf, -1e18, 2**63 / 1e9, 1e18],
    bytes: [b"", bytes(32), b"\xff" * 30_000],
    bool: [False, True],
}
CSR = new_request().csr
REGISTRATION = m.Registration(
    NodeDescription(
        "w1", engine_labels={"a": "b"}, networks=("192.0.2.0/24",), addresses=("192.0.2.1",),
        listening=(ListeningPort("tcp", 8080, "nginx"),), protocol_level=LEVEL,
        addresses6=("2001:db8::1",),
    )
)  # fmt: skip
SPEC = read_run({
    "Image": "alpine", "Cmd": ["sh"], "Entrypoint": ["env"], "Env": ["A"], "Labels": {"a": "b"},
    "Hostname": "box", "StopSignal": "15", "StopTimeout": 3,
    "Healthcheck": {"Test": ["NONE"], "Interval": 1_100_000_001, "Retries": 1},
    "NetworkingConfig": {"EndpointsConfig": {"bridge": {}, "shop": {"Aliases": ["a"]}}},
    "HostConfig": {
        "Binds": ["/a/../b:/b:ro", "data:/data:nocopy"], "CapAdd": ["chown"], "Memory": 2**30,
        "Mounts": [{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 1}}],
        "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": -1}], "OomScoreAdj": 1, "PidsLimit": -1,
        "Dns": ["192.0.2.53"], "ExtraHosts": ["db:host-gateway"],
    },
})  # fmt: skip
USAGE = reports.Usage(0.5, 0.5, 1.0, 2.0, 1.0, 1.0, 1.0)
SAMPLES: list[Any] = [
    m.Hello(REGISTRATION),
    m.ChallengeAck(),
    m.Challenge(WORKER, bytes(32)),
    m.Heartbeat(1, is_restarting=True, faults=(Fault(FaultKind.PORT_TAKEN, "80/tcp"),)),
    m.StatusBatch(1, (m.StatusReport(TASK, replace(RUNNING, restarts=1, attempts=(START,))),)),
    r.JoinRequest(WORLD.cluster.join_tokens.worker, CSR, REGISTRATION),
    r.RenewRequest(CSR),
    r.ContainerCall(make=CreateContainer(NEW, "new", SPEC)),
    r.ContainerCall(start=StartContainer(CONTAINER)),
    r.ContainerCall(
        make=CreateContainer(
            NEW,
            "new",
            replace(SPEC, networks=(NetworkAttachmentSpec(SPARE, (), "10.60.0.9"),)),
            settings=ContainerSettings(ports=(PortRequest("tcp", 80, 81, 82, ("10.0.0.1/32",)),)),
        )
    ),
    r.ContainerCall(run=RunContainer(CREATED, 0)),
    r.ContainerCall(update=UpdateContainer(CONTAINER, "x", ContainerRestart(RestartMode.ALWAYS))),
    r.ContainerCall(remove=RemoveContainer(CONTAINER)),
    r.ContainerCall(connect=ConnectContainer(CONTAINER, NetworkAttachmentSpec(SPARE, ("db",)))),
    r.ContainerCall(disconnect=DisconnectContainer(CONTAINER, "shop")),
    r.ContainerCall(
        attach=guests.AttachGuest(
            NEW,
            "guest",
            "shop",
            GuestSpec(
                GuestKind.NETNS,
                "/run/netns/db",
                "identity",
                "eth0",
                ports=(PortSpec("tcp", 80, 8099, PublishMode.HOST),),
            ),
            ("sql",),
            {"key": "value"},
        )
    ),
    VolumeRemoval("data", is_done=True),
    reports.NodeReport(
        reports.Load(0.5, 0.5, 1.0, 1.0, {NETWORK: 1.0}),
        {SERVICE: reports.Traffic(connections=1.0, calls={SERVICE: 1.0})},
        {WORKER: reports.Link("alive", 1.0, 1.0)},
    ),
    reports.ServiceReport(
        {port_target("tcp", 8080): [["10.0.0.9"]]},
        {TASK: reports.Replica("healthy", "", "", USAGE)},
        [reports.Line(TASK, START, "line")],
        START,
    ),
    reports.UsageReport({TASK: USAGE}),
]
FROM_MANAGERS = {
    r.JoinResponse, r.RenewResponse, r.RaftJoinRequest, r.RaftJoinResponse, r.LivenessReport,
    r.ChallengeReply,
    r.ErrorBody, RemovalPermit, r.ImageSources,
}  # fmt: skip
ROUTES = {
    r.JOIN_PATH, r.RENEW_PATH, r.SESSION_PATH, r.CONTAINERS_PATH,  # see SAMPLES
    r.VOLUME_REMOVAL_PATH, r.CHALLENGE_PATH,  # see SAMPLES
    r.DIAL_BACK_PATH,  # reports in SAMPLES; HTTP in api/test_node_client.py
    r.IMAGE_SOURCES_PATH, r.IMAGE_BLOB_PATH,  # see test_image_access.py
    r.CA_PATH, r.API_PATH,  # read-only; see api/test_forwarding.py
    r.RAFT_JOIN_PATH, r.LIVENESS_PATH, r.NODE_API_PATH,  # managers only
}  # fmt: skip
LISTS = ("/nodes", "/tasks", "/services?status=1", "/networks", f"/networks/{NETWORK}?verbose=1")

type Get = Callable[[Snapshot, str], object]


@pytest.fixture(scope="module")
def get() -> Generator[Get]:
    """Yield a function that queries the real API with a given snapshot."""
    backend, stack = MemoryBackend(), AsyncExitStack()
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    with runner, pytest.MonkeyPatch.context() as patch:
        patch.setattr(FaultBarrier, "report", Mock(side_effect=AssertionError("object skipped")))
        api = runner.run(stack.enter_async_context(serving(backend)))
        runner.run(api.post("/swarm/init", {}))

        def ask(snapshot: Snapshot, path: str) -> object:
            patch.setattr(backend, "snapshot", lambda: snapshot)
            return runner.run(api.get(path))

        yield ask
        runner.run(stack.aclose())


def to_wire(message: object) -> object:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(message))


def mutations(value: object, hostile: dict[type, list[object]]) -> Iterator[object]:
    """Yield each copy of a decoded message that has one value replaced, or one entry added."""
    if (mapping := as_object(value)) is not None:
        for key, item in mapping.items():
            yield from (mapping | {key: new} for new in mutations(item, hostile))
        yield mapping | {ESCAPE: ESCAPE}
    elif (items := as_list(value)) is not None:
        for i, item in enumerate(items):
            yield from ([*items[:i], new, *items[i + 1 :]] for new in mutations(item, hostile))
        yield items * 2
    else:
        yield from hostile.get(type(value), ())


def decode(kind: type[Any], wire: object) -> object:
    if kind in m.NODE_MESSAGES:
        tagged = (m.NODE_MESSAGES.index(kind), wire)
        return m.decode_from_node_untrusted(msgspec.msgpack.encode(tagged))
    if kind in get_args(r.Body):
        return r.decode_untrusted(msgspec.msgpack.encode(wire), kind)
    return reports.decode_untrusted(json.dumps(wire).encode(), kind)


def handle(message: object) -> list[c.Change]:
    """Return the changes that a manager proposes for a decoded message."""
    authority = authority_of(WORLD.cluster)
    match message:
        case m.Hello():
            change = describe_change(BASE.nodes[WORKER], message.registration, "192.0.2.1")
            return [change] if change else []
        case m.StatusBatch():
            return [c.ReportStatus(s.task, WORKER, s.status) for s in message.statuses]
        case r.JoinRequest():
            node = new_node(
                BASE, message, node=node_id_of_request_untrusted(message.csr),
                role=authority.role_of_token_untrusted(message.token),
                seen_address="192.0.2.2", now=START,
            )  # fmt: skip
            check_networks(str(GATEWAY_POOL), node, BASE.nodes.values())
            assert not node.description.tunnel_key  # it could be another node's
            return [c.PutNode(node)]
        case r.ContainerCall():
            request = message.operation
            if isinstance(request, CreateContainer | ConnectContainer | UpdateContainer):
                validate_container(request)
            return guests.decide(BASE, WORKER, request, START)
        case VolumeRemoval():
            return decide_removal(BASE, WORKER, message)[1]
        case r.RenewRequest():
            authority.issue_untrusted(message.csr, node=WORKER, role=Role.WORKER, now=START)
        case _:
            display(message)
    return []


def display(message: object) -> None:
    """Run the consumers of a message that is never stored."""
    match message:
        case m.Heartbeat():
            m.encode(m.HeartbeatAck(message.number))
        case m.Challenge() | m.ChallengeAck():
            m.encode(message)
        case reports.NodeReport():
            check_dashboard(BASE, {WORKER: message}, {})
        case reports.ServiceReport():
            check_dashboard(BASE, {}, {WORKER: message})
        case reports.UsageReport():
            rows = usage_rows(BASE, "", {WORKER: message})
            for row in JsonObject(msgspec.to_builtins(rows)).items():
                assert all(text.isprintable() for text in stats.table_row(row).values())
        case _:
            pytest.fail(f"no consumer for {message}")


def check_dashboard(
    snapshot: Snapshot,
    nodes: dict[NodeId, reports.NodeReport],
    services: dict[NodeId, reports.ServiceReport],
) -> None:
    rows = ServiceRows()
    problems = by_object(find_problems(snapshot, Observations(START)))
    rows.update(snapshot, frozenset(), START, problems)
    tables = {
        "source": {"self": {"name": "m1", "stale_since": None, "notice": ""}},
        "nodes": {
            node.id: node_row(node, None, problems.get(node.id, ()))
            for node in snapshot.nodes.values()
        },
        "services": rows.services,
        "tasks": rows.tasks,
        "events": rows.failures,
        **merge.measured_tables(nodes, snapshot),
        **merge.service_tables(SERVICE, rows.tasks, services, snapshot, GATEWAY_POOL),
    }
    received: top.Tables = defaultdict(dict)
    received.update(json.loads(msgspec.json.encode(tables)))
    assert all(text.isprintable() for text, _ in top.render(received, START))


def check_json(value: object, key: str = "", *, is_printed: bool = True) -> None:
    """Assert that values fit Go's int64 and time.Time, and that texts cannot control a terminal."""
    for name, item in (as_object(value) or {}).items():
        assert name.isprintable() or not is_printed
        check_json(item, name, is_printed=is_printed)
    for item in as_list(value) or ():
        check_json(item, key, is_printed=is_printed)
    if isinstance(value, int):
        assert -(2**63) <= value < 2**63, key
    if isinstance(value, str) and key in ("Timestamp", "CreatedAt", "UpdatedAt"):
        assert re.fullmatch(r"\d{4}-\d\d-\d\dT[\d:.]+Z", value)
    if isinstance(value, str) and is_printed and key != "TrustRoot":
        assert value.isprintable(), key


def check_consumers(snapshot: Snapshot, get: Get) -> Assignment:
    """Run the consumers of a snapshot, and return the worker's assignment."""
    view = view_of(codec.decode_snapshot(codec.encode_snapshot(snapshot)))
    assignment = assignment_of(view, WORKER, Issuer())
    sent: list[m.ManagerMessage] = [view.info, *full_pages(1, assignment)]
    for message in sent:
        m.decode_from_manager_untrusted(m.encode(message))
    check_json(to_wire(view.info.nodes))
    for path in LISTS:
        check_json(get(snapshot, path))
    check_json([event_view(event) for event in events_between(BASE, snapshot, START)])
    render(collect(CLUSTER, snapshot))
    check_dashboard(snapshot, {}, {})
    assert not commit(snapshot, c.DeleteNode(WORKER), c.DeleteService(SERVICE)).tasks
    return assignment


def is_accepted(kind: type[Any], wire: object, get: Get) -> bool:
    """Send a message. If it is accepted, assert that it does no harm."""
    try:
        changes = handle(decode(kind, wire))
    except m.MalformedMessageError, ClusterError:
        return False
    if not changes:
        return True
    snapshot = commit(BASE, *changes)
    if NEW in snapshot.tasks:
        snapshot = commit(snapshot, c.ReportStatus(NEW, WORKER, RUNNING))
        # Commands and variables may have control characters; only `inspect` shows them, as JSON.
        check_json(get(snapshot, f"/tasks/{NEW}"), is_printed=False)
    if kind is not r.ContainerCall:
        check_json(to_wire(changes))
        assert len(codec.encode_changes(changes)) < 4096
    for allocations in check_consumers(snapshot, get).allocations.values():
        for allocation in allocations:
            decode_body_untrusted(allocation.body, Phase.SERVING)
    return True


def test_every_message_and_route_is_covered() -> None:
    kinds = {*m.NODE_MESSAGES, *get_args(r.Body), *get_args(reports.Report)}
    assert {sample.__class__ for sample in SAMPLES} == kinds - FROM_MANAGERS
    for field in fields(r.ContainerCall):
        assert any(getattr(sample, field.name, None) for sample in SAMPLES)
    parts: dict[str, Any] = {field.name: None for field in fields(Handlers)}
    parts["api"] = web.Application()
    assert {it.canonical for it in Handlers(**parts).application().router.resources()} == ROUTES


each_sample = pytest.mark.parametrize("sample", SAMPLES, ids=lambda it: it.__class__.__name__)


@each_sample
def test_message_is_rejected_or_harmless_with_any_hostile_field(sample: object, get: Get) -> None:
    assert is_accepted(type(sample), to_wire(sample), get)
    for wire in mutations(to_wire(sample), HOSTILE):
        is_accepted(type(sample), wire, get)


@each_sample
@settings(max_examples=10)
@given(data=st.data())
def test_message_is_rejected_or_harmless_with_random_fields(
    sample: object, get: Get, data: st.DataObject
) -> None:
    wire = to_wire(sample)
    scalars = st.tuples(st.text(), st.integers(-(2**63), 2**64 - 1), st.floats(), st.binary())
    for _ in range(3):
        choices = list(mutations(wire, {type(value): [value] for value in data.draw(scalars)}))
        changed = choices[data.draw(st.integers(0, len(choices) - 1))]
        if is_accepted(type(sample), changed, get):
            wire = changed


@pytest.mark.parametrize("taken", [SERVICE, WORKER, NETWORK, TASK])
def test_container_is_rejected_with_the_id_of_another_object(taken: str) -> None:
    with pytest.raises(InvalidArgumentError, match="ID is malformed or already in use"):
        handle(r.ContainerCall(CreateContainer(TaskId(taken), "new", SPEC)))


def test_container_is_rejected_with_two_addresses_in_one_network() -> None:
    spec = replace(SPEC, networks=SPEC.networks + ATTACHED.networks)
    with pytest.raises(InvalidArgumentError, match="multiple times"):
        handle(r.ContainerCall(CreateContainer(NEW, "new", spec)))


@pytest.mark.parametrize("field", ["secrets", "configs"])
def test_container_is_rejected_with_files_of_the_cluster(field: str) -> None:
    files: dict[str, Any] = {field: (FileReference(FileId("f" * 25), "key", "key"),)}
    with pytest.raises(InvalidArgumentError, match=field):
        handle(r.ContainerCall(CreateContainer(NEW, "new", replace(SPEC, **files))))


STORED: dict[str, c.Change] = {
    "template": c.PutTask(container(NEW, replace(ATTACHED, hostname="{{"))),
    "name": c.PutTask(container(NEW, name=ESCAPE * 1000)),
    "duration": c.PutTask(container(NEW, replace(ATTACHED, stop_grace_s=math.nan))),
    "service-id": c.PutTask(container(SERVICE)),
    "removed-node": c.PutTask(replace(container(NEW), node=NodeId("gone"))),
    "timestamp": c.ReportStatus(TASK, WORKER, replace(RUNNING, timestamp=1e18)),
    "status": c.ReportStatus(
        TASK, WORKER, TaskStatus(TaskState.FAILED, -1e300, ESCAPE, ESCAPE, 2**64 - 1, 2**64 - 1)
    ),
    "description": c.DescribeNode(
        id=WORKER,
        description=NodeDescription(
            ESCAPE, listening=(ListeningPort("tcp", 8080, ESCAPE),), protocol_level=LEVEL
        ),
        address="192.0.2.1",
        gossip_port=7946,
        data_address="192.0.2.1",
        manager_address="",
    ),
}


@pytest.mark.parametrize("name", STORED)
def test_invalid_stored_object_is_harmless_and_removable(name: str, get: Get) -> None:
    snapshot = commit(commit(BASE, STORED[name]), c.ReportStatus(NEW, WORKER, RUNNING))
    assert TASK in check_consumers(snapshot, get).tasks
    for task in snapshot.tasks.values():
        check_json(get(snapshot, f"/tasks/{task.id}"))


def test_stored_container_with_a_service_id_takes_no_replica_slot() -> None:
    snapshot = commit(BASE, c.DeleteTask(TASK), STORED["service-id"])
    tasks = snapshot.tasks.by_service[SERVICE].values()
    assert [task.slot for task in tasks if task.id != str(SERVICE)] == [1]
