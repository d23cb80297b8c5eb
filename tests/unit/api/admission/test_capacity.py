"""Large port ranges are stored as one entry, and replicas are checked against addresses."""

from dataclasses import replace
from ipaddress import IPv4Network
from random import Random

import pytest

from cluster.api.admission.service_changes import create_change, update_change
from cluster.endpoint_records.build import build_records
from cluster.endpoint_records.records import Phase, decode_body_untrusted, encode_body
from cluster.formats.engine_api.service_spec import read_service_spec
from cluster.model.errors import FailedPreconditionError, InvalidArgumentError
from cluster.model.ids import ServiceId
from cluster.model.protocol_level import PREVIOUS_LEVEL
from cluster.model.service import Service
from cluster.state.changes import PutService
from cluster.store.proposer import checked_command
from dataplane.access import Access
from tests.fakes.backend import MemoryBackend
from tests.support.limit_trials import ON_NETWORK, ports, replicas, service
from tests.unit.api.caller import Caller, service_spec

TURN = range(49152, 65536)


async def test_range_is_small_in_raft_and_gossip_and_listed_in_full(
    api: Caller, backend: MemoryBackend
) -> None:
    numbers = Random(1).sample(TURN, len(TURN))  # Docker's client sends them in any order
    await api.post(*service(EndpointSpec=ports(numbers)), 201)

    (stored,) = backend.snapshot().services.values()
    assert len(checked_command([PutService(stored)], backend.snapshot().level)) < 3000
    assignment = backend.local_tasks().assignment
    (task,) = assignment.tasks.values()
    info, subnet = assignment.services[stored.id], IPv4Network("100.64.1.0/24")
    ((_, record),) = build_records(replace(task, gateway_host=2), info, {}, subnet)
    assert len(encode_body(record)) < 200
    received = decode_body_untrusted(encode_body(record), Phase.STARTING)
    assert [(it.published, it.target) for it in received.ports] == [(n, n) for n in TURN]
    view = await api.get("/services/web")
    for listed in (view["Spec"]["EndpointSpec"]["Ports"], view["Endpoint"]["Ports"]):
        assert [(it["PublishedPort"], it["TargetPort"]) for it in listed] == [(n, n) for n in TURN]


@pytest.mark.usefixtures("api")
async def test_mixed_cluster_gets_no_range(
    backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot = backend.snapshot()
    monkeypatch.setattr(type(snapshot), "level", property(lambda _: PREVIOUS_LEVEL))

    def change(numbers: range) -> PutService:
        spec = read_service_spec(service_spec(EndpointSpec=ports(numbers)))
        return create_change(Service(ServiceId("s"), spec), snapshot, 0.0, {})

    assert [it.count for it in change(TURN[:100]).service.spec.ports] == [1] * 100
    assert checked_command([change(TURN[:100])], PREVIOUS_LEVEL)
    with pytest.raises(FailedPreconditionError, match="ranges of published ports: finish the"):
        checked_command([change(TURN)], PREVIOUS_LEVEL)


async def test_request_cannot_set_the_length_of_a_range(api: Caller) -> None:
    port = {"TargetPort": 80, "PublishedPort": 80, "Count": 1000}
    await api.post(*service(EndpointSpec={"Ports": [port]}), 201)
    assert len((await api.get("/services/web"))["Spec"]["EndpointSpec"]["Ports"]) == 1


async def test_port_inside_a_range_is_taken(api: Caller) -> None:
    await api.post(*service(EndpointSpec=ports(range(5000, 5100))), 201)
    path, body = service(name="other", EndpointSpec=ports([5099]))
    assert "port '5099' is already in use" in await api.refused("POST", path, 400, body)
    await api.post(*service(name="other", EndpointSpec=ports([5100])), 201)


async def test_services_share_the_addresses_of_a_network(api: Caller) -> None:
    small = {"Name": "app", "Driver": "overlay", "IPAM": {"Config": [{"Subnet": "10.20.0.0/29"}]}}
    await api.post("/networks/create", small, 201)
    await api.post(*service(task=ON_NETWORK, Mode=replicas(2)), 201)
    path, body = service(name="other", task=ON_NETWORK, Mode=replicas(2))
    error = await api.refused("POST", path, 400, body)
    assert "needs 3 addresses, but the network has 5, of which other services need 3" in error
    await api.post(*service(name="other", task=ON_NETWORK, Mode=replicas(1)), 201)


async def test_label_of_a_range_restricts_each_port(api: Caller, backend: MemoryBackend) -> None:
    labels = {"hivewire.port.5000-5099.address": "10.0.0.5", "hivewire.port.5050.from": "10.0.0.9"}
    await api.post(*service(Labels=labels, EndpointSpec=ports(range(5000, 5101))), 201)
    (stored,) = backend.snapshot().services.values()
    bound = ("10.0.0.5/32",)
    assert [(it.text, it.access) for it in stored.endpoint.ports] == [
        ("5000-5049/udp", Access(bound)),
        ("5050/udp", Access(bound, ("10.0.0.9/32",))),
        ("5051-5099/udp", Access(bound)),
        ("5100/udp", Access()),
    ]


@pytest.mark.parametrize(
    ("names", "error"),
    [
        (["4990-5089"], "does not publish port 4990"),
        (["5099-5000"], "unknown label"),
        (["5000-5099", "5050"], "both apply to port 5050"),
    ],
)
async def test_unclear_label_of_a_range_is_refused(api: Caller, names, error: str) -> None:
    labels = {f"hivewire.port.{it}.from": "10.0.0.9" for it in names}
    path, body = service(Labels=labels, EndpointSpec=ports(range(5000, 5100)))
    assert error in await api.refused("POST", path, 400, body)


async def test_replicas_that_no_node_has_room_for_are_not_counted(api: Caller) -> None:
    await api.post("/networks/create", {"Name": "app", "Driver": "overlay"}, 201)
    spread = {**ON_NETWORK, "Placement": {"MaxReplicas": 1}}
    body = service(task=spread, Mode=replicas(5000), EndpointSpec=ports(range(5000, 5100)))[1]
    await api.post("/services/create?dryRun=1", body, 200)


@pytest.mark.usefixtures("api")
@pytest.mark.parametrize(
    "changes",
    [
        {"EndpointSpec": ports(range(10_000, 15_001), shift=1)},
        {"EndpointSpec": ports(range(5000, 5100)), "Mode": replicas(2000)},
        {"container": {"DNSConfig": {"Nameservers": ["192.0.2.1", "fe80::1%eth0"]}}},
        {"container": {"User": "a:b:c"}},
    ],
    ids=["ports", "backends", "DNS server", "user"],
)
def test_service_of_an_earlier_release_stays_updatable(backend: MemoryBackend, changes) -> None:
    body = service(**changes)[1]
    stored, snapshot = Service(ServiceId("s"), read_service_spec(body)), backend.snapshot()
    with pytest.raises(InvalidArgumentError):
        create_change(stored, snapshot, 0.0, {})
    snapshot = replace(snapshot, services={stored.id: stored})
    port = {"PublishedPort": 80, "TargetPort": 80, "PublishMode": "host"}
    body["EndpointSpec"] = {"Ports": [*body.get("EndpointSpec", {}).get("Ports", [])[1:], port]}
    assert update_change(stored, body, snapshot, 0.0).service.spec.ports != stored.spec.ports
