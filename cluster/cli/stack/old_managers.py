"""Completes the trial of a manager that runs release 0.4, with one dry run per object.

That trial returns no specs, does not check the names of secrets and configs, and accepts only
4 MiB.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from cluster.api.docker_json.fields import Fields
from cluster.api.docker_json.mounts import read_mounts
from cluster.api.docker_json.service_defaults import normalized_spec, replace_network_targets
from cluster.cli.stack.derived_jobs import parent_of
from cluster.cli.stack.stages import Step
from cluster.client.api import Client, segment
from cluster.client.errors import ApiError
from cluster.client.json_object import JsonObject
from cluster.compose.fields import Json
from cluster.compose.plan import StackAction
from cluster.model.labels import read_settings
from cluster.model.service import TaskSpec
from cluster.model.stack.trial import placeholder
from cluster.model.volume import exclusive_sources

_DRY_RUN = {"dryRun": "true"}


def without_config_data(step: Step) -> Step:
    """Return a step in a form that makes the trial smaller. A dry run checks the omitted data."""
    if step.change.kind == "config" and step.body:
        return replace(step, body=placeholder(step.change.name))
    return step


def missing_fields(daemon: Client, step: Step, existing: Mapping[str, JsonObject]) -> Json:
    """Return the fields that a current manager would have added to the result of a step."""
    change = step.change
    if change.kind == "service" and step.body:
        service = existing.get(change.name)
        spec = _stored_form(daemon, service, step.body) if service else step.body
        return {"Spec": spec, "StopsParent": _stops_parent(JsonObject(spec))}
    if change.kind != "network" and change.action is StackAction.CREATE:
        try:
            daemon.post(f"/{change.kind}s/create", _DRY_RUN, step.body)
        except ApiError as error:
            return {"Error": error.reason}
    return {}


def _stops_parent(spec: JsonObject) -> bool:
    """Return whether a service is a derived job that stops its parent, by the managers' rule."""
    if not parent_of(spec):
        return False
    mounts = read_mounts(Fields(spec.fields("TaskTemplate.ContainerSpec")))
    settings = read_settings(Fields(spec.fields()).text_map("Labels"))
    return bool(exclusive_sources(TaskSpec("", mounts=mounts), settings))


def _stored_form(daemon: Client, service: JsonObject, spec: Json) -> Json:
    """Return the new spec of a service in the form in which the manager would store it."""
    path = f"/services/{segment(service.text('ID'))}/update"
    query = {"version": str(service.number("Version.Index")), **_DRY_RUN}
    try:
        return daemon.post(path, query, spec).fields("Spec")
    except ApiError:  # it has passed the trial, so it needs an earlier step, such as a new network
        ids = {it.text("Name"): it.text("Id") for it in daemon.get("/networks").items()}
        spec = normalized_spec(spec)
        replace_network_targets(spec, lambda name: ids.get(name, name))
        return spec
