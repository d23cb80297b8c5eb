"""Images of services: which content a tag means now, and who may pull it."""

from __future__ import annotations

import base64
import json
import os
from dataclasses import dataclass, replace
from pathlib import Path

from cluster.client.api import Client
from cluster.client.errors import ApiError
from cluster.client.json_object import JsonObject, decode
from cluster.compose.fields import IMAGE_LABEL, Json
from cluster.images.reference import parse_reference
from cluster.model.container import is_container_image
from cluster.model.errors import InvalidArgumentError

DOCKER_HUB = "docker.io"
_HUB_LOGIN = "https://index.docker.io/v1/"
"""The name under which Docker keeps the login of its own registry."""


@dataclass(frozen=True, slots=True)
class _Pinned:
    """An image with its digest, and the kinds of machines that it is for."""

    image: str
    platforms: object = None


class ImageResolver:
    """Pins images to digests, so that all nodes run the same; asks for each once.

    Writes both into a spec as Docker's client does: a service that one of the two deployed is
    unchanged for the other.
    """

    def __init__(self, daemon: Client, resolve: str, *, has_login: bool) -> None:
        """resolve: `always`, `changed` or `never`; has_login: the nodes get the user's login."""
        self._daemon = daemon
        self._resolve = resolve
        self._has_login = has_login
        self._known: dict[str, _Pinned | None] = {}

    def pinned(self, spec: Json, stored: JsonObject | None = None) -> tuple[Json, dict[str, str]]:
        """Return a service's spec with its image pinned, and the headers that go with it.

        stored: the service's spec in the cluster; its image stays if the tag was not to be resolved
        again, or could not be.
        """
        document = JsonObject(spec)
        image = document.text("TaskTemplate.ContainerSpec.Image")
        headers = self._login(image)
        before: _Pinned | None = None
        asked = document.fields("Labels").get(IMAGE_LABEL)
        if stored is not None and stored.fields("Labels").get(IMAGE_LABEL) == asked:
            before = _Pinned(
                stored.text("TaskTemplate.ContainerSpec.Image"),
                stored.get("TaskTemplate.Placement.Platforms"),
            )
        should_resolve = self._resolve == "always" or (self._resolve == "changed" and not before)
        found = self._resolved(image, headers) if should_resolve else None
        return _with_image(document, found or before or _Pinned(image)), headers

    def _resolved(self, image: str, headers: dict[str, str]) -> _Pinned | None:
        """Return what its registry has now; None: no registry knows it, or none is asked."""
        if not is_container_image(image):
            return None
        if image not in self._known:
            try:
                reference = parse_reference(image)
                response = self._daemon.get(f"/distribution/{image}/json", headers=headers)
                pinned = replace(reference, digest=response.text("Descriptor.digest"))
                platforms = [_platform(it) for it in response.items("Platforms")]
                self._known[image] = _Pinned(pinned.familiar(), platforms)
            except (InvalidArgumentError, ApiError):
                self._known[image] = None  # the nodes will say what is wrong, when they pull it
        return self._known[image]

    def _login(self, image: str) -> dict[str, str]:
        return login_header(image) if self._has_login else {}


def _with_image(spec: JsonObject, pinned: _Pinned) -> Json:
    task = spec.fields("TaskTemplate")
    placement = {**spec.fields("TaskTemplate.Placement"), "Platforms": pinned.platforms}
    if not pinned.platforms:
        del placement["Platforms"]
    task["ContainerSpec"] = {**spec.fields("TaskTemplate.ContainerSpec"), "Image": pinned.image}
    return {**spec.fields(), "TaskTemplate": {**task, "Placement": placement}}


def _platform(found: JsonObject) -> Json:
    """Return a platform as a constraint; Docker takes any machine for `arm`, whatever it is."""
    architecture = found.text("architecture")
    return {
        "Architecture": "" if architecture.lower() == "arm" else architecture,
        "OS": found.text("os"),
    }


def login_header(image: str) -> dict[str, str]:
    """Return the user's login for an image's registry as the API takes it; empty: there is none.

    Looks where `docker login` and `skopeo login` keep it.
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
                return {
                    "X-Registry-Auth": base64.urlsafe_b64encode(json.dumps(login).encode()).decode()
                }
    return {}
