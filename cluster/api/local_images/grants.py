"""Records the private images that a registry grants to a service, while its login is still valid.

Invariants:
- A grant rests on a registry's response to a manager, and never on a worker's report.
- No service can change to another service's private image without a grant of its own.

Source: `docs/design/images.md`.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from cluster.formats.images.image import ImageError, RateLimitedError
from cluster.formats.images.reference import Reference, parse_reference
from cluster.images.registry import Registry
from cluster.model.container import is_container_image
from cluster.model.errors import ForbiddenError
from cluster.model.local_image import digest_of
from cluster.model.service import Service, ServiceSpec
from cluster.state.local_images import grants_in_use, has_grant, spec_digests
from cluster.state.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class LoginResult:
    """A registry's answer about the image of a service, and the service's login."""

    is_private: bool = False
    """Whether the image needs a login, and the service's login is accepted."""
    error: str = ""
    """If set, the image could not be read even with that login."""


async def verify_login(
    registry: Registry, snapshot: Snapshot, service: Service, *, has_login: bool, is_dry_run: bool
) -> LoginResult | None:
    """Ask the registry about the image of a new or updated service, for `with_grants`.

    Returns:
        None if the registry was not asked. It is asked only about a new image, or if the request
        `has_login`. In a dry run, it is asked only if the service needs a grant.
    """
    spec = service.spec.task
    digest = _digest_without_grant(snapshot, service)
    if not digest or spec.is_image_local:
        return None
    has_new_login = has_login or (spec.registry_auth and _is_new(snapshot, service, digest))
    if (is_dry_run or not has_new_login) and not _needs_grant(snapshot, service, digest):
        return None
    name = parse_reference(spec.image).pinned
    owners = (it for it in snapshot.services.values() if str(name) in it.granted_images)
    if spec.registry_auth in {it.spec.task.registry_auth for it in owners} - {""}:
        return LoginResult(is_private=True)
    try:
        is_private = await _is_private(registry, name, spec.registry_auth)
        if _is_granted_only_elsewhere(snapshot, name):
            # Any server can answer HEAD, after which the nodes would provide the image.
            async with registry.session(name, spec.registry_auth, has_alternative=True) as session:
                await session.manifest(digest)
    except ImageError as error:
        return LoginResult(error=str(error))
    return LoginResult(is_private=is_private)


def with_grants(
    snapshot: Snapshot, service: Service, login: LoginResult | None
) -> tuple[Service, list[str]]:
    """Return a new or updated service with its current grants, and the warnings for the client.

    Raises:
        ForbiddenError: If it changes to another service's private image without a valid login.
    """
    spec = service.spec.task
    digest = _digest_without_grant(snapshot, service)
    service = replace(service, granted_images=grants_in_use(snapshot, service))
    if not digest:
        return service, []
    needs_grant = _needs_grant(snapshot, service, digest)
    refusal = f"{spec.image} is a private image of another service: pass --with-registry-auth"
    if spec.is_image_local:  # a local tag can be combined with any digest
        if needs_grant and all(it.digest != digest for it in snapshot.image_tags.values()):
            raise ForbiddenError(f"{refusal}, and use the name that it has in its registry")
        return service, []
    if login is None:
        if needs_grant:  # the other service got its grant after `verify_login`
            raise ForbiddenError(refusal)
        return service, []
    if login.error:
        if needs_grant:
            raise ForbiddenError(f"{refusal} ({login.error})")
        warning = (
            f"failed to verify the registry login: {login.error}. To let tasks move after it "
            "expires, log in and run `hivewire service update --with-registry-auth "
            f"{service.spec.name}`"
        )
        return service, [warning]
    if login.is_private:
        name = parse_reference(spec.image).pinned
        service = replace(service, granted_images=(*service.granted_images, str(name)))
    return service, []


def _digest_without_grant(snapshot: Snapshot, service: Service) -> str:
    """Return the digest of a service's image, or "" if it has none or has a grant for it."""
    image = service.spec.task.image
    digest = digest_of(image) if is_container_image(image) else ""
    if not digest:
        return ""
    current = replace(service, granted_images=grants_in_use(snapshot, service))
    return "" if has_grant(current, digest) else digest


def _is_new(snapshot: Snapshot, service: Service, digest: str) -> bool:
    old = snapshot.services.get(service.id)
    return old is None or digest not in spec_digests(old)


def _needs_grant(snapshot: Snapshot, service: Service, digest: str) -> bool:
    """Return whether a service changes to an image that is known to be private."""
    is_private = any(has_grant(it, digest) for it in snapshot.services.values())
    return is_private and _is_new(snapshot, service, digest)


def _is_granted_only_elsewhere(snapshot: Snapshot, name: Reference) -> bool:
    """Return whether an image is known to be private, but only in other registries."""
    granted = (it for service in snapshot.services.values() for it in service.granted_images)
    domains = {parse_reference(it).domain for it in granted if digest_of(it) == name.digest}
    return bool(domains) and name.domain not in domains


def unpinned_warnings(spec: ServiceSpec, current: ServiceSpec | None) -> Iterator[str]:
    """Yield a warning if a service with a login changes to an image that can get no grant."""
    image = spec.task.image
    is_new = current is None or current.task.image != image
    if is_new and spec.task.registry_auth and is_container_image(image) and not digest_of(image):
        yield (
            f"image {image} has no digest, so its tasks may be unable to move after the registry "
            "login expires. Pass --with-registry-auth, and let the client resolve the image"
        )


async def _is_private(registry: Registry, name: Reference, auth: str) -> bool:
    """Return whether an image needs the login, or raise ImageError if even that does not get it."""
    try:
        await registry.digest(name, has_alternative=True)
    except RateLimitedError:  # a login has a higher limit, also for a public image
        raise
    except ImageError:
        await registry.digest(name, auth, has_alternative=True)
        return True
    return False
