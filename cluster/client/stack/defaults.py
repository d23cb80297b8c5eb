"""Keeps the defaults of a deployed service when its `deploy` section implies others (pure).

A service has either Compose's defaults or Swarm's. They decide whether it is restarted after
status 0, how long it may take to start, and whether its image's `VOLUME` paths are kept. A first
placement constraint must not change all that, and neither must a new release of the client.

Source: `docs/design/deployments.md`.
"""

from collections.abc import Mapping
from dataclasses import replace

from cluster.client.compose.fields import Json
from cluster.client.compose.stack import Stack
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.spec_fields import is_job_spec
from cluster.model.stack.compose_defaults import COMPOSE, DEFAULTS_LABEL, has_compose_defaults

_KEEPS_COMPOSE = (
    "{} keeps Compose's defaults, as deployed. So that it also gets them as a new service, add "
    f"`{DEFAULTS_LABEL}: {COMPOSE}` to deploy.labels"
)
_KEEPS_SWARM = (
    "{} keeps Swarm's defaults, as deployed, although a new service would get Compose's. To "
    f"switch, add `{DEFAULTS_LABEL}: {COMPOSE}` to deploy.labels"
)


def with_deployed_defaults(stack: Stack, services: Mapping[str, JsonObject]) -> Stack:
    """Return a stack whose services keep the defaults of the deployed `services` of their names."""
    specs: list[Json] = []
    notes = list(stack.notes)
    for spec in stack.services:
        name = str(spec["Name"])
        other = stack.other_defaults.get(name)
        if other is not None and name in services and _has_defaults_of(other, services[name]):
            specs.append(other)
            notes.append((_KEEPS_COMPOSE if _is_compose(other) else _KEEPS_SWARM).format(name))
        else:
            specs.append(spec)
    return replace(stack, services=specs, notes=notes)


def _has_defaults_of(spec: Json, service: JsonObject) -> bool:
    deployed = service.at("Spec")
    # A job has neither set. With Swarm's, a migration that is no longer awaited would loop.
    return not is_job_spec(deployed) and _is_compose(spec) == _is_compose(deployed.fields())


def _is_compose(spec: Json) -> bool:
    return has_compose_defaults(JsonObject(spec).fields("Labels"))
