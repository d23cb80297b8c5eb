"""Resolves the image tags of services to digests, and reads registry credentials.

An upload takes over its name in the whole cluster, so a build also concerns other stacks. This
module therefore also compares the images that a stack builds with those that services run.
"""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from http import HTTPStatus
from pathlib import Path

from cluster.client.api import Client, segment
from cluster.client.errors import ApiError, CliError
from cluster.client.json_object import JsonObject, decode
from cluster.compose.build import Build
from cluster.compose.fields import IMAGE_LABEL, Json
from cluster.images.inventory import is_image_id
from cluster.images.reference import parse_reference
from cluster.model.container import is_container_image
from cluster.model.errors import InvalidArgumentError
from cluster.model.label_names import STACK_LABEL

DOCKER_HUB = "docker.io"
LOGIN_HEADER = "X-Registry-Auth"
_HUB_LOGIN = "https://index.docker.io/v1/"
"""Key under which Docker's config.json stores the credentials for Docker Hub."""

NODE_TIMEOUT_S = 10.0
"""Time for another node to report the ID of an image."""
_DENIALS = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
"""Docker Hub also denies access to a repository that does not exist."""


@dataclass(frozen=True, slots=True)
class _Pinned:
    """An image reference with its digest, and the platforms that the image supports."""

    image: str
    platforms: object = None


@dataclass(frozen=True, slots=True)
class LookupFailure:
    """A tag that a service would follow, and whose digest is unknown."""

    message: str
    """The tag and the registry's answer, followed by advice if the registry denied access."""
    is_deployed: bool
    """Whether the service already has this tag, so that it could keep its image."""


class ImageResolver:
    """Pins service images to digests, so that all nodes run the same content.

    The registry is queried at most once per image. The digest and the supported platforms are
    written to the service spec in the same form as the Docker CLI writes them. Otherwise,
    redeploying an unchanged stack with the other CLI would change the spec.

    Several threads may use it at once, each for another image.
    """

    def __init__(self, daemon: Client, resolve: str, *, has_login: bool) -> None:
        """Create a resolver with an empty cache.

        Args:
            daemon: Client that queries registries through the daemon.
            resolve: When to query the registry: `always`, `changed` or `never`.
            has_login: Send the user's registry credentials with requests.
        """
        self._daemon = daemon
        self._resolve = resolve
        self._has_login = has_login
        self._known: dict[str, _Pinned | None] = {}
        self._volumes: dict[str, list[str]] = {}
        self._errors: dict[str, ApiError] = {}
        self.built: dict[str, str] = {}
        """The digest of each image that the stack builds, or an empty string before its upload."""
        self.frozen: set[str] = set()
        """The completed services, which no result of a lookup may change and thereby run again."""
        self.held_back: dict[str, str] = {}
        """The tag of each frozen service that has moved to another digest."""

    def pinned(self, spec: Json, stored: JsonObject | None = None) -> tuple[Json, dict[str, str]]:
        """Return a copy of a service spec whose image reference includes a digest.

        Args:
            spec: Desired service spec.
            stored: Spec of the service as currently deployed, if any. If it has the same image tag,
                its digest is reused when the registry lookup is skipped or fails. Call
                `lookup_failure` before deploying the result.

        Returns:
            The new spec, and the registry authentication headers for the create or update request.
        """
        document = JsonObject(spec)
        image = document.text("TaskTemplate.ContainerSpec.Image")
        headers = self._login(image)
        before = _deployed_image(document, stored)
        if image in self.built:
            return _with_image(document, self._uploaded(image) or before or _Pinned(image)), {}
        found = self._resolved(image, headers) if self._should_resolve(before) else None
        if found and before and stored and stored.text("Name") in self.frozen:
            if "@" in before.image and found.image != before.image:
                self.held_back[stored.text("Name")] = image
            found = before
        return _with_image(document, found or before or _Pinned(image)), headers

    def lookup_failure(self, spec: Json, stored: JsonObject | None = None) -> LookupFailure | None:
        """Return why `pinned`, after a call with the same arguments, could not follow a tag.

        A digest or an image ID cannot move, and a frozen service would ignore the answer.
        """
        document = JsonObject(spec)
        image = document.text("TaskTemplate.ContainerSpec.Image")
        before = _deployed_image(document, stored)
        error = self._errors.get(image)
        is_tag = "@" not in image and not is_image_id(image)
        if error is None or not is_tag or not self._should_resolve(before):
            return None
        if before and stored and stored.text("Name") in self.frozen:
            return None
        message = f"failed to look up {image}: {error.reason}"
        if error.status in _DENIALS:
            message += "\n  For a private image, log in and pass --with-registry-auth"
        return LookupFailure(message, is_deployed=before is not None)

    def volumes(self, image: str, headers: dict[str, str]) -> list[str] | None:
        """Return the `VOLUME` paths of a tag that `pinned` has found in a registry, or None."""
        if image not in self._volumes and (known := self._known.get(image)):
            with suppress(ApiError):
                found = self._daemon.get(f"/distribution/{known.image}/volumes", headers=headers)
                self._volumes[image] = found.texts("Volumes")
        return self._volumes.get(image)

    def refusal(self, spec: Json, *, is_new: bool) -> str:
        """Return why the registry does not serve the digest in a spec, or an empty string.

        A registry that cannot be reached does not count, because other nodes may have the image.

        Args:
            spec: A result of `pinned`.
            is_new: Whether the service is new. An existing one may have stored credentials.
        """
        image = JsonObject(spec).text("TaskTemplate.ContainerSpec.Image")
        error = self._errors.get(image)
        denials = _DENIALS if is_new or self._has_login else ()
        if "@" not in image or error is None:
            return ""
        if error.status not in (HTTPStatus.NOT_FOUND, *denials):
            return ""
        return f"failed to find {image} in its registry: {error.reason}"

    def _should_resolve(self, deployed: _Pinned | None) -> bool:
        return self._resolve == "always" or (self._resolve == "changed" and deployed is None)

    def _uploaded(self, image: str) -> _Pinned | None:
        """Pin a built image to the digest of this upload, even if another client moved its tag."""
        if not self.built[image]:
            return None
        pinned = replace(parse_reference(image), digest=self.built[image]).familiar()
        found = self._resolved(pinned, {})
        return _Pinned(pinned, found.platforms if found else None)

    def _resolved(self, image: str, headers: dict[str, str]) -> _Pinned | None:
        """Query the registry for an image, or return None if it is not a known container image."""
        if not is_container_image(image):
            return None
        if image not in self._known:
            try:
                reference = parse_reference(image)
                response = self._daemon.get(f"/distribution/{image}/json", headers=headers)
                pinned = replace(reference, digest=response.text("Descriptor.digest"))
                platforms = [_platform(it) for it in response.items("Platforms")]
                self._known[image] = _Pinned(pinned.familiar(), platforms)
            except InvalidArgumentError:
                self._known[image] = None  # the manager rejects the spec
            except ApiError as error:
                self._errors[image] = error
                self._known[image] = None
        return self._known[image]

    def _login(self, image: str) -> dict[str, str]:
        return login_header(image) if self._has_login else {}


def _deployed_image(spec: JsonObject, stored: JsonObject | None) -> _Pinned | None:
    """Return the image of the `stored` spec, if it was deployed with the same `image` key."""
    requested = spec.fields("Labels").get(IMAGE_LABEL)
    if stored is None or stored.fields("Labels").get(IMAGE_LABEL) != requested:
        return None
    return _Pinned(
        stored.text("TaskTemplate.ContainerSpec.Image"),
        stored.get("TaskTemplate.Placement.Platforms"),
    )


def _with_image(spec: JsonObject, pinned: _Pinned) -> Json:
    task = spec.fields("TaskTemplate")
    placement = {**spec.fields("TaskTemplate.Placement"), "Platforms": pinned.platforms}
    if not pinned.platforms:
        del placement["Platforms"]
    task["ContainerSpec"] = {**spec.fields("TaskTemplate.ContainerSpec"), "Image": pinned.image}
    return {**spec.fields(), "TaskTemplate": {**task, "Placement": placement}}


def _platform(found: JsonObject) -> Json:
    """Convert a manifest platform to a placement constraint. As in Docker, `arm` matches any."""
    architecture = found.text("architecture")
    return {
        "Architecture": "" if architecture.lower() == "arm" else architecture,
        "OS": found.text("os"),
    }


def login_header(image: str) -> dict[str, str]:
    """Return the `X-Registry-Auth` header for an image's registry, or no header if not logged in.

    Reads the credential files that `docker login` and `skopeo login` write.
    """
    first = image.partition("/")[0]
    is_host = "/" in image and ("." in first or ":" in first or first == "localhost")
    registry = first if is_host else DOCKER_HUB
    names = [registry] if is_host else [_HUB_LOGIN, registry]
    directory = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker")
    places = [directory / "config.json"]
    if os.environ.get("XDG_RUNTIME_DIR"):
        places.append(Path(os.environ["XDG_RUNTIME_DIR"]) / "containers" / "auth.json")
    for place in places:
        try:
            logins = decode(place.read_bytes()).fields("auths")
        except (OSError, ValueError):
            continue
        for name in names:
            encoded = JsonObject(logins.get(name)).text("auth")
            if encoded:
                user, _, password = base64.b64decode(encoded).decode().partition(":")
                login = {"username": user, "password": password, "serveraddress": name}
                return {LOGIN_HEADER: base64.urlsafe_b64encode(json.dumps(login).encode()).decode()}
    return {}


@dataclass(frozen=True, slots=True)
class ImageUse:
    """A service whose image has a name that a build produces."""

    service: str
    stack: str
    image: str
    """The reference in the service's spec, usually with a digest."""
    is_uploaded: bool
    """Whether the image was uploaded, as opposed to pulled from a registry."""
    holders: tuple[str, ...]
    """Names of the nodes that have a copy of an uploaded image."""


def image_uses(services: list[JsonObject], build: Build) -> Iterator[ImageUse]:
    """Yield the services that use one of the names of a build, which must be valid (pure)."""
    names = {parse_reference(name).tagged for name in (build.image, *build.tags)}
    for service in services:
        image = service.text("Spec.TaskTemplate.ContainerSpec.Image")
        with suppress(InvalidArgumentError):  # a directory of the host
            reference = parse_reference(image)
            if reference.tag and reference.tagged in names:
                copies = [it for it in service.items("ImageCopies") if it.text("Image") == image]
                yield ImageUse(
                    service.text("Spec.Name"),
                    str(service.fields("Spec.Labels").get(STACK_LABEL, "")),
                    image,
                    is_uploaded=bool(copies),
                    holders=tuple(node for it in copies for node in it.texts("Nodes")),
                )


def stable_digest(daemon: Client, uses: list[ImageUse], image_id: str, digest: str) -> str:
    """Return the digest under which services already run an uploaded image, or else `digest`.

    Each manager writes its own manifest, from the compressed layers that it happens to have. The
    same image may therefore get another digest, which would restart its services.
    """
    bounded = daemon.with_timeout(NODE_TIMEOUT_S)
    for use in uses:
        running = use.image.partition("@")[2]
        if running == digest:
            return digest
        for node in use.holders:
            with suppress(CliError):  # another holder may answer
                path = f"/hivewire/nodes/{segment(node)}/images/{use.image}/json"
                if bounded.get(path).text("Id") == image_id:
                    return running
                break
    return digest
