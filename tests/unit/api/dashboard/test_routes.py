"""Tests of the dashboard's streams and actions."""

import asyncio
import contextlib
import json
import socket
from dataclasses import replace

import pytest

from cluster.api.dashboard.collector import CONNECTIONS_MAX
from cluster.api.dashboard.routes import STREAMS_MAX
from cluster.api.dashboard.timeline import event_row
from cluster.api.engine.event_diff import Event
from cluster.api.http.access import USER_HEADER
from cluster.dispatch.connections import DIAL_BACKS_MAX
from cluster.model.https.settings import Https
from cluster.model.ids import NodeId, ServiceId
from cluster.model.labels import VOLUMES_MISSING_LABEL
from cluster.model.node import Availability, Role
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.state.changes import PutNode, PutService
from tests.fakes.backend import MemoryBackend, make_node
from tests.unit.api.caller import ALICE, Caller, call_with, container, service_spec, serving
from tests.unit.api.dashboard.live_events import ACTIONS, LIVE, READER, next_with


async def test_stream_sends_all_rows_without_secrets_then_only_changes(api: Caller) -> None:
    await api.post("/services/create", container(Env=["KEY=hunter2"], Args=["hunter2"]), 201)
    async with api.client.get(LIVE) as response:
        assert "hunter2" not in str(await next_with(response, "services"))
        created = await api.post("/services/create", service_spec("db"), 201)
        later = await next_with(response, "services")
        assert (list(later["services"]), "nodes" in later) == ([created["ID"]], False)
        await api.delete("/services/db")
        assert (await next_with(response, "services"))["services"] == {created["ID"]: None}


async def test_stream_shows_last_state_without_leader(api: Caller, backend: MemoryBackend) -> None:
    backend.has_leader = False
    async with api.client.get(LIVE) as response:
        source = (await next_with(response, "nodes"))["source"]["self"]
    assert source["notice"] == "The cluster has no leader."
    assert source["stale_since"]


class Connecting(MemoryBackend):
    """A manager that hands the remote end of each node connection to the test."""

    def __init__(self) -> None:
        super().__init__()
        self.ends = asyncio.Queue[socket.socket]()

    async def connect_node(self, node: NodeId) -> socket.socket:
        assert node == "w1"
        ours, theirs = socket.socketpair()
        self.ends.put_nowait(theirs)
        return ours


async def test_viewers_share_one_node_connection_until_last_disconnects() -> None:
    backend = Connecting()
    async with serving(backend) as api:
        await api.post("/swarm/init", {})
        await backend.propose([PutNode(make_node(NodeId("w1"), "w1", Role.WORKER, 2))])
        assert backend.ends.empty()
        for viewer in [await api.client.get(LIVE), await api.client.get(LIVE)]:
            reader, writer = await asyncio.open_unix_connection(sock=await backend.ends.get())
            writer.write(b'HTTP/1.1 200 OK\r\n\r\n{"load":{"cpu":1},"traffic":{},"links":{}}\n')
            await writer.drain()
            assert (await next_with(viewer, "loads"))["loads"]["w1"]["cpu"] == 1
            assert backend.ends.empty()
            viewer.close()
            with contextlib.suppress(ConnectionResetError):
                await reader.read()
            writer.close()


@pytest.mark.promise("daemon-shares")
async def test_flood_of_reports_is_read_slowly() -> None:
    backend = Connecting()
    async with serving(backend) as api:
        await api.post("/swarm/init", {})
        await backend.propose([PutNode(make_node(NodeId("w1"), "w1", Role.WORKER, 2))])
        async with api.client.get(LIVE) as viewer:
            _, writer = await asyncio.open_unix_connection(sock=await backend.ends.get())
            report = b'{"load":{"cpu":%d},"traffic":{},"links":{}}\n'
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n" + report % 0 * 1000 + report % 1)
            assert (await next_with(viewer, "loads"))["loads"]["w1"]["cpu"] == 0
        writer.transport.abort()


def test_dashboard_leaves_connections_for_exec() -> None:
    assert CONNECTIONS_MAX < DIAL_BACKS_MAX


async def test_actions_require_flag_and_admin_role(api: Caller, backend: MemoryBackend) -> None:
    drain = {"action": "drain", "id": "n1"}
    assert "ui-actions = true" in await api.refused("POST", ACTIONS, 403, drain)
    backend.allows_ui_actions = True
    assert (await call_with(api, "POST", ACTIONS, READER, drain))[0] == 403
    async with api.client.get(LIVE, headers=READER) as response:
        assert (await next_with(response, "viewer"))["viewer"]["self"] == {"may_act": False}
    async with api.client.post(ACTIONS, data=json.dumps(drain)) as forged:
        assert forged.status == 400
    for action, availability in (("drain", "drain"), ("activate", "active")):
        await api.post(ACTIONS, drain | {"action": action})
        assert (await api.get("/nodes/n1"))["Spec"]["Availability"] == availability


async def test_drain_keeps_a_node_that_terminates_tls(api: Caller, backend: MemoryBackend) -> None:
    backend.allows_ui_actions = True
    version = str((await api.get("/swarm"))["Version"]["Index"])
    await api.post("/swarm/update", {"TLSConstraints": ["node.role==manager"]}, version=version)
    site = ServiceSpec("a", TaskSpec("host"), https=Https(("a.org",), 80, "pair"))
    worker = make_node(NodeId("w1"), "w1", Role.WORKER, 2)
    await backend.commit([PutNode(worker), PutService(Service(ServiceId("a"), site))])
    drain = {"action": "drain", "id": "n1"}
    assert "no node would be left" in await api.refused("POST", ACTIONS, 400, drain)


async def test_activation_clears_the_label_of_a_restored_node(
    api: Caller, backend: MemoryBackend
) -> None:
    backend.allows_ui_actions = True
    (node,) = backend.snapshot().nodes.values()
    labels = {VOLUMES_MISSING_LABEL: "true"}
    paused = replace(node.spec, labels=labels, availability=Availability.PAUSE)
    await backend.commit([PutNode(replace(node, spec=paused))])
    await api.post(ACTIONS, {"action": "activate", "id": "n1"})
    assert backend.snapshot().nodes[node.id].spec == node.spec


async def test_action_changes_only_its_field_and_cannot_be_repeated(
    api: Caller, backend: MemoryBackend
) -> None:
    backend.allows_ui_actions = True
    await call_with(api, "POST", "/services/create", ALICE, container(Env=["A=b"]))
    (first,) = backend.snapshot().services.values()
    service = first
    for action, expected in (("scale", (3, 0)), ("restart", (3, 1)), ("rollback", (3, 0))):
        body = {"action": action, "id": "web", "version": service.meta.version, "replicas": 3}
        await api.refused("POST", ACTIONS, 400, body | {"action": "scale", "replicas": -1})
        await api.post(ACTIONS, body)
        await api.refused("POST", ACTIONS, 409, body)
        service = backend.snapshot().services[first.id]
        assert (service.spec.replicas, service.spec.task.force_update) == expected
        assert service.spec.task.registry_auth == first.spec.task.registry_auth != ""
    assert service.spec.task == first.spec.task


async def test_static_files_are_served_to_readers_with_strict_csp(outside: Caller) -> None:
    for name in ("", "app.js", "app.css", "icon.svg"):
        async with outside.client.get(f"/hivewire/ui/{name}", headers=READER) as response:
            assert response.headers["Content-Security-Policy"].startswith("default-src 'none'")
            assert await response.read()
    await outside.refused("GET", f"{LIVE}/..%2F..%2Fswarm", 404)


@pytest.mark.promise("daemon-shares")
async def test_streams_are_reserved_for_administrators(api: Caller) -> None:
    readers = [READER | {USER_HEADER: str(number)} for number in range(STREAMS_MAX["service"])]
    callers: list[dict[str, str]] = [*readers, {}]
    views = [await api.client.get(f"{LIVE}/x", headers=headers) for headers in callers]
    for view in views:
        view.close()
    assert [view.status for view in views[-2:]] == [503, 200]


def test_event_abbreviates_image_digests() -> None:
    images = {"image.old": f"web@sha256:{'1' * 64}", "image.new": f"web@sha256:{'2' * 64}"}
    row = event_row(Event("service", "update", "id", images))
    assert row
    assert row.text == f"image web@{'1' * 12} → web@{'2' * 12}"
