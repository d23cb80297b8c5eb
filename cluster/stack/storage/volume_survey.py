"""Asks the images and the nodes for the facts that `image_volumes` decides on.

Both are untrusted, and their answers end up in specs and in commands that the user pastes. Only a
random name is accepted for a volume, and only a path that `plain_paths` accepts.

A node that does not answer may have data. That is an error if a task or a binding points to it, and
otherwise a warning, because a cluster with a dead node must still be able to deploy.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from posixpath import normpath

from cluster.client.api import Client, segment
from cluster.client.errors import CliError
from cluster.client.json_object import JsonObject
from cluster.compose.fields import Json, service_name
from cluster.compose.stack import Stack
from cluster.compose.tree import Problems
from cluster.model.container import is_container_image
from cluster.model.stack.image_volumes import (
    SERVICE_LABEL,
    SLOT_LABEL,
    TARGET_LABEL,
    is_random_name,
)
from cluster.model.templates import is_template
from cluster.model.volume import RESTORED
from cluster.runtime.shim.rootfs import is_kernel_path
from cluster.stack.images.resolver import NODE_TIMEOUT_S, ImageResolver
from cluster.stack.specs import image_of
from cluster.stack.storage.image_volumes import AnonymousVolume, ServiceVolumes
from cluster.stack.storage.relative_mounts import Deployed

_TASK_LABEL = "com.docker.swarm.task.id"


def plain_paths(paths: Iterable[str]) -> list[str]:
    """Return the normalized paths at which an image may ask for a volume (pure).

    A node applies every mount in a spec, and expands templates in it, because it trusts the author.
    """
    normalized = {normpath(f"/{it.lstrip('/')}") for it in paths} - {"/"}
    allowed = (it for it in normalized if not is_kernel_path(it))
    return sorted(it for it in allowed if it.isprintable() and not is_template(it))


class VolumeSurvey:
    """The image volumes of one stack's services. It changes nothing in the cluster."""

    def __init__(
        self,
        daemon: Client,
        stack: Stack,
        deployed: Deployed,
        images: ImageResolver,
        *,
        nodes: list[JsonObject],
        info: JsonObject,
        tasks: list[JsonObject],
    ) -> None:
        """Look up the volumes that the stack's images declare. `info` describes the manager."""
        self._daemon, self._deployed, self._images = daemon, deployed, images
        self._nodes = {it.text("ID"): it for it in nodes}
        self._own = info.text("Swarm.NodeID")
        self._answers: dict[tuple[str, str], JsonObject | None] = {}
        self._silent: set[str] = set()
        """The nodes that were asked for their volumes, and did not answer."""
        self._tasks = {name: self._latest_tasks(it, tasks) for name, it in deployed.ids.items()}
        by_image = {image_of(JsonObject(it)): it for it in stack.services}
        daemon.read_each(self._declared, by_image.values())  # the responses are cached
        self.declared = {str(it["Name"]): self._declared(it) for it in stack.services}
        """The `VOLUME` paths of each service's image, or None if they are unknown."""

    def resolve(self, stack: Stack) -> Stack:
        """Add the images' volumes to a stack's specs, and return it with notes and warnings.

        Raises:
            ComposeError: If that would, or might, hide the data in a volume.
        """
        problems = Problems()
        notes, warnings = list(stack.notes), list(stack.warnings)
        services: dict[str, ServiceVolumes] = {}
        for spec in stack.services:
            with problems.collect():
                deployed = self._deployed.services.get(str(spec["Name"]))
                service = ServiceVolumes(stack, spec, deployed)
                if service.name not in self._images.frozen:
                    warnings += self._resolve(service)
                notes += service.notes()
                services[service.name] = service
        for service in services.values():
            with problems.collect():
                self._check_volumes_from(stack.name, service, services)
        problems.check()
        warnings += (
            f"node {self._nodes[it].text('Description.Hostname')} does not respond, so the stack "
            "may start without data in that node's volumes. Run `hivewire doctor` when it is back"
            for it in sorted(self._silent & self._nodes.keys())
        )
        return replace(stack, notes=notes, warnings=warnings)

    def _check_volumes_from(
        self, stack: str, service: ServiceVolumes, services: Mapping[str, ServiceVolumes]
    ) -> None:
        """Reject a `volumes_from` that would show only a part of another service's data."""
        for item in service.definition.at("volumes_from").items():
            key = item.text().partition(":")[0]
            source = services.get(service_name(stack, key))
            if source is None:  # it is in an inactive profile, or was rejected
                continue
            if paths := source.unshared_paths(self.declared[source.name] or ()):
                raise item.error(
                    f"volumes_from would omit {', '.join(paths)}: list the mounts of {key} in its "
                    "`volumes`, each with a source that does not depend on the service"
                )

    def _resolve(self, service: ServiceVolumes) -> Iterator[str]:
        declared = self.declared[service.name]
        if declared is None:
            yield (
                f"failed to look up the volumes of {service.name}'s image, so a restart may lose "
                "data. List their paths in `volumes`, or deploy again once the service is running"
            )
        anonymous = self._anonymous(service, declared or [])
        hidden = [it for it in anonymous if service.keeps(it.target) or it.target in service.gained]
        if hidden:
            copies = (copy for it in hidden for copy in self._volumes(it.node))
            existing = {it.text("Name") for it in (*self._deployed.bindings, *copies)}
            raise service.definition.error(service.refusal(hidden, existing))
        yield from (
            f"{it.target} ({service.name}) has data in the anonymous volume {it.name}, which no "
            "new task will mount"
            for it in anonymous
        )
        self._remount(service, declared or [])
        yield from service.apply(declared or ())

    def _remount(self, service: ServiceVolumes, declared: list[str]) -> None:
        """Mount a service's bound volumes. Their nodes know the paths that are not `declared`."""
        bindings = [
            it
            for it in self._deployed.bindings
            if service.is_left_out(it.text("Name"))
            and it.text("Owner").rpartition(".")[0] in (service.name, RESTORED)
        ]
        earlier = self._labeled(service.name, {it.text("NodeID") for it in bindings})
        paths = [*declared, *(path for _, _, path in earlier)]
        service.remount(paths, (it.text("Name") for it in bindings))
        for it in bindings:
            name = it.text("Name")
            is_own = not it.text("Owner").startswith(RESTORED)
            if is_own and service.is_left_out(name) and it.text("NodeID") in self._silent:
                raise service.definition.error(
                    f"{service.name} has data in {name} on node {it.text('Node')}, which does not "
                    "respond. Start the node, list the data's path in `volumes` or, to start "
                    f"without it, run `hivewire volume release {name}`"
                )

    def _anonymous(self, service: ServiceVolumes, declared: list[str]) -> list[AnonymousVolume]:
        """Return the anonymous volumes of a service's tasks, followed by its retained ones."""
        is_at_risk = any(map(service.keeps, service.unnamed(declared)))
        tasks = self._tasks.get(service.name, [])
        found: dict[str, AnonymousVolume] = {}
        exposed = [it for it in service.unnamed(declared) if not service.is_enclosed(it)]
        needs_answer = (exposed and (is_at_risk or service.keeps_all)) or (
            service.gained.intersection(declared)
        )
        for task in tasks if is_at_risk or service.keeps_all or service.gained else ():
            node = task.text("NodeID")
            containers = self._ask(node, "/containers/json?all=true")
            is_silent = containers is None or self._ask(node, "/volumes") is None
            if is_silent and needs_answer:
                raise service.definition.error(
                    f"{service.name} may have data in an anonymous volume on node {node}, which "
                    "does not respond. Start the node or, to discard the data, remove the service"
                )
            found |= {it.name: it for it in _anonymous_volumes(task, containers)}
        nodes = self._nodes if is_at_risk else {it.text("NodeID") for it in tasks}
        for node, volume, path in self._labeled(service.name, nodes):
            name, slot = volume.text("Name"), str(volume.fields("Labels").get(SLOT_LABEL))
            if is_random_name(name) and slot.isdecimal():
                found.pop(name, None)  # so that the newest retained volume comes last
                found[name] = AnonymousVolume(name, node, int(slot[:9]) or 1, path, True)
        return list(found.values())

    def _declared(self, spec: Json) -> list[str] | None:
        """Read an image's volumes on this manager, in the registry, or on a node that has it."""
        name, tag = str(spec["Name"]), image_of(JsonObject(spec))
        pinned, headers = self._images.pinned(spec, self._deployed.services.get(name))
        image = image_of(JsonObject(pinned))
        if not is_container_image(image) or self._images.built.get(image) == "":  # not built yet
            return []
        path = f"/images/{segment(image)}/json"
        listed = None if self._ask(self._own, path) else self._images.volumes(tag, headers)
        if listed is not None:
            return plain_paths(listed)
        managers = [key for key, it in self._nodes.items() if it.text("Spec.Role") == "manager"]
        for node in (
            self._own,
            *managers,
            *(it.text("NodeID") for it in self._tasks.get(name, ())),
        ):
            if found := self._ask(node, path):
                return plain_paths(found.fields("Config.Volumes"))
        return None

    def _latest_tasks(self, service_id: str, tasks: list[JsonObject]) -> list[JsonObject]:
        """Return the last task of each slot that has been started."""
        started = (
            it
            for it in tasks
            if it.text("ServiceID") == service_id
            if it.get("Status.ContainerStatus") and it.text("NodeID") in self._nodes
        )
        ordered = sorted(
            started, key=lambda it: (it.text("Status.State") == "running", it.text("CreatedAt"))
        )
        return list({it.number("Slot") or it.text("NodeID"): it for it in ordered}.values())

    def _labeled(self, service: str, nodes: Iterable[str]) -> list[tuple[str, JsonObject, str]]:
        """Return the node, volume and path for each volume with a service's label, oldest first."""
        found = [
            (node, volume, path)
            for node in nodes
            for volume in self._volumes(node)
            if volume.fields("Labels").get(SERVICE_LABEL) == service
            for path in plain_paths([str(volume.fields("Labels").get(TARGET_LABEL, ""))])
        ]
        return sorted(found, key=lambda it: it[1].text("CreatedAt"))

    def _volumes(self, node: str) -> list[JsonObject]:
        if listing := self._ask(node, "/volumes"):
            return listing.items("Volumes")
        self._silent.add(node)
        return []

    def _ask(self, node: str, path: str) -> JsonObject | None:
        """Send a GET request to a node once, and return the response, or None for any error."""
        if (node, path) not in self._answers:
            prefix = "" if node == self._own else f"/hivewire/nodes/{segment(node)}"
            try:
                answer = self._daemon.with_timeout(NODE_TIMEOUT_S).get(prefix + path)
            except CliError:
                answer = None
            self._answers[node, path] = answer
        return self._answers[node, path]


def _anonymous_volumes(
    task: JsonObject, containers: JsonObject | None
) -> Iterator[AnonymousVolume]:
    """Yield the anonymous volumes of a task, given the containers of its node."""
    for container in containers.items() if containers else ():
        if container.fields("Labels").get(_TASK_LABEL) == task.text("ID"):
            yield from (
                AnonymousVolume(
                    it.text("Name"), task.text("NodeID"), task.number("Slot") or 1, path
                )
                for it in container.items("Mounts")
                if is_random_name(it.text("Name"))
                for path in plain_paths([it.text("Destination")])
            )
