"""Chooses the digest that each service of a stack runs, so that all nodes run the same (pure).

The digest and the supported platforms are written to a spec in the same form as the Docker CLI
writes them. Otherwise, redeploying an unchanged stack with the other CLI would change the spec.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from http import HTTPStatus

from cluster.client.json_object import JsonObject
from cluster.compose.fields import IMAGE_LABEL, Json
from cluster.images.reference import parse_reference
from cluster.model.local_image import digest_of
from cluster.stack.derived_jobs import parent_of
from cluster.stack.specs import CONTAINER, image_of

Headers = Mapping[str, str]
_PLACEMENT = "TaskTemplate.Placement"
_DENIALS = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
"""Docker Hub also denies access to a repository that does not exist."""


class ResolveMode(StrEnum):
    """The value of `--resolve-image`: which images are looked up."""

    ALWAYS = "always"
    CHANGED = "changed"
    """Only those that a service does not run yet."""
    NEVER = "never"


@dataclass(frozen=True, slots=True)
class PinnedImage:
    """An image reference, with a digest if one is known, and the platforms of the image."""

    reference: str
    platforms: object = None
    """The `Platforms` of a placement in Docker's JSON, or None if they are unknown."""

    def applied_to(self, spec: JsonObject) -> Json:
        """Return a copy of a service spec that runs this image."""
        placement = {**spec.fields(_PLACEMENT), "Platforms": self.platforms}
        if not self.platforms:
            del placement["Platforms"]
        container = {**spec.fields(CONTAINER), "Image": self.reference}
        task = {**spec.fields("TaskTemplate"), "ContainerSpec": container, "Placement": placement}
        return {**spec.fields(), "TaskTemplate": task}


@dataclass(frozen=True, slots=True)
class FailedLookup:
    """The error with which a registry, or a manager, has answered a lookup."""

    image: str
    status: int
    """The HTTP status."""
    reason: str
    is_tag: bool
    """Whether the image can have moved, unlike a digest or an image ID."""

    @property
    def message(self) -> str:
        """The image and the answer, followed by advice if access was denied."""
        message = f"failed to look up {self.image}: {self.reason}"
        if self.status in _DENIALS:
            message += "\n  For a private image, log in and pass --with-registry-auth"
        return message

    def refusal(self, *, has_other_login: bool) -> str:
        """Return why the nodes could not pull a digest either, or an empty string.

        A registry that cannot be reached does not count, because other nodes may have the image.

        Args:
            has_other_login: Whether the nodes may have credentials that the lookup lacked.
        """
        is_missing = self.status == HTTPStatus.NOT_FOUND
        is_denied = self.status in _DENIALS and not has_other_login
        if digest_of(self.image) and (is_missing or is_denied):
            return f"failed to find {self.image} in its registry: {self.reason}"
        return ""


Lookup = PinnedImage | FailedLookup | None
"""The result of a lookup. It is None for a name that no registry can have, such as `host`."""


@dataclass(frozen=True, slots=True)
class ImageFacts:
    """The answers of the registries, and the user's credentials for them."""

    lookups: Mapping[str, Lookup]
    """By `ImageRequest.query`."""
    logins: Mapping[str, Headers] = field(repr=False)
    """The headers that carry the credentials, by `ImageRequest.image`."""


@dataclass(frozen=True, slots=True)
class BuiltImages:
    """The images that only a build of the stack provides. Their tags are never looked up."""

    names: frozenset[str] = frozenset()
    digests: Mapping[str, str] = field(default_factory=dict[str, str])
    """The digests of those that this deployment has uploaded so far, by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageRequest:
    """The image that the file gives one service, and the one that the service runs."""

    image: str
    """The reference in the file."""
    deployed: PinnedImage | None
    """The running image, if it was deployed with the same `image` key, and so may be kept."""
    source: str
    """The service that runs `deployed`: this one, or the parent of a `pre_start` job."""
    is_built: bool
    query: str | None
    """The reference to look up, if any."""


@dataclass(frozen=True, slots=True)
class ImageChoice:
    """The image of one service, and the facts that the user must know about it."""

    request: ImageRequest
    image: PinnedImage
    login: Headers = field(repr=False)
    """The headers for the request that creates or updates the service."""
    failed_lookup: FailedLookup | None = None
    """The failure, unless the answer would have been ignored."""
    is_held_back: bool = False
    """Whether a frozen service keeps its image, although its tag has moved."""

    @property
    def reference(self) -> str:
        """The reference for the service's spec."""
        return self.image.reference


def read_request(
    spec: JsonObject, services: Mapping[str, JsonObject], built: BuiltImages, mode: ResolveMode
) -> ImageRequest:
    """Return the request of a desired spec, given the stack's deployed services by name."""
    image = image_of(spec)
    source, deployed = _deployed_image(spec, services)
    is_built = image in built.names
    if is_built:
        query = _uploaded(image, built)
    elif mode is ResolveMode.ALWAYS or (mode is ResolveMode.CHANGED and deployed is None):
        query = image
    else:
        query = None
    return ImageRequest(
        image=image, deployed=deployed, source=source, is_built=is_built, query=query
    )


def _deployed_image(
    spec: JsonObject, services: Mapping[str, JsonObject]
) -> tuple[str, PinnedImage | None]:
    """Return the name and the image of the service that runs a spec's `image` key, if one does.

    The parent of a `pre_start` job comes first, so that both run the same version.
    """
    key = spec.fields("Labels").get(IMAGE_LABEL)
    for name in (parent_of(spec), spec.text("Name")):
        if name in services and services[name].fields("Spec.Labels").get(IMAGE_LABEL) == key:
            stored = services[name].at("Spec")
            return name, PinnedImage(image_of(stored), stored.get(f"{_PLACEMENT}.Platforms"))
    return spec.text("Name"), None


def _uploaded(image: str, built: BuiltImages) -> str | None:
    """Return the reference of this deployment's upload, whose tag another client may have moved."""
    if image not in built.digests:
        return None
    return replace(parse_reference(image), digest=built.digests[image]).familiar()


def choose_image(request: ImageRequest, facts: ImageFacts, frozen: frozenset[str]) -> ImageChoice:
    """Return the image that a service gets.

    Args:
        request: The service's request.
        facts: The lookups, which must include that of the request.
        frozen: The completed services, which no result of a lookup may change and so run again.
    """
    deployed = request.deployed
    login = facts.logins.get(request.image, {})
    unchanged = ImageChoice(request, deployed or PinnedImage(request.image), login)
    if request.query is None:
        return unchanged

    answer = facts.lookups[request.query]
    found = answer if isinstance(answer, PinnedImage) else None
    failure = answer if isinstance(answer, FailedLookup) else None
    if request.is_built:  # the lookup only adds the platforms
        uploaded = PinnedImage(request.query, found.platforms if found else None)
        return replace(unchanged, image=uploaded, failed_lookup=failure)

    is_frozen = deployed is not None and request.source in frozen
    if found is None:
        is_ignored = is_frozen and failure is not None and failure.is_tag
        return unchanged if is_ignored else replace(unchanged, failed_lookup=failure)
    if is_frozen:
        has_moved = "@" in unchanged.reference and found.reference != unchanged.reference
        return replace(unchanged, is_held_back=has_moved)
    return replace(unchanged, image=found)


def possible_choices(
    request: ImageRequest, facts: ImageFacts, frozen: frozenset[str]
) -> tuple[ImageChoice, ImageChoice]:
    """Return the choice for a service, and the one that it gets if it is thawed."""
    return choose_image(request, facts, frozen), choose_image(request, facts, frozenset())
