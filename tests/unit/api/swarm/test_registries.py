"""Registry requests that a node makes on behalf of clients."""

import json

import pytest

from cluster.api.http.errors import UnauthorizedError
from cluster.api.swarm.registries import api_error_for
from cluster.formats.images.reference import parse_reference
from cluster.images.distribution.messages import (
    Cause,
    Credentials,
    Failure,
    Purpose,
    Resolve,
    Target,
)
from cluster.images.error_messages import explain
from cluster.images.store import ImageStore
from cluster.model.errors import ForbiddenError, NotFoundError, UnavailableError
from deploy.demo.registry.server import PASSWORD, USER, Registry
from tests.fakes.backend import MemoryBackend
from tests.support.prerequisites import IMAGES, requires
from tests.unit.api.caller import ALICE, Caller, call_with


class TestDistribution:
    """`GET /distribution/NAME/json`."""

    pytestmark = requires(IMAGES)

    @pytest.fixture(autouse=True)
    def _use_registry(self, backend: MemoryBackend, image_store: ImageStore) -> None:
        backend.images = image_store

    async def test_an_index_lists_its_platforms(self, outside: Caller, registry: Registry) -> None:
        answer = await outside.get("/distribution/nginx:1.27/json")

        index = registry.manifest("library/nginx", "1.27")
        assert index is not None
        assert answer["Descriptor"] == {
            "mediaType": "application/vnd.oci.image.index.v1+json",
            "digest": index.digest,
            "size": len(index.content),
        }
        assert answer["Platforms"] == [
            {"architecture": "amd64", "os": "linux"},
            {"architecture": "arm64", "os": "linux"},
        ]
        pinned = f"/distribution/nginx:1.27@{index.digest}/json"
        assert await outside.get(pinned) == answer

    async def test_a_single_image_has_the_platform_of_its_configuration(
        self, outside: Caller, registry: Registry
    ) -> None:
        index = registry.manifest("library/nginx", "1.27")
        assert index is not None
        first = json.loads(index.content)["manifests"][0]["digest"]
        answer = await outside.get(f"/distribution/nginx@{first}/json")
        assert answer["Descriptor"]["digest"] == first
        assert answer["Platforms"] == [{"architecture": "amd64", "os": "linux"}]

    async def test_registry_errors_are_passed_to_client(
        self, outside: Caller, registry: Registry
    ) -> None:
        missing = await outside.refused("GET", "/distribution/missing/x/json", 404)
        assert missing.startswith("manifest for missing/x:latest not found: manifest unknown")
        path = f"/distribution/{registry.address}/private/x/json"
        assert "pull access denied" in await outside.refused("GET", path, 401)
        assert (await call_with(outside, "GET", path, ALICE))[0] == 200
        await outside.refused("GET", "/distribution/Nginx/json", 400)

    async def test_login_verifies_password_with_registry(
        self, outside: Caller, registry: Registry
    ) -> None:
        body = {"username": USER, "password": PASSWORD, "serveraddress": registry.address}
        assert (await outside.post("/auth", body))["Status"] == "Login Succeeded"
        text = await outside.refused("POST", "/auth", 401, {**body, "password": "x"})
        assert text.startswith(f"login to {registry.address} failed: ")


def test_registry_error_maps_to_api_error() -> None:
    target = Target(parse_reference("shop/x"), Credentials(), Purpose.PULL, 1, 1)
    kinds = {it: type(api_error_for(explain(Failure(it, ""), Resolve(), target))) for it in Cause}
    assert kinds == dict.fromkeys(Cause, UnavailableError) | {
        Cause.UNAUTHORIZED: UnauthorizedError,
        Cause.DENIED: ForbiddenError,
        Cause.NOT_FOUND: NotFoundError,
    }


async def test_search_is_not_supported(outside: Caller) -> None:
    assert "not supported" in await outside.refused("GET", "/images/search", 501, term="x")
