"""Keeps the services of a stack that mount the same volume on one node (pure).

The scheduler places a service with the volumes that are already bound. It cannot know the services
that are created later, so the client adds their requirements to the earlier ones. See
`docs/design/deployments.md`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from cluster.client.compose.fields import MOUNTS, Json
from cluster.client.compose.stack import Stack
from cluster.client.compose.tree import Problems
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.labels import (
    NEAR_VOLUMES_LABEL,
    NEAR_VOLUMES_MAX,
    NODE_BOUND_LABEL,
    SHARED_VOLUMES_LABEL,
)
from cluster.model.volume import is_node_directory, is_system_path

_IMAGE = "TaskTemplate.ContainerSpec.Image"
_PLACEMENT = "TaskTemplate.Placement"


def with_declared_sharing(stack: Stack, deployed: Mapping[str, JsonObject]) -> Stack:
    """Return the stack after checking that it says which replicas share their volumes.

    If a service with the same image writes to all volumes of several replicas, these may be web
    servers that need their worker's files, or databases with a backup service. Either guess loses
    data, so only a service that already has several replicas may leave that open, and keeps what it
    has. The same goes for readers that also write to a host path.

    Args:
        stack: The desired stack.
        deployed: The specs of its existing services, by name.

    Raises:
        ComposeError: If any other such service lacks the label.
    """
    problems = Problems()
    originals = [JsonObject(it) for it in stack.services]
    services: list[Json] = []
    for service in originals:
        with problems.collect():
            if (other := _possible_sharer(service, originals)) is None:
                services.append(service.fields())
                continue
            volume = min(_volumes(service) & _written(other))
            doubt = f"{other.text('Name')} writes to its volume {volume}"
            services.append(_as_declared(stack, service, deployed, doubt))
    problems.check()
    return replace(stack, services=services)


def _as_declared(
    stack: Stack, service: JsonObject, deployed: Mapping[str, JsonObject], doubt: str
) -> Json:
    """Return a spec that shares its volumes if its file says so, or else if it does today."""
    name = service.text("Name")
    stored = deployed.get(name, JsonObject({}))
    if is_shared(stored):
        return _labeled(service, SHARED_VOLUMES_LABEL, "true").fields()
    is_declared = SHARED_VOLUMES_LABEL in service.fields("Labels")
    if is_declared or stored.number("Mode.Replicated.Replicas") > 1:
        return service.fields()
    raise stack.definitions["service"][name].error(
        f"{name} has several replicas, and {doubt}. If the replicas can write to the same files, "
        f'add `{SHARED_VOLUMES_LABEL}: "true"` to deploy.labels. If each needs its own copy, as a '
        f'database does, add `{SHARED_VOLUMES_LABEL}: "false"`'
    )


def with_shared_volumes(specs: Sequence[Json]) -> list[Json]:
    """Return the service specs of a stack, with the labels and constraints that sharing implies."""
    originals = [JsonObject(it) for it in specs]
    services = [
        _labeled(original, SHARED_VOLUMES_LABEL, "true")
        if _writer_of_read_volume(original, originals) is not None
        and not written_host_paths(original)
        else original
        for original in originals
    ]
    # A service with a copy per node does not determine the node of its volume's other users.
    copied = {name for it in services if not _is_on_one_node(it) for name in _written(it)}
    unique = {name for it in services for name in _written(it)} - copied
    volumes = [_volumes(it) & unique if _is_on_one_node(it) else set[str]() for it in services]
    placed: list[Json] = []
    for service, own in zip(services, volumes, strict=True):
        group = set(own)
        while more := {name for names in volumes if names & group for name in names} - group:
            group |= more
        members = [it for it, names in zip(services, volumes, strict=True) if names & group]
        near = ",".join(sorted(group - own)[:NEAR_VOLUMES_MAX])
        labeled = _labeled(service, NEAR_VOLUMES_LABEL, near) if near else service
        placed.append(_with_constraints_of(members, labeled))
    return placed


def share_directories(spec: Json, volumes: set[str]) -> None:
    """Label a spec in place if its replicas write only to `volumes`, which stand for directories.

    With `docker compose`, all replicas see the same directory. Replicas with a port in host mode
    cannot run on one node.
    """
    service = JsonObject(spec)
    ports = service.items("EndpointSpec.Ports")
    if any(it.text("PublishMode") == "host" and it.number("PublishedPort") for it in ports):
        return
    if _may_share(service) and set[str]() < _written(service) <= volumes:
        spec.update(_labeled(service, SHARED_VOLUMES_LABEL, "true").fields())


def _possible_sharer(service: JsonObject, services: Sequence[JsonObject]) -> JsonObject | None:
    """Return a service whose files the replicas of `service`, which write, may all expect."""
    if not _written(service):
        return _writer_of_read_volume(service, services) if written_host_paths(service) else None
    # Two roles of one database have the same image too, but are usually placed apart.
    if not _may_share(service) or service.fields(_PLACEMENT):
        return None
    twins = (
        other
        for other in _neighbors(service, services)
        if other.text(_IMAGE) == service.text(_IMAGE) and _written(service) <= _written(other)
        if other.get("Mode.ReplicatedJob") is None  # it may only initialize a database
    )
    return next(twins, None)


def _writer_of_read_volume(
    service: JsonObject, services: Sequence[JsonObject]
) -> JsonObject | None:
    """Return a service that writes to a volume of several replicas which only read theirs."""
    if not _may_share(service) or _written(service):
        return None
    writers = (it for it in _neighbors(service, services) if _written(it) & _volumes(service))
    return next(writers, None)


def _neighbors(service: JsonObject, services: Sequence[JsonObject]) -> list[JsonObject]:
    return [it for it in services if it is not service and not _is_global(it)]


def written_host_paths(service: JsonObject) -> set[str]:
    """Return the host paths that a service's replicas would write to together on one node."""
    binds = (it for it in service.items(MOUNTS) if it.text("Type") == "bind")
    written = {it.text("Source") for it in binds if not it.flag("ReadOnly")}
    return {it for it in written if not is_system_path(it) and ".Task." not in it}


def is_shared(service: JsonObject) -> bool:
    """Return whether a service spec has the label with which its replicas share their volumes."""
    return service.fields("Labels").get(SHARED_VOLUMES_LABEL) == "true"


def _may_share(service: JsonObject) -> bool:
    """Return whether a service has several replicas, and does not ask for a copy per node."""
    labels = service.fields("Labels")
    is_per_node = service.number(f"{_PLACEMENT}.MaxReplicas") or NODE_BOUND_LABEL in labels
    return not is_per_node and service.number("Mode.Replicated.Replicas") > 1


def _is_global(service: JsonObject) -> bool:
    return not {"Global", "GlobalJob"}.isdisjoint(service.fields("Mode"))


def _is_on_one_node(service: JsonObject) -> bool:
    return not _is_global(service) and (
        is_shared(service) or service.number("Mode.Replicated.Replicas") <= 1
    )


def _volumes(service: JsonObject, *, only_written: bool = False) -> set[str]:
    """Return the names of the local volumes that a service mounts."""
    if service.fields("Labels").get(NODE_BOUND_LABEL) == "false":
        return set()
    return {
        mount.text("Source")
        for mount in service.items(MOUNTS)
        if mount.text("Type") == "volume" and not (only_written and mount.flag("ReadOnly"))
        if mount.text("Source") and "{{" not in mount.text("Source")
        if is_node_directory(mount.fields("VolumeOptions.DriverConfig.Options"))
    }


def _written(service: JsonObject) -> set[str]:
    return _volumes(service, only_written=True)


def _labeled(service: JsonObject, label: str, value: str) -> JsonObject:
    """Add a label, unless the Compose file sets it."""
    return JsonObject({**service.fields(), "Labels": {label: value, **service.fields("Labels")}})


def _with_constraints_of(members: Sequence[JsonObject], service: JsonObject) -> Json:
    """Add the constraints of the services that must run on the same node."""
    path = f"{_PLACEMENT}.Constraints"
    own = service.texts(path)
    added = sorted({text for it in members for text in it.texts(path)} - set(own))
    if not added:
        return service.fields()
    placement = {**service.fields(_PLACEMENT), "Constraints": [*own, *added]}
    task = {**service.fields("TaskTemplate"), "Placement": placement}
    return {**service.fields(), "TaskTemplate": task}
