"""Handles `/distribution` and `/auth`, for which this node contacts a registry.

Docker's clients use `/distribution` to pin images: `service create nginx` becomes
`nginx:latest@sha256:…`, so that all nodes run the same image.
"""

from collections.abc import Iterable
from functools import partial

from aiohttp import web

from cluster.api.backend.interfaces import StoreAndLocal, StoreLocalAndRemote
from cluster.api.http.access import is_read_only
from cluster.api.http.errors import UnauthorizedError
from cluster.api.http.request import json_response, read_body_untrusted
from cluster.api.http.routes import RouteTable
from cluster.api.local_images.blobs import AllNodes, BlobRelay
from cluster.api.local_images.pinning import check_reserved, find_local
from cluster.api.local_images.tags import read_local_names
from cluster.formats.engine_api.container_spec import read_image
from cluster.formats.engine_api.fields import Fields, Json
from cluster.formats.engine_api.request_keys import AUTH_CONFIG, canonical
from cluster.formats.images.image import (
    AccessDeniedError,
    DiskFullError,
    ImageError,
    ImageNotFoundError,
    LoginRequiredError,
)
from cluster.formats.images.manifest import ManifestOrIndex
from cluster.formats.images.reference import (
    Reference,
    is_same_registry,
    is_same_tag,
    parse_reference,
    registry_domain,
)
from cluster.images.distribution.messages import Credentials
from cluster.images.peers.manifests import find_manifest
from cluster.images.registry import read_auth_untrusted
from cluster.model.container import is_container_image
from cluster.model.errors import (
    ClusterError,
    ForbiddenError,
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
    UnimplementedError,
)
from cluster.model.node import go_architecture
from cluster.model.problems import REMEDIES
from cluster.model.service import Platform
from cluster.model.task import Reason
from cluster.state.snapshot import Snapshot

_AUTH_HEADER = "X-Registry-Auth"

routes = RouteTable()


@routes.get("/distribution/{name:.+}/json")
async def distribution(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Handle `GET /distribution/{name}/json`: return an image's current digest and platforms.

    If the registry denies a request without credentials, those of the service in the query
    parameter `service` are tried, provided that it runs the same tag.

    Raises:
        NotFoundError: If the name is `host` or a directory, or the registry has no such image.
        ClusterError: If the registry denies access or cannot be reached.
    """
    name = request.match_info["name"]
    if not is_container_image(read_image(name)):  # the client warns and continues
        raise NotFoundError(f"{name} is not a registry image: its tasks run programs from the host")
    reference = parse_reference(name)
    store, local = backend.images, await find_local(backend, reference)
    is_stored = local is not None and local.reference.pinned in await read_local_names(store)
    if local is not None and not is_stored:  # only other nodes can provide it
        return _distribution_response({"digest": local.reference.digest}, local.platforms)
    try:
        if local is None:
            check_reserved(name, backend.snapshot())
            offer = await _describe(backend, request, reference)
        else:
            offer = await store.disk.perform(store.resolve, local.reference)
    except ImageError as failure:
        raise api_error_for(failure) from failure
    descriptor: Json = {
        "mediaType": offer.media_type,
        "digest": offer.digest,
        "size": offer.size_bytes,
    }
    return _distribution_response(descriptor, offer.platforms)


async def _describe(
    backend: StoreLocalAndRemote, request: web.Request, name: Reference
) -> ManifestOrIndex:
    nodes = backend.snapshot().nodes.values()
    describe = partial(
        backend.images.registry.describe,
        name,
        cluster=partial(_find_deployed, backend),
        architectures=sorted({go_architecture(it.description.architecture) for it in nodes}),
    )
    auth = registry_auth(request)
    try:
        return await describe(auth)
    except LoginRequiredError, AccessDeniedError:
        stored = "" if auth else _stored_login(backend.snapshot(), request, name)
        if not stored:
            raise
    return await describe(stored)


async def _find_deployed(
    backend: StoreLocalAndRemote, image: Reference, digest: str
) -> bytes | None:
    """Ask the nodes for a document of an image, if a service has it from the same registry."""
    services = backend.snapshot().services.values()
    specs = (it for service in services for it in (service.spec, service.previous_spec))
    used = (it.task.image for it in specs if it and it.task.image.endswith(image.digest))
    own = backend.membership().node
    if own is None or not any(is_same_registry(it, str(image)) for it in used):
        return None
    peers = AllNodes(BlobRelay(backend), backend.snapshot, own)
    return await find_manifest(peers, image, digest)


def _stored_login(snapshot: Snapshot, request: web.Request, name: Reference) -> str:
    """Return the credentials that the requested service has for a tag, or ""."""
    wanted = None if is_read_only(request) else request.query.get("service")
    for task in (it.spec.task for it in snapshot.services.values() if it.spec.name == wanted):
        if is_same_tag(task.image, str(name)):
            return task.registry_auth
    return ""


@routes.get("/distribution/{name:.+}/volumes")
async def declared_volumes(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """List the `VOLUME` paths of an image in a registry, without pulling it.

    Raises:
        NotFoundError: If the image was uploaded, or the registry has no such image.
        ClusterError: If the registry denies access or cannot be reached.
    """
    reference, registry = parse_reference(request.match_info["name"]), backend.images.registry
    if await find_local(backend, reference):
        raise NotFoundError(f"image {reference.familiar()} is in no registry")
    try:
        cluster = partial(_find_deployed, backend)
        image = await registry.configuration(reference, registry_auth(request), cluster)
    except ImageError as failure:
        raise api_error_for(failure) from failure
    return json_response({"Volumes": image.config.volumes})


@routes.post("/auth")
async def login(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Handle `POST /auth`: verify credentials with a registry. The node does not store them.

    Raises:
        UnimplementedError: If the request has no username.
        UnauthorizedError: If the registry rejects the credentials.
        UnavailableError: If the registry cannot be reached.
    """
    body = Fields(canonical(await read_body_untrusted(request), AUTH_CONFIG))
    credentials = Credentials(body.text("username"), body.text("password"))
    if not credentials.username:
        raise UnimplementedError(
            "login with an identity token is not supported: provide a username and password"
        )
    domain = _domain(body.text("serveraddress"))
    try:
        await backend.images.registry.login(domain, credentials)
    except LoginRequiredError as failure:
        raise UnauthorizedError(str(failure)) from failure
    except ImageError as failure:
        raise UnavailableError(str(failure)) from failure
    return json_response({"Status": "Login Succeeded", "IdentityToken": ""})


@routes.get("/images/search")
async def search(_backend: StoreAndLocal, _request: web.Request) -> web.Response:
    """Reject `GET /images/search`.

    Raises:
        UnimplementedError: Always, because searching a registry is not supported.
    """
    raise UnimplementedError("'docker search' is not supported: see https://hub.docker.com/search")


def _distribution_response(descriptor: Json, platforms: Iterable[Platform]) -> web.Response:
    listed = [{"architecture": it.architecture, "os": it.os} for it in platforms]
    return json_response({"Descriptor": descriptor, "Platforms": listed})


def registry_auth(request: web.Request) -> str:
    """Return a request's `X-Registry-Auth` header, or an empty string if it has no credentials.

    Raises:
        InvalidArgumentError: If the header is malformed.
    """
    header = request.headers.get(_AUTH_HEADER, "")
    return header if read_auth_untrusted(header) else ""


def api_error_for(failure: ImageError) -> ClusterError:
    """Convert a registry failure to the API error with the corresponding HTTP status."""
    match failure:
        case LoginRequiredError():
            return UnauthorizedError(str(failure))
        case AccessDeniedError():
            return ForbiddenError(str(failure))
        case ImageNotFoundError():
            return NotFoundError(str(failure))
        case DiskFullError():
            return UnavailableError(f"{failure}. {REMEDIES[Reason.DISK_FULL]}")
        case _:
            return UnavailableError(str(failure))


def _domain(address: str) -> str:
    """Return the registry of a login address; `https://index.docker.io/v1/` is Docker Hub."""
    domain = registry_domain(address)
    if domain.startswith("-"):
        raise InvalidArgumentError(f"invalid registry {address!r}")
    return domain
