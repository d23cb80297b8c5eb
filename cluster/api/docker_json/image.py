"""Images of a node -> Docker's JSON (pure)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

from cluster.api.docker_json.fields import Json
from cluster.api.docker_json.formats import timestamp
from cluster.api.docker_json.health import health_check_view
from cluster.images.image import ImageConfig
from cluster.images.inventory import StoredImage, shared_bytes

_MISSING = "<missing>"
"""Stands for the ids that only images have that were built here."""


def created_at(image: StoredImage) -> float:
    """Return when an image was built, Unix time in seconds; 0: it does not say."""
    return _unix_time(image.description.created)


def image_summaries(images: Sequence[StoredImage], users: Mapping[str, int]) -> dict[str, Json]:
    """Return by id what lists show of images; users: how many tasks each image has, by its id."""
    shared = shared_bytes(images)
    return {
        image.id: {
            "Id": image.id,
            "ParentId": "",
            "RepoTags": [it.familiar() for it in image.tags],
            "RepoDigests": [it.familiar() for it in image.digests],
            "Created": int(created_at(image)),
            "Size": image.size_bytes,
            "SharedSize": shared[image.id],
            "Labels": dict(image.description.config.labels) or None,
            "Containers": users.get(image.id, 0),
        }
        for image in images
    }


def image_view(image: StoredImage) -> Json:
    """Return everything about an image."""
    description = image.description
    return {
        "Id": image.id,
        "RepoTags": [it.familiar() for it in image.tags],
        "RepoDigests": [it.familiar() for it in image.digests],
        "Parent": "",
        "Comment": "",
        "Created": description.created or timestamp(0),
        "DockerVersion": "",
        "Author": description.author,
        "Config": _config_view(description.config),
        "Architecture": description.architecture,
        "Os": description.os,
        "Size": image.size_bytes,
        "GraphDriver": {"Name": "overlay2", "Data": None},
        "RootFS": {"Type": "layers", "Layers": list(description.diff_ids)},
        "Metadata": {"LastTagTime": timestamp(0)},
    }


def history_view(image: StoredImage) -> list[Json]:
    """Return how an image was made, its last step first."""
    sizes = iter([layer.size_bytes for layer in image.layers])
    steps: list[Json] = [
        {
            "Id": _MISSING,
            "Created": int(_unix_time(step.created)),
            "CreatedBy": step.created_by,
            "Tags": None,
            "Size": 0 if step.is_empty else next(sizes, 0),
            "Comment": step.comment,
        }
        for step in image.description.history
    ]
    if steps:
        steps[-1] |= {"Id": image.id, "Tags": [it.familiar() for it in image.tags] or None}
    return steps[::-1]


def _config_view(config: ImageConfig) -> Json:
    view: Json = {
        "User": config.user,
        "ExposedPorts": {f"{number}/{protocol}": {} for protocol, number in config.exposed_ports},
        "Env": [f"{name}={value}" for name, value in config.environment],
        "Cmd": list(config.command),
        "Healthcheck": health_check_view(config.health),
        "Volumes": {path: {} for path in config.volumes},
        "WorkingDir": config.working_directory,
        "Entrypoint": list(config.entry_point),
        "Labels": dict(config.labels),
        "StopSignal": config.stop_signal,
    }
    return {key: value for key, value in view.items() if value}


def _unix_time(text: str) -> float:
    """Return what RFC 3339 says; 0 for what a stranger made up."""
    try:
        moment = datetime.fromisoformat(text)
        return max(0.0, moment.timestamp())
    except (ValueError, OverflowError, OSError):
        return 0.0
