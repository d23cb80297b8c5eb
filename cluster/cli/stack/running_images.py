"""Compares the images that a stack builds with those that the cluster's services run.

An upload takes over its name in the whole cluster, so a build also concerns other stacks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from cluster.client.api import Client, segment
from cluster.client.errors import CliError
from cluster.client.json_object import JsonObject
from cluster.compose.build import Build
from cluster.compose.fields import STACK_LABEL
from cluster.images.reference import parse_reference
from cluster.model.errors import InvalidArgumentError

NODE_TIMEOUT_S = 10.0
"""Time for another node to report the ID of an image."""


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
