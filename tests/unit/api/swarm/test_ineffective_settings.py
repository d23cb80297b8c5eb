"""The managers refuse a protection that cannot take effect, except one that is already stored."""

from dataclasses import replace

import pytest

from cluster.formats.engine_api.fields import Json
from cluster.formats.engine_api.service_spec import read_service_spec
from cluster.model.ids import NodeId, ServiceId
from cluster.model.node import Feature, Role
from cluster.model.service import Service
from cluster.model.volume import VolumeBinding
from cluster.state.changes import PutNode, PutService, PutVolumeBinding
from tests.fakes.backend import MemoryBackend, make_node
from tests.unit.api.caller import Caller, container, service_spec, update

pytestmark = pytest.mark.promise("effective-settings")
WORKER = NodeId("w" * 25)
ON_WORKER = {"Constraints": ["node.role==worker"]}
REFUSAL = "limits cannot be enforced on w1. Remove the limits"

SITE_LABELS = {
    "hivewire.https": "a.test",
    "hivewire.https.tls": "passthrough",
    "hivewire.https.from": "192.0.2.0/24",
}
PRIVATE_SITE = service_spec(
    Labels=SITE_LABELS, EndpointSpec={"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}
)


def limited(memory_bytes: int = 1 << 26, *, mounts: object = None, **task: object) -> Json:
    program = {"Image": "host", "Args": ["sleep"], "Mounts": mounts}
    resources = {"Limits": {"MemoryBytes": memory_bytes}}
    return service_spec(TaskTemplate={"ContainerSpec": program, "Resources": resources, **task})


async def store(backend: MemoryBackend, spec: Json) -> None:
    """Store a service as an earlier release did."""
    await backend.propose([PutService(Service(ServiceId("s" * 25), read_service_spec(spec)))])


async def refused_update(api: Caller, spec: Json) -> str:
    version = str((await api.get("/services/web"))["Version"]["Index"])
    return await api.refused("POST", "/services/web/update", 400, spec, version=version)


@pytest.fixture(autouse=True)
async def rootless_worker(api: Caller, backend: MemoryBackend) -> None:
    del api
    node = make_node(WORKER, "w1", Role.WORKER, 2)
    description = replace(node.description, features=frozenset(Feature) - {Feature.LIMITS})
    await backend.propose([PutNode(replace(node, description=description))])


async def test_limits_are_accepted_if_some_node_enforces_them(api: Caller) -> None:
    assert (await api.post("/services/create", limited(), 201))["Warnings"] is None


async def test_limits_are_refused_if_no_eligible_node_enforces_them(api: Caller) -> None:
    spec = limited(Placement=ON_WORKER)
    assert REFUSAL in await api.refused("POST", "/services/create", 400, spec)
    await api.post("/services/create", limited(0, Placement=ON_WORKER), 201)
    assert REFUSAL in await refused_update(api, spec)


async def test_constraint_cannot_move_a_service_away_from_its_limits(api: Caller) -> None:
    await api.post("/services/create", limited(), 201)
    assert REFUSAL in await refused_update(api, limited(Placement=ON_WORKER))


async def test_global_service_is_told_the_constraint_to_add(api: Caller) -> None:
    mode: Json = {"Mode": {"Global": {}}}
    refusal = await api.refused("POST", "/services/create", 400, limited() | mode)
    assert "`node.hostname!=w1`" in refusal
    constrained = limited(Placement={"Constraints": ["node.hostname!=w1"]})
    await api.post("/services/create", constrained | mode, 201)


async def test_limits_are_refused_for_data_on_such_a_node(
    api: Caller, backend: MemoryBackend
) -> None:
    mounts = [{"Type": "volume", "Source": "data", "Target": "/d"}]
    await store(backend, limited(0, mounts=mounts))
    await backend.propose([PutVolumeBinding(VolumeBinding("data", "web", 1, WORKER, "w1"))])
    assert "hivewire volume move" in await refused_update(api, limited(mounts=mounts))


async def test_local_cluster_accepts_limits_with_a_warning(
    api: Caller, backend: MemoryBackend
) -> None:
    backend.is_in_local_cluster = True
    created = await api.post("/services/create", limited(Placement=ON_WORKER), 201)
    assert "no effect on w1: cgroups are not available" in created["Warnings"][0]


async def test_container_with_limits_is_refused_without_cgroups(
    api: Caller, backend: MemoryBackend
) -> None:
    backend.features -= {Feature.LIMITS}
    body = {"Image": "host", "Cmd": ["true"], "HostConfig": {"Memory": 1 << 26}}
    assert "cannot be enforced on n1" in await api.refused("POST", "/containers/create", 400, body)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (limited(Placement=ON_WORKER), REFUSAL),
        (container(Privileges={"Seccomp": {"Profile": "e30="}}), "Seccomp.Profile is not"),
        (container(Labels={"hivewire.https.client-ca": "ca"}), "as a container label"),
        (PRIVATE_SITE, "hivewire.port.8080.from"),
    ],
)
async def test_stored_service_can_be_scaled_although_a_new_one_is_refused(
    api: Caller, backend: MemoryBackend, spec: Json, message: str
) -> None:
    assert message in await api.refused("POST", "/services/create", 400, spec)
    await store(backend, spec)
    stored = (await api.get("/services/web"))["Spec"]
    assert (await update(api, stored | {"Mode": {"Replicated": {"Replicas": 3}}}))["Warnings"]


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("/services/create", container(CapDrop=["ALL"]), "TaskTemplate.ContainerSpec.CapDrop"),
        ("/services/create", service_spec(mounts=[{"Target": "/d"}]), "mounts"),
        ("/services/create", limited(User="1"), "TaskTemplate.User"),
        ("/services/create", limited(ReadOnly=True), "TaskTemplate.ReadOnly"),
        ("/containers/create", {"Image": "host", "ReadonlyRootfs": True}, "ReadonlyRootfs"),
    ],
)
async def test_misplaced_protection_is_refused(
    api: Caller, path: str, body: Json, field: str
) -> None:
    assert f"invalid field {field}:" in await api.refused("POST", path, 400, body)


async def test_private_site_may_publish_a_port_with_its_own_restriction(api: Caller) -> None:
    labels = SITE_LABELS | {"hivewire.port.8080.from": "192.0.2.0/24"}
    created = await api.post("/services/create", PRIVATE_SITE | {"Labels": labels}, 201)
    assert "also publishes" not in str(created["Warnings"])


async def test_misplaced_key_without_a_value_asks_for_nothing(api: Caller) -> None:
    await api.post("/services/create", container(CapDrop=[], Memory=0), 201)
