"""Decides, for each service, whether its tag is looked up and followed (pure).

The first of these that applies decides:

1. A build of the stack provides the image, whatever the tag means by now.
2. `--resolve-image`, if it is given.
3. The service's `pull_policy`.
4. Otherwise, a service follows its tag, unless it has data of its own. For such a service, a moved
   tag may be its next release, or an unwanted upgrade of a database.

Source: decision 0109.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from cluster.api.docker_json.service_spec import read_service_spec
from cluster.client.json_object import JsonObject
from cluster.client.specs import bound_service, image_of, parent_of
from cluster.compose.dependencies import Condition
from cluster.compose.fields import IMAGE_LABEL, MOUNTS, Json
from cluster.compose.service import PullPolicy, pull_policy
from cluster.compose.stack import Stack
from cluster.images.reference import parse_reference
from cluster.model.errors import ClusterError
from cluster.model.labels import NODE_BOUND_LABEL, SHARED_VOLUMES_LABEL
from cluster.model.volume import has_own_data
from cluster.stack.images.selection import (
    BuiltImages,
    ImageRequest,
    PinnedImage,
    is_tag,
    is_version_of,
)

_STORAGE_LABELS = (NODE_BOUND_LABEL, SHARED_VOLUMES_LABEL)


class ResolveMode(StrEnum):
    """The value of `--resolve-image`: which images are looked up."""

    ALWAYS = "always"
    CHANGED = "changed"
    """Only those that a service does not run yet."""
    NEVER = "never"


_MODES: Mapping[PullPolicy | None, ResolveMode] = {
    PullPolicy.ALWAYS: ResolveMode.ALWAYS,
    PullPolicy.MISSING: ResolveMode.CHANGED,
}
"""A `pull_policy` does for one service what `--resolve-image` does for all."""


@dataclass(frozen=True, slots=True)
class RequestReader:
    """Reads the image requests of one stack."""

    stack: Stack
    """The desired stack, without its `pre_start` jobs."""
    services: Mapping[str, JsonObject]
    """Its deployed services, by name."""
    bindings: Sequence[JsonObject]
    """All volume bindings of the cluster."""
    built: BuiltImages
    option: ResolveMode | None
    """The value of `--resolve-image`, if it was given."""

    def read(self, spec: JsonObject) -> ImageRequest:
        """Return the request of one of the stack's services, or of a `pre_start` job."""
        image = image_of(spec)
        # A job's label may also name a parent that is not in the file.
        has_parent = parent_of(spec) in self.stack.definitions["service"]
        owner = parent_of(spec) if has_parent else spec.text("Name")
        leader = self._leader(owner, image)
        # A `pre_start` job prefers the image of its parent, so that both run the same version. An
        # awaited job prefers its own, because a change would run it again.
        source, deployed = self._deployed_image(spec, (owner, spec.text("Name"), leader))
        request = ImageRequest(image=image, deployed=deployed, source=source)
        if image in self.built.names:
            return replace(request, is_built=True, query=self._upload(image))

        # `kept` is the request if the tag is not followed. It needs a lookup unless it is running.
        if deployed is not None:
            kept = request
            has_data = is_bound(self.services[source].at("Spec"))
        elif last_image := self._image_of_data(spec, owner):
            kept = replace(request, deployed=PinnedImage(last_image), query=last_image)
            has_data = True
        else:
            kept = replace(request, query=image)
            has_data = False
        followed = replace(kept, query=image)

        mode = self.option or _MODES.get(self._policy(leader))
        match mode:
            case ResolveMode.ALWAYS:
                return followed
            case ResolveMode.CHANGED:
                is_by_policy = self.option is None and kept.deployed is not None
                return replace(kept, is_kept_by_policy=is_by_policy)
            case ResolveMode.NEVER:
                return replace(kept, query=None)
            case None:
                return replace(followed, is_undecided=has_data and is_tag(image))

    def has_policy(self, service: str, image: str) -> bool:
        """Return whether the file says what becomes of a service if its tag `image` moves."""
        return self._policy(self._leader(service, image)) is not None

    def _policy(self, service: str) -> PullPolicy | None:
        return pull_policy(self.stack.definitions["service"][service])

    def _leader(self, service: str, image: str) -> str:
        """Return the service whose `pull_policy` applies to a service, usually itself.

        A migration that has none takes that of a service which waits for it and has the same image.
        Otherwise, it would convert the data for a version that the service does not get.
        """
        if self._policy(service) is not None:
            return service
        leaders: dict[PullPolicy | None, str] = {}
        for other in map(JsonObject, self.stack.services):
            name = other.text("Name")
            dependency = self.stack.dependencies.get(name, {}).get(service)
            is_waiting = dependency is not None and dependency.condition is Condition.COMPLETED
            if is_waiting and image_of(other) == image:
                leaders[self._policy(name)] = name
        # If any of them gets the new version, the migration must come first.
        return leaders.get(PullPolicy.ALWAYS) or leaders.get(PullPolicy.MISSING) or service

    def _deployed_image(
        self, spec: JsonObject, names: Sequence[str]
    ) -> tuple[str, PinnedImage | None]:
        """Return the first of the named services that runs a spec's `image` key, and its image."""
        key = spec.fields("Labels").get(IMAGE_LABEL)
        for name in names:
            stored = self.services[name].at("Spec") if name in self.services else None
            if stored is not None and stored.fields("Labels").get(IMAGE_LABEL) == key:
                platforms = stored.get("TaskTemplate.Placement.Platforms")
                return name, PinnedImage(image_of(stored), platforms)
        return spec.text("Name"), None

    def _image_of_data(self, spec: JsonObject, owner: str) -> str | None:
        """Return the version of a new service's tag that has last used its data, if any has.

        Bindings outlive their services, so this covers `stack rm` and a renamed service.
        """
        image = image_of(spec)
        if owner in self.services or not is_tag(image):
            return None
        written = {it.text("Source") for it in spec.items(MOUNTS) if not it.flag("ReadOnly")}
        # Slots that were scaled away may have an older version, and they have the highest numbers.
        for binding in sorted(self.bindings, key=lambda it: it.number("Slot")):
            is_own = bound_service(binding) == owner
            last_image = binding.text("Image")
            is_its_data = is_own or binding.text("Name") in written
            if is_its_data and last_image and is_version_of(last_image, image):
                return last_image
        return None

    def _upload(self, image: str) -> str | None:
        """Return the reference of this deployment's upload, even if its tag has moved since."""
        if image not in self.built.digests:
            return None
        return replace(parse_reference(image), digest=self.built.digests[image]).familiar()


def is_bound(spec: JsonObject) -> bool:
    """Return whether the replicas of a service spec have data of their own, as the managers see it.

    Only the fields that matter are parsed, so that a spec from another release can be read too. If
    even those cannot, the service may have data.
    """
    if not spec.items(MOUNTS):
        return False
    labels = {key: it for key, it in spec.fields("Labels").items() if key in _STORAGE_LABELS}
    storage: Json = {
        "Name": spec.get("Name"),
        "Labels": labels,
        "Mode": spec.get("Mode"),
        "TaskTemplate": {"ContainerSpec": {"Image": image_of(spec), "Mounts": spec.get(MOUNTS)}},
    }
    try:
        parsed = read_service_spec(storage)
    except ClusterError:
        return True
    return not parsed.mode.is_global and has_own_data(parsed.task, parsed.settings)
