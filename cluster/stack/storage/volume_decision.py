"""Decides which `VOLUME` paths of a stack's images get named volumes (pure).

`image_volumes` has the rules for one spec. This module applies them to the volumes that exist on
the nodes, and rejects a deployment that would hide the data in one of them.

A node that does not answer may have data. That is an error if a task or a binding points to it, and
otherwise a warning, because a cluster with a dead node must still be able to deploy.

Source: decision 0074.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from cluster.client.json_object import JsonObject
from cluster.client.specs import bound_service, release_command
from cluster.compose.fields import Json, service_name
from cluster.compose.stack import Stack
from cluster.compose.tree import Problems
from cluster.model.volume import RESTORED
from cluster.stack.storage.hidden_volumes import refusal
from cluster.stack.storage.image_volumes import ServiceVolumes
from cluster.stack.storage.relative_mounts import Deployed
from cluster.stack.storage.volume_facts import (
    AnonymousVolume,
    LabeledVolume,
    NodeQuestions,
    NodeVolumes,
    PathsByService,
    StartedTask,
)

_UNKNOWN_PATHS = (
    "failed to look up the volumes of {service}'s image, so a restart may lose data. List their "
    "paths in `volumes`, or deploy again once the service is running"
)
_LEFT_BEHIND = (
    "{volume.target} ({service}) has data in the anonymous volume {volume.name}, which no new task "
    "will mount"
)
_SILENT_NODE = (
    "node {hostname} does not respond, so the stack may start without data in that node's volumes. "
    "Run `hivewire doctor` when it is back"
)


@dataclass(frozen=True, slots=True)
class VolumeDecider:
    """The image volumes of one stack. Ask the nodes its `questions`, and then call `decide`."""

    stack: Stack
    """The desired stack, whose relative mounts are resolved."""
    deployed: Deployed
    tasks: Mapping[str, Sequence[StartedTask]]
    """The last task that each replica has started, by service name."""
    hostnames: Mapping[str, str]
    """Those of all nodes, by ID."""

    def questions(self, declared: Mapping[str, Collection[str]]) -> NodeQuestions:
        """Return the nodes to ask, given all `VOLUME` paths that each service's image may have."""
        volumes: set[str] = set()
        mounts: set[str] = set()
        for spec in self.stack.services:
            with Problems().collect():  # `decide` reports these errors, along with the others
                service = self._service(spec)
                paths = declared[service.name]
                volumes |= self._nodes_with_volumes(service, paths)
                mounts.update(it.node for it in self._tasks_to_inspect(service, paths))
        return NodeQuestions(frozenset(volumes), frozenset(mounts))

    def decide(
        self, declared: PathsByService, answers: NodeVolumes, frozen: frozenset[str]
    ) -> Stack:
        """Return the stack with the images' volumes in its specs, and with notes and warnings.

        Args:
            declared: The `VOLUME` paths of each service's image.
            answers: The nodes' answers to `questions`.
            frozen: The completed services. They get no new volume, which would run them again.

        Raises:
            ComposeError: If that would, or might, hide the data in a volume.
        """
        problems = Problems()
        warnings = list(self.stack.warnings)
        services: dict[str, ServiceVolumes] = {}
        needed_nodes: set[str] = set()
        for spec in self.stack.services:
            with problems.collect():
                service = self._service(spec)
                if service.name not in frozen:
                    paths = declared[service.name]
                    needed_nodes |= self._nodes_with_volumes(service, paths or ())
                    service, own_warnings = self._decide_service(service, paths, answers)
                    warnings += own_warnings
                services[service.name] = service
        for service in services.values():
            with problems.collect():
                self._check_volumes_from(service, services, declared)
        problems.check()

        silent_nodes = (needed_nodes & self.hostnames.keys()) - answers.listings.keys()
        for node in sorted(silent_nodes):
            warnings.append(_SILENT_NODE.format(hostname=self.hostnames[node]))
        notes = [note for service in services.values() for note in service.notes()]
        specs = [it.spec for it in services.values()]
        return replace(
            self.stack, services=specs, notes=[*self.stack.notes, *notes], warnings=warnings
        )

    def _service(self, spec: Json) -> ServiceVolumes:
        return ServiceVolumes.read(self.stack, spec, self.deployed.services.get(str(spec["Name"])))

    def _decide_service(
        self, service: ServiceVolumes, declared: Sequence[str] | None, answers: NodeVolumes
    ) -> tuple[ServiceVolumes, list[str]]:
        """Return a service with its volumes, and the warnings about data that it may lose."""
        paths = declared or ()
        self._check_task_nodes_respond(service, paths, answers)
        anonymous = self._anonymous_volumes(service, paths, answers)
        self._check_nothing_is_hidden(service, anonymous, answers)
        service = self._with_bound_volumes(service, paths, answers)
        service = service.with_new_volumes(paths)

        warnings = [_UNKNOWN_PATHS.format(service=service.name)] if declared is None else []
        warnings += (_LEFT_BEHIND.format(volume=it, service=service.name) for it in anonymous)
        warnings += service.data_loss_warnings(paths)
        return service, warnings

    def _tasks_to_inspect(
        self, service: ServiceVolumes, declared: Collection[str]
    ) -> Sequence[StartedTask]:
        """Return the tasks whose anonymous volumes matter: none, if the service keeps no data."""
        cares_for_data = service.keeps_all or service.gained or service.needs_new_storage(declared)
        return self.tasks.get(service.name, ()) if cares_for_data else ()

    def _nodes_with_retained(self, service: ServiceVolumes, declared: Collection[str]) -> list[str]:
        """Return the nodes that may have retained an anonymous volume of a service."""
        if service.needs_new_storage(declared):
            # The volume may be older than any task that the managers remember.
            return list(self.hostnames)
        return sorted({it.node for it in self.tasks.get(service.name, ())})

    def _nodes_with_volumes(self, service: ServiceVolumes, declared: Collection[str]) -> set[str]:
        """Return the nodes whose list of volumes the decision for a service depends on."""
        bound = {it.text("NodeID") for it in self._unmounted_bindings(service)}
        return bound.union(self._nodes_with_retained(service, declared))

    def _unmounted_bindings(self, service: ServiceVolumes) -> list[JsonObject]:
        """Return the bindings of the generated volumes that a service may have to mount again.

        A restored volume has no owner yet, so it may belong to any service.
        """
        return [
            binding
            for binding in self.deployed.bindings
            if bound_service(binding) in (service.name, RESTORED)
            if service.is_left_out(binding.text("Name"))
        ]

    def _check_task_nodes_respond(
        self, service: ServiceVolumes, declared: Collection[str], answers: NodeVolumes
    ) -> None:
        """Reject new storage at a path while a silent node may have the data for that path.

        The replica would start with an empty volume, and the old one would go unnoticed.
        """
        gets_generated_volume = service.keeps_all or service.needs_new_storage(declared)
        replaces_anonymous = gets_generated_volume and service.anonymous_paths(declared)
        gains_storage = not service.gained.isdisjoint(declared)
        if not (replaces_anonymous or gains_storage):
            return
        for task in self._tasks_to_inspect(service, declared):
            if task.node not in answers.mounts or task.node not in answers.listings:
                raise service.definition.error(
                    f"{service.name} may have data in an anonymous volume on node {task.node}, "
                    "which does not respond. Start the node or, to discard the data, remove the "
                    "service"
                )

    def _anonymous_volumes(
        self, service: ServiceVolumes, declared: Collection[str], answers: NodeVolumes
    ) -> list[AnonymousVolume]:
        """Return the anonymous volumes of a service's tasks, followed by its retained ones."""
        found: dict[str, AnonymousVolume] = {}
        for task in self._tasks_to_inspect(service, declared):
            for mount in answers.mounts.get(task.node, ()):
                if mount.task_id == task.id:
                    name = mount.volume
                    found[name] = AnonymousVolume(name, task.node, task.slot, mount.target)
        nodes = self._nodes_with_retained(service, declared)
        for labeled in _labeled_volumes(service.name, nodes, answers):
            if retained := labeled.retained:
                found.pop(retained.name, None)  # so that the newest retained volume comes last
                found[retained.name] = retained
        return list(found.values())

    def _check_nothing_is_hidden(
        self, service: ServiceVolumes, anonymous: Sequence[AnonymousVolume], answers: NodeVolumes
    ) -> None:
        """Reject new, empty storage at a path whose data is in an anonymous volume."""
        hidden = [it for it in anonymous if service.keeps(it.target) or it.target in service.gained]
        if not hidden:
            return
        existing = {it.text("Name") for it in self.deployed.bindings}
        for volume in hidden:
            if listing := answers.listings.get(volume.node):
                existing |= listing.names
        raise service.definition.error(refusal(service, hidden, existing))

    def _with_bound_volumes(
        self, service: ServiceVolumes, declared: Collection[str], answers: NodeVolumes
    ) -> ServiceVolumes:
        """Mount the generated volumes that are still bound, as after `stack rm` or a restore.

        A volume's name does not reveal its path. If the image does not declare the path, only the
        labels on the volume's node do.
        """
        bindings = self._unmounted_bindings(service)
        nodes = sorted({it.text("NodeID") for it in bindings})
        earlier_paths = [it.target for it in _labeled_volumes(service.name, nodes, answers)]
        names = [it.text("Name") for it in bindings]
        service = service.with_bound_volumes([*declared, *earlier_paths], names)
        for binding in self._unmounted_bindings(service):
            is_silent = binding.text("NodeID") not in answers.listings
            # The service would start without this data.
            if is_silent and bound_service(binding) == service.name:
                name = binding.text("Name")
                raise service.definition.error(
                    f"{service.name} has data in {name} on node {binding.text('Node')}, which does "
                    "not respond. Start the node, list the data's path in `volumes` or, to start "
                    f"without it, run `{release_command(binding)}`"
                )
        return service

    def _check_volumes_from(
        self,
        service: ServiceVolumes,
        services: Mapping[str, ServiceVolumes],
        declared: PathsByService,
    ) -> None:
        """Reject a `volumes_from` that would show only a part of another service's data."""
        for item in service.definition.at("volumes_from").items():
            key = item.text().partition(":")[0]
            source = services.get(service_name(self.stack.name, key))
            if source is None:  # it is in an inactive profile, or was rejected
                continue
            if paths := source.unshared_paths(declared[source.name] or ()):
                raise item.error(
                    f"volumes_from would omit {', '.join(paths)}: list the mounts of {key} in its "
                    "`volumes`, each with a source that does not depend on the service"
                )


def _labeled_volumes(
    service: str, nodes: Iterable[str], answers: NodeVolumes
) -> Iterator[LabeledVolume]:
    """Yield the volumes on some nodes that have a service's label, oldest first."""
    listings = [answers.listings[it] for it in nodes if it in answers.listings]
    volumes = [volume for listing in listings for volume in listing.labeled]
    for volume in sorted(volumes, key=lambda it: it.created_at):
        if volume.service == service:
            yield volume
