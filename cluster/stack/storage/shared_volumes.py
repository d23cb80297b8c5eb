"""Keeps the services of a stack that mount the same volume on one node (pure).

The scheduler places a service with the volumes that are already bound. It cannot know the services
that are created later, so the client adds their requirements to the earlier ones. See
`docs/decisions/0064-predicted-deployments.md`.
"""

from __future__ import annotations

from collections.abc import Sequence

from cluster.client.json_object import JsonObject
from cluster.compose.fields import MOUNTS, Json
from cluster.model.labels import (
    NEAR_VOLUMES_LABEL,
    NEAR_VOLUMES_MAX,
    NODE_BOUND_LABEL,
    SHARED_VOLUMES_LABEL,
)
from cluster.model.volume import is_node_directory

_IMAGE = "TaskTemplate.ContainerSpec.Image"
_PLACEMENT = "TaskTemplate.Placement"


def with_shared_volumes(specs: Sequence[Json]) -> list[Json]:
    """Return the service specs of a stack, with the labels and constraints that sharing implies."""
    originals = [JsonObject(it) for it in specs]
    services = [
        _labeled(original, SHARED_VOLUMES_LABEL, "true")
        if _shares_by_default(original, originals)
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


def _shares_by_default(service: JsonObject, services: Sequence[JsonObject]) -> bool:
    """Return whether the stack shows that a service's replicas expect the same files.

    They do if they only read another service's volume, or if a service with the same image writes
    to all of their volumes too. Otherwise, they could be database servers with their own data.
    """
    if not _may_share(service):
        return False
    others = [it for it in services if it is not service and not _is_global(it)]
    if not _written(service):
        return any(_written(it) & _volumes(service) for it in others)
    # Two roles of one database have the same image too, but are usually placed apart.
    return not service.fields(_PLACEMENT) and any(
        other.text(_IMAGE) == service.text(_IMAGE) and _written(service) <= _written(other)
        for other in others
        if other.get("Mode.ReplicatedJob") is None  # it may only initialize a database
    )


def _may_share(service: JsonObject) -> bool:
    """Return whether a service has several replicas, and does not ask for a copy per node."""
    labels = service.fields("Labels")
    is_per_node = service.number(f"{_PLACEMENT}.MaxReplicas") or NODE_BOUND_LABEL in labels
    return not is_per_node and service.number("Mode.Replicated.Replicas") > 1


def _is_global(service: JsonObject) -> bool:
    return not {"Global", "GlobalJob"}.isdisjoint(service.fields("Mode"))


def _is_on_one_node(service: JsonObject) -> bool:
    is_shared = service.fields("Labels").get(SHARED_VOLUMES_LABEL) == "true"
    return not _is_global(service) and (
        is_shared or service.number("Mode.Replicated.Replicas") <= 1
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
