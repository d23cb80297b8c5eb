"""The few changes that the page can make, if the daemon runs with `--ui-actions`.

Services are changed by the same code as `service update`, and only if they still have the version
that the user saw when confirming: a second click on "Roll back" must not roll forward again.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Literal

import msgspec

from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.docker_json.fields import Json, as_object
from cluster.api.docker_json.service_view import spec_view
from cluster.api.http.lookup import find_node, find_service
from cluster.api.http.request import fresh_snapshot
from cluster.api.swarm.https_commit import commit_service
from cluster.api.swarm.services import update_change
from cluster.model.errors import ConflictError, ForbiddenError, InvalidArgumentError
from cluster.model.node import Availability
from cluster.model.service import Service, ServiceMode
from cluster.state.changes import Change, PutNode, PutService
from cluster.state.snapshot import Snapshot


class DashboardAction(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /hivewire/ui/actions`."""

    action: Literal["scale", "restart", "rollback", "drain", "activate"]
    id: str
    version: int = 0
    """Of a service."""
    replicas: int | None = None


async def perform_untrusted(backend: ClusterStore, body: Json) -> None:
    """Commit an action.

    Raises:
        Forbidden: this daemon allows none. Conflict: the service has changed.
        ClusterError: as for the same change through Docker's API.
    """
    if not backend.engine_info().allows_ui_actions:
        raise ForbiddenError("the page is read-only: `hivewire daemon --ui-actions` allows actions")
    try:
        action = msgspec.convert(body, DashboardAction)
    except msgspec.ValidationError as error:
        raise InvalidArgumentError(f"invalid action: {error}") from None
    snapshot = await fresh_snapshot(backend)
    change = _change(action, snapshot, backend.now())
    if isinstance(change, PutService):
        await commit_service(backend, snapshot, change)
    else:
        await backend.propose([change])


def _change(action: DashboardAction, snapshot: Snapshot, now: float) -> Change:
    if action.action in ("drain", "activate"):
        node = find_node(snapshot, action.id)
        availability = Availability.DRAIN if action.action == "drain" else Availability.ACTIVE
        changed = replace(
            node,
            spec=replace(node.spec, availability=availability),
            meta=replace(node.meta, updated_at=now),
        )
        return PutNode(changed, expect=node.meta.version)
    service = find_service(snapshot, action.id)
    if service.meta.version != action.version:
        raise ConflictError(f"service {service.spec.name} has changed meanwhile; look at it again")
    body = None if action.action == "rollback" else _edited(service, action)
    return update_change(service, body, snapshot, now)


def _edited(service: Service, action: DashboardAction) -> Json:
    body = spec_view(service.spec)
    if action.action == "restart":
        task = as_object(body.get("TaskTemplate")) or {}
        return body | {"TaskTemplate": {**task, "ForceUpdate": service.spec.task.force_update + 1}}
    if service.spec.mode is not ServiceMode.REPLICATED or action.replicas is None:
        raise InvalidArgumentError("scale needs a replicated service and a number of replicas")
    return body | {"Mode": {"Replicated": {"Replicas": action.replicas}}}
