"""Services share a hostname only on equal terms, and none is served on weaker ones than its own."""

from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from cluster.agent.plan.https_routes import Replicas, plan_sites
from cluster.control.certificates.acme_certificates import due
from cluster.control.problem_rules.observations import Observations
from cluster.control.problems import find_problems
from cluster.dispatch.snapshot_view import cluster_info
from cluster.model.assignment import HttpsInfo
from cluster.model.errors import FailedPreconditionError
from cluster.model.https.acme_certificate import AcmeCertificate
from cluster.model.ids import FileId
from cluster.model.service import UpdateState, UpdateStatus
from cluster.node.member.proxy_stats import routing_stats
from cluster.state.changes import PutNode, PutService, RollBackService
from cluster.state.snapshot import Snapshot
from dataplane.haproxy.controller import HaproxyStats
from dataplane.memo import Memo
from dataplane.proxy.routes import ProxyBackend
from tests.fakes.backend import MemoryBackend
from tests.unit.api.caller import Caller, service_spec
from tests.unit.api.swarm.https_services import (
    CA,
    fail_update,
    secret,
    stored,
    update_with_rollback,
    version,
    web,
)

pytestmark = pytest.mark.promise("http-routing")
WITH_CA = {"client-ca": "ca"}
OFFICE = {"from": "192.0.2.0/24"}


@pytest.fixture
async def api(outside: Caller) -> Caller:
    """Return a client for an encrypted cluster, in which a restriction causes no warning."""
    await outside.post("/swarm/init", {"EncryptNetworks": True})
    return outside


@pytest.fixture(autouse=True)
async def secrets(api: Caller) -> None:
    for each in (secret("*.test"), {**secret("*.test"), "Name": "new"}, CA):
        await api.post("/secrets/create", each, 201)


def path(location: str = "a.test/api", **more: str) -> dict[str, object]:
    return {**web(location, 1, **more), "Name": "api"}


async def update(api: Caller, spec: dict[str, object]) -> list[str]:
    url = f"/services/{spec['Name']}"
    response = await api.post(f"{url}/update", spec, version=await version(api, url))
    return response["Warnings"] or []


async def refused_update(api: Caller, spec: dict[str, object]) -> str:
    url = f"/services/{spec['Name']}"
    return await api.refused("POST", f"{url}/update", 400, spec, version=await version(api, url))


async def describe(backend: MemoryBackend, **changes: object) -> None:
    (node,) = backend.snapshot().nodes.values()
    changed = replace(node, description=replace(node.description, **changes))
    await backend.commit([PutNode(changed, expect=node.meta.version)])


def route(snapshot: Snapshot) -> HttpsInfo:
    return next(it for it in cluster_info(snapshot).https if "a.test" in it.names)


def served(snapshot: Snapshot) -> dict[str, bool]:
    """Return whether each prefix has backends, if every service has a replica."""
    replicas = Replicas((ProxyBackend(IPv4Address("100.64.1.2"), 80),))
    (site,) = plan_sites(Memo(), [route(snapshot)], dict.fromkeys(snapshot.services, replicas))
    return {rule.prefix: bool(rule.upstream.backends) for rule in site.rules}


async def test_hostname_uses_haproxy_only_while_a_service_needs_it(
    api: Caller, backend: MemoryBackend
) -> None:
    await api.post("/services/create", web("a.test,b.test"), 201)
    before = cluster_info(backend.snapshot()).https
    await api.post("/services/create", path(hsts="1h"), 201)
    assert served(backend.snapshot()) == {"/": True, "/api": True}
    a, b = cluster_info(backend.snapshot()).https
    assert (a.routing and a.routing.hsts_s, b.names, b.routing) == (3600, ("b.test",), None)
    await api.delete("/services/api", 200)
    assert cluster_info(backend.snapshot()).https == before


@pytest.mark.parametrize(
    ("first", "second", "why"),
    [
        (web("a.test/api/"), path(), "path a.test/api is already in use by service web"),
        (web(), path("a.test", log="true"), "hostname a.test is already in use by service web"),
        (web("a.test", 1, **WITH_CA), path(), "different hivewire.https.client-ca"),
        (web(), path(**OFFICE), "different hivewire.https.from"),
        (web(), path(tls="new"), "different hivewire.https.tls"),
        (web(hsts="1h"), path(hsts="2h"), "different hivewire.https.hsts"),
        (web(http2="false"), path(), "different hivewire.https.http2"),
        (web(tls="passthrough"), path(), "cannot be shared"),
        (web("a.test", 1, **{"proxy-protocol": "2"}), path(), "cannot be shared"),
        (web("b.test", redirect="a.test"), path(), "hivewire.https.redirect"),
    ],
)
async def test_conflict_is_rejected_in_either_order_and_within_a_stack(
    api: Caller, first: dict[str, object], second: dict[str, object], why: str
) -> None:
    steps = [{"Action": "create", "Kind": "service", "Spec": it} for it in (first, second)]
    accepted, rejected = await api.post("/hivewire/stacks/trial", {"Steps": steps})
    assert ("Error" in accepted, why in rejected["Error"]) == (False, True)
    await api.post("/services/create", first, 201)
    assert why in await api.refused("POST", "/services/create", 400, second)
    await api.delete("/services/web", 200)
    await api.post("/services/create", second, 201)
    message = await api.refused("POST", "/services/create", 400, first)
    assert why.replace("service web", "service api") in message


async def test_state_machine_rejects_a_disagreement(api: Caller, backend: MemoryBackend) -> None:
    await api.post("/services/create", web(), 201)
    await api.post("/services/create", path(), 201)
    service = stored(backend)
    assert service.spec.https is not None
    spec = replace(service.spec, https=replace(service.spec.https, client_ca="ca"))
    with pytest.raises(FailedPreconditionError, match="client-ca"):
        await backend.commit([PutService(replace(service, spec=spec), service.meta.version)])


async def test_rollback_does_not_restore_a_disagreement(
    api: Caller, backend: MemoryBackend
) -> None:
    await api.post("/services/create", web(), 201)
    await update_with_rollback(api, web("a.test", 1, **WITH_CA))
    await api.post("/services/create", path(**WITH_CA), 201)
    status = fail_update(backend)
    assert (status.state, "client-ca" in status.message) == (UpdateState.PAUSED, True)
    service, started = stored(backend), UpdateStatus(UpdateState.ROLLBACK_STARTED, 0.0, "")
    await backend.commit(
        [RollBackService(service.id, status=started, expect=service.update_status)]
    )
    assert stored(backend).spec == service.spec


async def test_higher_revision_tightens_a_hostname_without_interruption(
    api: Caller, backend: MemoryBackend
) -> None:
    await api.post("/services/create", web(), 201)
    await api.post("/services/create", path(), 201)
    stricter = {**WITH_CA, **OFFICE, "tls": "new"}
    assert "hivewire.https.revision=1" in await refused_update(api, path(**stricter))
    (warning,) = await update(api, path(**stricter, revision="1"))
    assert warning.endswith("update web too")
    assert route(backend.snapshot()).client_ca is not None
    assert served(backend.snapshot()) == {"/": True, "/api": True}
    await update(api, web(replicas=3))
    assert await update(api, web("a.test", 1, **stricter, revision="1")) == []
    assert "revision=2" in await refused_update(api, path(revision="1"))


@pytest.mark.promise("https-clients")
@pytest.mark.parametrize("restriction", [WITH_CA, OFFICE])
async def test_higher_revision_never_exposes_another_service(
    api: Caller, backend: MemoryBackend, restriction: dict[str, str]
) -> None:
    await api.post("/services/create", web("a.test", 1, **restriction), 201)
    await api.post("/services/create", path(**restriction), 201)
    assert any("gets no requests" in it for it in await update(api, web(revision="1")))
    assert served(backend.snapshot()) == {"/": True, "/api": False}
    assert "settings of service web" in (await api.get("/services/api"))["HttpsError"]
    await update(api, path(revision="1"))
    assert served(backend.snapshot()) == {"/": True, "/api": True}


async def test_path_with_a_missing_secret_is_kept_without_backends(
    api: Caller, backend: MemoryBackend
) -> None:
    await api.post("/services/create", web(), 201)
    await api.post("/services/create", path(**WITH_CA, revision="1"), 201)
    files = {key: it for key, it in backend.snapshot().files.items() if it.name != "ca"}
    assert served(replace(backend.snapshot(), files=files)) == {"/": True, "/api": False}


async def test_shared_hostname_has_one_acme_certificate_that_outlives_its_first_service(
    api: Caller, backend: MemoryBackend
) -> None:
    acme = {"ACME": {"Directory": "https://ca.test/", "TermsAgreed": True}}
    await api.post("/swarm/update", acme, version=await version(api, "/swarm"))
    for name, more in (("web", {"": "a.test", ".redirect": "www.test"}), ("api", {"": "a.test/x"})):
        labels = {f"hivewire.https{key}": it for key, it in {**more, ".port": "80"}.items()}
        await api.post("/services/create", service_spec(Name=name, Labels=labels), 201)
        backend.set_time(backend.now() + 1)
    assert [it.name for it in due(backend.snapshot(), 0.0)] == ["a.test", "www.test"]
    issued = AcmeCertificate("a.test", file=FileId("pair"), credential=b"pair")
    await api.delete("/services/web", 200)
    snapshot = replace(backend.snapshot(), certificates={issued.name: issued})
    assert route(snapshot).secret == issued.file
    assert [it.name for it in due(snapshot, 0.0)] == ["a.test"]


async def test_h2_services_may_share_a_certificate(api: Caller) -> None:
    await api.post("/services/create", web("a.test", 1, **{"backend-protocol": "h2"}), 201)
    await api.post("/services/create", path("b.test"), 201)


async def test_missing_haproxy_rejects_new_services_and_only_warns_about_others(
    api: Caller, backend: MemoryBackend
) -> None:
    await api.post("/services/create", path(), 201)
    await describe(backend, has_haproxy=False)
    message = await api.refused("POST", "/services/create", 400, web("b.test", http2="true"))
    assert "not installed on n1: run `sudo apt install haproxy`" in message
    assert "HAProxy is not installed on n1" in (await update(api, path(log="true")))[0]
    snapshot = backend.snapshot()
    (found,) = find_problems(snapshot, Observations(backend.now(), info=cluster_info(snapshot)))
    assert (found.subject, found.kind) == ("node n1", "haproxy-nowhere")
    assert found.services == tuple(snapshot.services)


async def test_missing_haproxy_is_reported(api: Caller, backend: MemoryBackend) -> None:
    await api.post("/services/create", path(), 201)
    await describe(backend, has_haproxy=False)
    info = cluster_info(backend.snapshot())
    (found,) = find_problems(backend.snapshot(), Observations(backend.now(), info=info))
    assert "apt install" in found.remedy
    assert routing_stats(info, info.nodes[0].id, (), HaproxyStats()).lacks_haproxy


async def test_service_that_needs_no_haproxy_ignores_its_absence(
    api: Caller, backend: MemoryBackend
) -> None:
    await describe(backend, has_haproxy=False)
    for spec in (web(), service_spec("plain")):
        assert (await api.post("/services/create", spec, 201))["Warnings"] is None


@pytest.mark.parametrize("before", [web(), service_spec()])
async def test_service_that_starts_to_need_haproxy_is_rejected_without_it(
    api: Caller, backend: MemoryBackend, before: dict[str, object]
) -> None:
    await api.post("/services/create", before, 201)
    await describe(backend, has_haproxy=False)
    assert "not installed on n1" in await refused_update(api, web(hsts="1h"))


async def test_only_a_higher_revision_with_other_settings_asks_to_update_other_services(
    api: Caller,
) -> None:
    await api.post("/services/create", web(), 201)
    await api.post("/services/create", path(), 201)
    assert await update(api, path(revision="1")) == []
    await update(api, path(**OFFICE, revision="2"))
    assert not any("update api too" in it for it in await update(api, web(replicas=2)))
