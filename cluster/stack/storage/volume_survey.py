"""Asks the images and the nodes for the facts that `volume_decision` needs. It changes nothing.

Both are untrusted, and their answers end up in specs and in commands that the user pastes. Only a
random name is accepted for an anonymous volume, and only a path that `plain_paths` accepts.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from posixpath import normpath

from cluster.client.api import Client, segment
from cluster.client.errors import ApiError, CliError
from cluster.client.json_object import JsonObject
from cluster.model.container import is_container_image
from cluster.model.stack.image_volumes import (
    SERVICE_LABEL,
    SLOT_LABEL,
    TARGET_LABEL,
    is_random_name,
)
from cluster.model.templates import is_template
from cluster.runtime.shim.rootfs import is_kernel_path
from cluster.stack.images.resolver import NODE_TIMEOUT_S
from cluster.stack.images.selection import (
    Headers,
    ImageChoice,
    ImageFacts,
    ImageRequest,
    PinnedImage,
    possible_choices,
)
from cluster.stack.storage.volume_facts import (
    AnonymousMount,
    AnonymousVolume,
    DeclaredVolumes,
    LabeledVolume,
    NodeQuestions,
    NodeVolumes,
    StartedTask,
    VolumeListing,
)

_TASK_LABEL = "com.docker.swarm.task.id"
_SLOT_DIGITS_MAX = 9
"""A hostile node could send more digits than `int` accepts."""
_VOLUMES = "/volumes"
_CONTAINERS = "/containers/json?all=true"


def plain_paths(paths: Iterable[str]) -> list[str]:
    """Return the normalized paths at which an image may ask for a volume (pure).

    A node applies every mount in a spec, and expands templates in it, because it trusts the author.
    """
    normalized = {normpath(f"/{it.lstrip('/')}") for it in paths} - {"/"}
    allowed = (it for it in normalized if not is_kernel_path(it))
    return sorted(it for it in allowed if it.isprintable() and not is_template(it))


def started_tasks(
    services: Mapping[str, JsonObject], tasks: Sequence[JsonObject], nodes: Sequence[JsonObject]
) -> dict[str, list[StartedTask]]:
    """Return the last task that each replica has started, by service name (pure).

    The tasks of a removed node are left out, because their data is gone.
    """
    node_ids = {it.text("ID") for it in nodes}
    names = {service.text("ID"): name for name, service in services.items()}
    latest: dict[str, dict[int | str, StartedTask]] = {name: {} for name in services}
    for task in sorted(tasks, key=_recency):
        name = names.get(task.text("ServiceID"))
        node = task.text("NodeID")
        slot = task.number("Slot")
        has_started = bool(task.get("Status.ContainerStatus"))
        if name is not None and has_started and node in node_ids:
            replica = slot or node  # a global service has no slots
            latest[name][replica] = StartedTask(task.text("ID"), node, slot or 1)
    return {name: list(replicas.values()) for name, replicas in latest.items()}


def _recency(task: JsonObject) -> tuple[bool, str]:
    """Rank a running task highest: it has the data, even if a successor has failed to start."""
    return task.text("Status.State") == "running", task.text("CreatedAt")


@dataclass(slots=True)
class _ImageSources:
    """The places, other than the managers, in which the configuration of an image may be read."""

    image: str
    registry_login: Headers | None = field(default=None, repr=False)
    """The headers for its registry, or None if the registry must not be asked."""
    task_nodes: list[str] = field(default_factory=list[str])


class VolumeSurvey:
    """Sends the requests about volumes to a manager, and through it to other nodes."""

    def __init__(self, daemon: Client, own_node: str, nodes: Sequence[JsonObject]) -> None:
        """Take a client, the ID of the manager that it talks to, and the cluster's nodes."""
        self._daemon = daemon
        self._own_node = own_node
        self._managers = [it.text("ID") for it in nodes if it.text("Spec.Role") == "manager"]

    def declared_volumes(
        self,
        requests: Mapping[str, ImageRequest],
        facts: ImageFacts,
        tasks: Mapping[str, Sequence[StartedTask]],
        *,
        frozen: frozenset[str],
    ) -> DeclaredVolumes:
        """Read the `VOLUME` paths of every image that a service may get.

        Args:
            requests: The image request of each service, by name.
            facts: The results of their lookups.
            tasks: The started tasks of each deployed service, by name.
            frozen: The services that keep their image unless they are thawed.
        """
        declared: dict[str, Sequence[str] | None] = {}
        sources: dict[str, _ImageSources] = {}
        for name, request in requests.items():
            for choice in possible_choices(request, facts, frozen):
                image = choice.reference
                if not _has_configuration(choice):
                    declared[image] = []
                    continue
                found = sources.setdefault(image, _ImageSources(image))
                found.task_nodes += (it.node for it in tasks.get(name, ()))
                if _may_ask_registry(request, facts):
                    found.registry_login = choice.login
        paths = self._daemon.read_each(self._read_declared, sources.values())
        return declared | dict(zip(sources, paths, strict=True))

    def _read_declared(self, sources: _ImageSources) -> list[str] | None:
        """Read an image's volumes from the first source that has it. Workers are trusted least."""
        path = f"/images/{segment(sources.image)}/json"
        if found := self._ask(self._own_node, path):
            return plain_paths(found.fields("Config.Volumes"))
        if sources.registry_login is not None:
            with suppress(ApiError):
                in_registry = f"/distribution/{sources.image}/volumes"
                found = self._daemon.get(in_registry, headers=sources.registry_login)
                return plain_paths(found.texts("Volumes"))
        for node in dict.fromkeys([*self._managers, *sources.task_nodes]):
            if node != self._own_node and (found := self._ask(node, path)):
                return plain_paths(found.fields("Config.Volumes"))
        return None

    def node_volumes(self, questions: NodeQuestions) -> NodeVolumes:
        """Ask the nodes for their volumes and mounts."""
        requests = [(node, _VOLUMES) for node in sorted(questions.volumes)]
        requests += [(node, _CONTAINERS) for node in sorted(questions.mounts)]
        answers = self._daemon.read_each(lambda request: self._ask(*request), requests)
        listings: dict[str, VolumeListing] = {}
        mounts: dict[str, Sequence[AnonymousMount]] = {}
        for (node, path), answer in zip(requests, answers, strict=True):
            if answer is None:
                continue
            if path == _VOLUMES:
                listings[node] = _read_listing(node, answer.items("Volumes"))
            else:
                mounts[node] = list(_anonymous_mounts(answer.items()))
        return NodeVolumes(listings, mounts)

    def _ask(self, node: str, path: str) -> JsonObject | None:
        """Send a GET request to a node, and return the response, or None for any error."""
        prefix = "" if node == self._own_node else f"/hivewire/nodes/{segment(node)}"
        try:
            return self._daemon.with_timeout(NODE_TIMEOUT_S).get(prefix + path)
        except CliError:
            return None


def _has_configuration(choice: ImageChoice) -> bool:
    """Return whether a choice is an image that exists, and not a host program or a future build."""
    awaits_build = choice.request.is_built and choice.reference == choice.request.image
    return is_container_image(choice.reference) and not awaits_build


def _may_ask_registry(request: ImageRequest, facts: ImageFacts) -> bool:
    """Return whether the registry has just answered for this image, or had no need to.

    Otherwise, it is down, or the user has asked for no lookups. The name of a build must never
    reach a registry, where anyone might own it.
    """
    if request.is_kept_by_policy:  # the registry is asked only about the digest that runs
        return request.deployed is not None and "@" in request.deployed.reference
    if request.is_built or request.query is None:
        return False
    return isinstance(facts.lookups[request.query], PinnedImage)


def _read_listing(node: str, volumes: Sequence[JsonObject]) -> VolumeListing:
    labeled: list[LabeledVolume] = []
    for volume in volumes:
        labels = volume.fields("Labels")
        service = labels.get(SERVICE_LABEL)
        targets = plain_paths([str(labels.get(TARGET_LABEL, ""))])
        if isinstance(service, str) and targets:
            retained = _retained_volume(node, volume, targets[0])
            labeled.append(LabeledVolume(service, targets[0], volume.text("CreatedAt"), retained))
    return VolumeListing(frozenset(it.text("Name") for it in volumes), labeled)


def _retained_volume(node: str, volume: JsonObject, target: str) -> AnonymousVolume | None:
    name = volume.text("Name")
    slot = str(volume.fields("Labels").get(SLOT_LABEL))
    if not (is_random_name(name) and slot.isdecimal()):
        return None
    return AnonymousVolume(name, node, int(slot[:_SLOT_DIGITS_MAX]) or 1, target, is_retained=True)


def _anonymous_mounts(containers: Iterable[JsonObject]) -> Iterator[AnonymousMount]:
    for container in containers:
        task_id = str(container.fields("Labels").get(_TASK_LABEL, ""))
        for mount in container.items("Mounts"):
            targets = plain_paths([mount.text("Destination")])
            if is_random_name(mount.text("Name")) and targets:
                yield AnonymousMount(task_id, mount.text("Name"), targets[0])
