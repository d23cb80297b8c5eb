"""Derives a job from a service, for `pre_start` and `hivewire service run` (pure).

The job has everything that the service's tasks have, but receives none of their traffic. Its label
`hivewire.job-of` names the service, its *parent*.
"""

from __future__ import annotations

import re

from cluster.client.json_object import JsonObject
from cluster.compose.fields import IMAGE_LABEL, Json
from cluster.model.label_names import STACK_LABEL
from cluster.model.labels import (
    AT_MOST_ONE_LABEL,
    JOB_OF_LABEL,
    NODE_BOUND_LABEL,
    SHARED_VOLUMES_LABEL,
)

_INHERITED = re.compile(r"hivewire\.(?!https|port\.|balance|attached|schedule).*")
"""Labels that a job inherits. Those of other programs could make a proxy route requests to it."""
_CONTAINER = "TaskTemplate.ContainerSpec"
_OWN_NAME = re.compile(r"\{\{\s*\.Service\.Name\s*\}\}")


def derived_job(
    parent: JsonObject, name: str, changes: Json, *, is_read_only: bool = False
) -> Json:
    """Return the spec of a job that runs once, and is never restarted.

    Args:
        parent: The service's spec.
        name: Name of the job.
        changes: Fields that replace those of the `ContainerSpec`. `Env` is merged by name.
        is_read_only: Mount named volumes and host paths read-only.
    """
    owner, container = parent_of(parent) or parent.text("Name"), parent.at(_CONTAINER)
    labels = {
        key: value
        for key, value in parent.fields("Labels").items()
        if key in (STACK_LABEL, IMAGE_LABEL) or _INHERITED.fullmatch(key)
    }
    if "Image" in changes:
        labels[IMAGE_LABEL] = changes["Image"]
    variables = [*container.texts("Env"), *JsonObject(changes).texts("Env")]
    own = {
        "Env": list({it.partition("=")[0]: it for it in variables}.values()),
        "Labels": {key: it for key, it in container.fields("Labels").items() if key == STACK_LABEL},
        "Healthcheck": {"Test": ["NONE"]},
        "Mounts": [
            {**it.fields(), "Source": _OWN_NAME.sub(owner, it.text("Source"))}
            | ({"ReadOnly": True} if is_read_only and it.text("Source") else {})
            for it in container.items("Mounts")
        ],
    }
    networks = parent.items("TaskTemplate.Networks") or parent.items("Networks")
    return {
        "Name": name,
        "Labels": {**labels, JOB_OF_LABEL: owner},
        "Mode": {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}},
        "EndpointSpec": {"Mode": "dnsrr"},
        "TaskTemplate": {
            **parent.fields("TaskTemplate"),
            "ContainerSpec": {**container.fields(), **changes, **own},
            "Networks": [{"Target": it.text("Target")} for it in networks],
            "RestartPolicy": {"Condition": "none"},
        },
    }


def is_job_spec(spec: JsonObject) -> bool:
    """Return whether a spec is that of a replicated or global job."""
    return not {"ReplicatedJob", "GlobalJob"}.isdisjoint(spec.fields("Mode"))


def parent_of(spec: JsonObject) -> str:
    """Return the name of the service from which a spec is derived, or an empty string."""
    return str(spec.fields("Labels").get(JOB_OF_LABEL, ""))


def stops_parent(dry_run: JsonObject) -> bool:
    """Return whether a job may stop its parent, given the response to its dry run.

    A manager of release 0.4.0 does not say. Every job that writes to a volume then counts, unless
    its labels declare the volume as shared.
    """
    if dry_run.get("StopsParent") is not None:
        return dry_run.flag("StopsParent")
    spec = dry_run.at("Spec")
    labels = spec.fields("Labels")
    is_shared = labels.get(SHARED_VOLUMES_LABEL) == "true" and AT_MOST_ONE_LABEL not in labels
    if is_shared or not parent_of(spec):
        return False
    counts_binds = AT_MOST_ONE_LABEL in labels or NODE_BOUND_LABEL in labels
    written = (it for it in spec.items(f"{_CONTAINER}.Mounts") if not it.flag("ReadOnly"))
    return any(it.text("Source") and (counts_binds or it.text("Type") != "bind") for it in written)
