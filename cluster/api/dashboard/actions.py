"""The changes that the dashboard can make if the daemon runs with `--ui-actions`.

A service is changed by the same code as in `service update`, and only if it still has the version
that the user confirmed. Otherwise, a second click on "Roll back" would undo the rollback.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Literal

import msgspec

from cluster.api.admission.service_changes import update_change
from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.docker_json.fields import Json, as_object
from cluster.api.docker_json.service_view import spec_view
from cluster.api.http.lookup import find_node, find_service
from cluster.api.http.request import commit
from cluster.api.swarm.nodes import node_change
from cluster.model.access import loosened
from cluster.model.daemon_remedies import change_setting
from cluster.model.errors import (
    ConflictError,
    FailedPreconditionError,
    ForbiddenError,
    InvalidArgumentError,
)
from cluster.model.node import Availability
from cluster.model.service import Service, ServiceMode
from cluster.state.changes import Change
from cluster.state.snapshot import Snapshot


class DashboardAction(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /hivewire/ui/actions`."""

    action: Literal["scale", "restart", "rollback", "drain", "activate"]
    id: str
    version: int = 0
    """The service version that the user saw. It is ignored for node actions."""
    replicas: int | None = None


async def perform_untrusted(backend: ClusterStore, body: Json) -> None:
    """Validate a dashboard action and commit it.

    Raises:
        ForbiddenError: If the daemon runs without `--ui-actions`.
        InvalidArgumentError: If the body is not a valid `DashboardAction`.
        ConflictError: If the service has changed since the user saw it.
        ClusterError: If the same change would be rejected through the Engine API.
    """
    if not backend.engine_info().allows_ui_actions:
        raise ForbiddenError(
            "the dashboard is read-only. To allow changes on this manager, "
            + change_setting("ui-actions = true")
        )
    try:
        action = msgspec.convert(body, DashboardAction)
    except msgspec.ValidationError as error:
        raise InvalidArgumentError(f"invalid action: {error}") from None
    await commit(backend, lambda snapshot: ([_change(action, snapshot, backend.now())], None))


def _change(action: DashboardAction, snapshot: Snapshot, now: float) -> Change:
    if action.action in ("drain", "activate"):
        node = find_node(snapshot, action.id)
        availability = Availability.DRAIN if action.action == "drain" else Availability.ACTIVE
        return node_change(snapshot, node, replace(node.spec, availability=availability), now)
    service = find_service(snapshot, action.id)
    if service.meta.version != action.version:
        raise ConflictError(
            f"service {service.spec.name} has changed in the meantime: review it and try again"
        )
    body = None if action.action == "rollback" else _edited(service, action)
    change = update_change(service, body, snapshot, now)
    if subjects := loosened(service.spec, change.service.spec):  # the page shows no warnings
        raise FailedPreconditionError(
            f"{subjects[0]} would allow connections that are now denied: use "
            f"`hivewire service rollback {service.spec.name}`"
        )
    return change


def _edited(service: Service, action: DashboardAction) -> Json:
    body = spec_view(service.spec)
    if action.action == "restart":
        if service.spec.is_scheduled:
            raise InvalidArgumentError(
                f"a scheduled job is not restarted: use `hivewire job run {service.spec.name}`"
            )
        task = as_object(body.get("TaskTemplate")) or {}
        return body | {"TaskTemplate": {**task, "ForceUpdate": service.spec.task.force_update + 1}}
    if service.spec.mode is not ServiceMode.REPLICATED or action.replicas is None:
        raise InvalidArgumentError("scaling requires a replicated service and a replica count")
    return body | {"Mode": {"Replicated": {"Replicas": action.replicas}}}
