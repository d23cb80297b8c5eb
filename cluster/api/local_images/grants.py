"""Records the private images that a registry grants to a service, while its login is still valid.

Invariants:
- A grant rests on a registry's response to a manager, and never on a worker's report.
- No service can change to another service's private image without a grant of its own.

Source: `docs/decisions/0085-private-images-outlive-their-login.md`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from cluster.images.image import ImageError
from cluster.images.reference import Reference, parse_reference
from cluster.images.registry import Registry
from cluster.model.container import is_container_image
from cluster.model.errors import ForbiddenError
from cluster.model.local_image import digest_of
from cluster.model.service import Service, ServiceSpec
from cluster.state.local_images import grants_in_use, has_grant, spec_digests
from cluster.state.snapshot import Snapshot


async def with_grants(
    registry: Registry, snapshot: Snapshot, service: Service, *, has_login: bool
) -> tuple[Service, list[str]]:
    """Return a new or updated service with its current grants, and the warnings for the client.

    The registry is asked only about a new image, or if the request `has_login`.

    Raises:
        ForbiddenError: If it changes to another service's private image without a valid login.
    """
    spec = service.spec.task
    digest = digest_of(spec.image) if is_container_image(spec.image) else ""
    service = replace(service, granted_images=grants_in_use(snapshot, service))
    if not digest or has_grant(service, digest):
        return service, []
    old = snapshot.services.get(service.id)
    is_new = old is None or digest not in spec_digests(old)
    owners = [it for it in snapshot.services.values() if has_grant(it, digest)]
    needs_grant = is_new and bool(owners)
    refusal = f"{spec.image} is a private image of another service: pass --with-registry-auth"
    if spec.is_image_local:  # a local tag can be combined with any digest
        if needs_grant and all(it.digest != digest for it in snapshot.image_tags.values()):
            raise ForbiddenError(f"{refusal}, and use the name that it has in its registry")
        return service, []
    if not (needs_grant or has_login or (is_new and spec.registry_auth)):
        return service, []
    name = parse_reference(spec.image).pinned
    logins = {it.spec.task.registry_auth for it in owners if str(name) in it.granted_images} - {""}
    try:
        if spec.registry_auth in logins or await _is_private(registry, name, spec.registry_auth):
            service = replace(service, granted_images=(*service.granted_images, str(name)))
    except ImageError as error:
        if needs_grant:
            raise ForbiddenError(f"{refusal} ({error})") from error
        warning = (
            f"failed to verify the registry login: {error}. To let tasks move after it expires, "
            f"log in and run `hivewire service update --with-registry-auth {service.spec.name}`"
        )
        return service, [warning]
    return service, []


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
        async with registry.unless_silent(name.domain):
            await registry.inspect(name)
    except ImageError:
        async with registry.unless_silent(name.domain):
            await registry.inspect(name, auth)
        return True
    return False
