"""Services that provide their own certificate for their HTTPS hostnames."""

from __future__ import annotations

from tests.fakes.backend import MemoryBackend
from tests.unit.api.caller import Caller
from tests.unit.api.swarm.https_services import secret, version, web

IN_2150 = 5_680_000_000.0


async def test_rotated_certificate_must_cover_hostnames_in_use(api: Caller) -> None:
    await api.post("/secrets/create", secret("a.test"), 201)
    await api.post("/services/create", web(), 201)
    path = "/hivewire/secrets/site/replace"
    message = await api.refused("POST", path, 400, secret("b.test"))
    assert "is for b.test, not for a.test" in message
    assert "has no certificate" in await api.refused("POST", path, 400, {"Data": "Mg=="})
    await api.post(path, secret("a.test", "b.test"))


async def test_expired_certificate_does_not_block_scaling(
    api: Caller, backend: MemoryBackend
) -> None:
    await api.post("/secrets/create", secret("a.test", "b.test"), 201)
    await api.post("/services/create", web(), 201)
    backend.set_time(IN_2150)
    more = web(replicas=5)
    await api.post("/services/web/update", more, version=await version(api, "/services/web"))
    message = await api.refused(
        "POST", "/services/web/update", 400, web("b.test"),
        version=await version(api, "/services/web"),
    )  # fmt: skip
    assert "expired on 2120-01-01" in message


async def test_conflicting_balancer_lists_are_rejected(api: Caller) -> None:
    for name, balancers in (("a", "10.0.0.0/8"), ("b", ""), ("c", "10.0.0.0/8")):
        spec = {**web(f"{name}.test", balancers=balancers, tls="passthrough"), "Name": name}
        await api.post("/services/create", spec, 201)
    spec = {**web("d.test", balancers="10.0.0.1", tls="passthrough"), "Name": "d"}
    message = await api.refused("POST", "/services/create", 400, spec)
    assert "service a has hivewire.https.balancers=10.0.0.0/8" in message


async def test_dry_run_rejects_a_missing_tls_secret_too(api: Caller) -> None:
    await api.refused("POST", "/services/create", 400, web(), dryRun="true")
    assert "secret site of label" in await api.refused("POST", "/services/create", 400, web())
