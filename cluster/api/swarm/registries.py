"""`/distribution`, `/auth` and what else clients ask of registries, which this node asks for them.

Docker's clients pin images with it: `service create nginx` becomes `nginx:latest@sha256:…`, so that
all nodes run the same.
"""

from __future__ import annotations

from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.docker_json.container_spec import read_image
from cluster.api.docker_json.fields import Fields
from cluster.api.http.errors import UnauthorizedError
from cluster.api.http.request import Route, json_response, read_body_untrusted
from cluster.images.image import (
    AccessDeniedError,
    ImageError,
    ImageNotFoundError,
    LoginRequiredError,
)
from cluster.images.reference import parse_reference, registry_domain
from cluster.images.registry import Credentials, read_auth_untrusted
from cluster.model.container import is_container_image
from cluster.model.errors import (
    ClusterError,
    ForbiddenError,
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
    UnimplementedError,
)

_AUTH_HEADER = "X-Registry-Auth"


class RegistryRoutes:
    """Asks registries on behalf of clients."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the calls that this object answers."""
        return [
            Route("GET", "/distribution/{name:.+}/json", self.distribution),
            Route("POST", "/auth", self.login),
            Route("GET", "/images/search", self.search),
        ]

    async def distribution(self, request: web.Request) -> web.Response:
        """Answer with the digest and the platforms that a registry has for a name now."""
        name = request.match_info["name"]
        if not is_container_image(read_image(name)):  # the client warns, and goes on
            raise NotFoundError(f"{name} is no image in a registry: its tasks run as processes")
        reference = parse_reference(name)
        try:
            offer = await self._backend.images.registry.describe(reference, registry_auth(request))
        except ImageError as failure:
            raise api_error_for(failure) from failure
        return json_response(
            {
                "Descriptor": {
                    "mediaType": offer.media_type,
                    "digest": offer.digest,
                    "size": offer.size_bytes,
                },
                "Platforms": [
                    {"architecture": platform.architecture, "os": platform.os}
                    for platform in offer.platforms
                ],
            }
        )

    async def login(self, request: web.Request) -> web.Response:
        """Check a password with its registry; the client keeps it, not this node."""
        body = Fields(await read_body_untrusted(request))
        credentials = Credentials(body.text("username"), body.text("password"))
        if not credentials.username:
            raise UnimplementedError(
                "logins need a user name and a password: tokens cannot be checked"
            )
        domain = _domain(body.text("serveraddress"))
        try:
            await self._backend.images.registry.login(domain, credentials)
        except LoginRequiredError as failure:
            raise UnauthorizedError(str(failure)) from failure
        except ImageError as failure:
            raise UnavailableError(str(failure)) from failure
        return json_response({"Status": "Login Succeeded", "IdentityToken": ""})

    async def search(self, _request: web.Request) -> web.Response:
        """Refuse to search."""
        raise UnimplementedError(
            "'docker search' is not offered: see https://hub.docker.com/search"
        )


def registry_auth(request: web.Request) -> str:
    """Return the X-Registry-Auth of a request; empty: it names nobody.

    Raises:
        Invalid: it cannot be read.
    """
    header = request.headers.get(_AUTH_HEADER, "")
    credentials = read_auth_untrusted(header)
    return header if credentials.username or credentials.identitytoken else ""


def api_error_for(failure: ImageError) -> ClusterError:
    """Return the error that says why a registry gives no answer about an image."""
    match failure:
        case LoginRequiredError():
            return UnauthorizedError(str(failure))
        case AccessDeniedError():
            return ForbiddenError(str(failure))
        case ImageNotFoundError():
            return NotFoundError(str(failure))
        case _:
            return UnavailableError(str(failure))


def _domain(address: str) -> str:
    """Return the registry that a login is for: `https://index.docker.io/v1/` is Docker's own."""
    domain = registry_domain(address)
    if domain.startswith("-"):
        raise InvalidArgumentError(f"invalid registry {address!r}")
    return domain
