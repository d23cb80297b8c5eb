"""Limits Compose's defaults and devices while a node runs release 0.4 (pure).

Such a node cannot tell a completion from a server that exits with status 0 when it is stopped. With
the condition `on-failure`, that server would stay down. With `any`, a seed would run forever.

Source: `docs/decisions/0075-compose-services-complete.md`.
"""

from __future__ import annotations

from collections.abc import Iterator

from cluster.cli.stack.derived_jobs import is_job_spec
from cluster.client.json_object import JsonObject
from cluster.compose.fields import Json
from cluster.compose.tree import YamlNode
from cluster.model.label_names import DEVICES_LABEL
from cluster.model.stack.compose_defaults import has_compose_defaults

_CONDITION = "TaskTemplate.RestartPolicy.Condition"


def is_old(node: JsonObject) -> bool:
    """Return whether a node may have protocol level 1. A manager of that level reports none."""
    return node.number("Description.Engine.ProtocolLevel") <= 1


def omit_devices(spec: Json, definition: YamlNode) -> Iterator[str]:
    """Ignore `devices` as release 0.4 does, in place, and yield a warning."""
    if definition.at("devices").items():
        labels = JsonObject(spec).fields("Labels")
        spec["Labels"] = {key: it for key, it in labels.items() if key != DEVICES_LABEL}
        yield f"{spec['Name']} gets no `devices` until you upgrade all nodes and deploy again"


def limit_defaults(spec: Json, definition: YamlNode, deployed: JsonObject | None) -> Iterator[str]:
    """Make a server without `restart` restart after any exit, in place, and yield the warnings.

    Raises:
        ComposeError: If the service is new, and may be either a server or a one-off task.
    """
    document = JsonObject(spec)
    if not has_compose_defaults(document.fields("Labels")):
        return
    yield "a node of release 0.4 gives no time for a slow start without healthcheck.start_period"
    has_condition = definition.at("deploy").at("restart_policy").has("condition")
    if definition.has("restart") or has_condition or is_job_spec(document):
        return
    was_restarted = (
        deployed and not is_job_spec(deployed) and deployed.text(_CONDITION) in ("", "any")
    )
    if was_restarted or document.items("EndpointSpec.Ports"):
        policy = {**document.fields("TaskTemplate.RestartPolicy"), "Condition": "any"}
        spec["TaskTemplate"] = {**document.fields("TaskTemplate"), "RestartPolicy": policy}
        yield (
            f"{spec['Name']} restarts even after status 0, until you upgrade all nodes and deploy "
            "again. If it must run only once, add `restart: on-failure`"
        )
    elif deployed is None:
        raise definition.error(
            "a node of release 0.4 cannot tell whether this service has completed or was stopped. "
            "Add `restart: always` to a server and `restart: on-failure` to a one-off task, or "
            "upgrade all nodes first"
        )
