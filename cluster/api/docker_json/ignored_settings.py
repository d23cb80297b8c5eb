"""Warns about settings that Docker defines and hivewire accepts, but that have no effect (pure).

They are not rejected, because Docker also ignores them on Linux, or because stored specs have them
and clients send those back with every update. `request_keys` warns about unknown keys.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from cluster.api.docker_json.cluster import RAFT_DEFAULTS, cluster_spec_view
from cluster.api.docker_json.fields import Fields, Json, as_object
from cluster.api.docker_json.log_driver import ignored_log_options
from cluster.api.docker_json.request_keys import SECRET_CONFIG_SPEC, canonical
from cluster.api.docker_json.service_defaults import objects_at
from cluster.model.cluster import ClusterSpec
from cluster.model.https.settings import LABEL
from cluster.model.service import ServiceSpec

_CONTAINER = ("TaskTemplate", "ContainerSpec")
_IGNORED_IN_CONTAINER = (
    ("Isolation",),
    ("Mounts", "Consistency"),
    ("Mounts", "ImageOptions"),
)
"""Paths in a ContainerSpec that apply to other platforms, or to options that are rejected."""


def ignored_setting_warnings(spec: ServiceSpec) -> list[str]:
    """Return a warning for each setting in a service spec that has no effect."""
    sent = as_object(msgspec.json.decode(spec.docker)) or {}
    warnings = [f"{path} is stored, but has no effect" for path in _ignored_paths(sent)]
    return warnings + misplaced_protections(spec)


def misplaced_protections(spec: ServiceSpec) -> list[str]:
    """Return a message for each setting that would protect a task, but has no effect in its place.

    A request must not add one. Only the stored specs of earlier releases have them.
    """
    sent = as_object(msgspec.json.decode(spec.docker or "{}")) or {}
    messages = [
        f"{key} has no effect as a container label: set it on the service "
        "(`deploy.labels` or `--label`)"
        for key in sorted(spec.task.labels)
        if key.startswith(LABEL)
    ]
    if any(it.get("Profile") for it in objects_at(sent, *_CONTAINER, "Privileges", "Seccomp")):
        messages.append(
            f"{'.'.join(_CONTAINER)}.Privileges.Seccomp.Profile is not supported: remove it, if "
            "the service may run with the default profile"
        )
    return messages


def _ignored_paths(sent: Json) -> Iterator[str]:
    yield from ignored_log_options(Fields(sent).fields("TaskTemplate"))
    for *parents, key in _IGNORED_IN_CONTAINER:
        values = (holder.get(key) for holder in objects_at(sent, *_CONTAINER, *parents))
        if any(value and value != "default" for value in values):
            yield ".".join((*_CONTAINER, *parents, key))
    networks = objects_at(sent, "TaskTemplate", "Networks")
    if networks and objects_at(sent, "Networks") not in ([], networks):
        yield "Networks"  # the task template's networks replace this deprecated list


def ignored_file_warnings(body: Json) -> list[str]:
    """Return a warning for each setting in the request for a secret or config without an effect."""
    spec = Fields(canonical(body, SECRET_CONFIG_SPEC))
    ignored = (key for key in ("Driver", "Templating") if spec.fields(key).text_map("Options"))
    return [f"{key}.Options has no effect" for key in ignored]


def ignored_cluster_warnings(spec: ClusterSpec) -> list[str]:
    """Return a warning for each of the swarm's settings that has no effect."""
    view = cluster_spec_view(spec)
    raft = as_object(view["Raft"]) or {}
    warnings = [
        f"swarm setting Raft.{key} has no effect: hivewire's Raft has fixed settings"
        for key, default in RAFT_DEFAULTS.items()
        if raft[key] != default
    ]
    if any(any(it.values()) for it in objects_at(view, "TaskDefaults", "LogDriver")):
        warnings.append(
            "swarm setting TaskDefaults.LogDriver has no effect: set log options per service"
        )
    return warnings
