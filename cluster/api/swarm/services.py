"""Handles `/services`: creating, updating, deleting and listing services.

A request to create or update a service takes three steps:

1. Read a snapshot of the cluster state that has all acknowledged writes.
2. Validate the request against it, which yields a `PutService` change (`service_changes`). Ask the
   registry about its image, and the nodes about its volumes.
3. Validate it again, against the state on which it commits (`cluster.store.committer`).

Each handler's `backend` is this node (`cluster.node.node`), typed as the parts of it that the
handler uses.

The response does not wait for tasks. The leader creates them later (`cluster.control.batch`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from aiohttp import web

from cluster.aio.fault_barrier import FaultBarrier
from cluster.aio.storage import StorageTimeoutError
from cluster.api.admission import retired_secrets
from cluster.api.admission.egress_checks import running_task_warnings
from cluster.api.admission.service_changes import (
    consent_fields,
    create_change,
    read_new_service,
    spec_warnings,
    update_change,
)
from cluster.api.admission.service_warnings import rollback_warnings
from cluster.api.backend.interfaces import StoreAndLocal, StoreLocalAndRemote
from cluster.api.backend.problems import observe
from cluster.api.docker_json.fields import Json
from cluster.api.docker_json.formats import timestamp
from cluster.api.docker_json.request_keys import SERVICE_SPEC, unknown_key_warnings
from cluster.api.docker_json.service_view import (
    problems_view,
    service_statuses,
    service_view,
    spec_view,
)
from cluster.api.http.filters import Filters, read_filters_untrusted
from cluster.api.http.lookup import find_service
from cluster.api.http.request import (
    DRY_RUN,
    check_version,
    commit,
    fresh_snapshot,
    json_response,
    query_flag,
    query_version,
    read_body_untrusted,
)
from cluster.api.http.routes import PerServer, RouteTable
from cluster.api.local_images.grants import verify_login, with_grants
from cluster.api.local_images.tags import read_local_names
from cluster.api.swarm.anonymous_volumes import check_anonymous_volumes
from cluster.api.swarm.existing_volumes import find_existing_volumes, unclaimed_volumes
from cluster.api.swarm.registries import registry_auth
from cluster.control.history_gaps import complete_since
from cluster.control.problem_rules.observations import unreachable_nodes
from cluster.control.problems import find_problems
from cluster.images.peers.holdings import complete_images
from cluster.images.spares import SpareStore
from cluster.model.errors import InvalidArgumentError
from cluster.model.local_image import digest_of
from cluster.model.problems import by_object
from cluster.model.service import Service, ServiceSpec
from cluster.model.stack.release import PEERS_HEADER
from cluster.state.changes import Change, DeleteService, PutService, RelabelFile
from cluster.state.local_images import has_grant
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.store.committer import Decision

_FILTERS = frozenset({"id", "label", "mode", "name", "runtime"})

_BARRIER = PerServer(lambda: FaultBarrier("services"))
routes = RouteTable()


@routes.post("/services/create")
async def create(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Handle `POST /services/create`: create a service, or only validate it in a dry run."""
    body = await read_body_untrusted(request)
    images = await read_local_names(backend.images)
    snapshot = await fresh_snapshot(backend)
    auth = registry_auth(request)
    requested = read_new_service(backend, body)

    def validate(latest: Snapshot) -> PutService:
        return create_change(requested, latest, backend.now(), images, auth)

    change = validate(snapshot)
    spec = change.service.spec
    warnings = spec_warnings(spec, snapshot, backend.engine_info(), _deployed_with(request))
    warnings += unknown_key_warnings(body, SERVICE_SPEC)
    if query_flag(request, DRY_RUN):
        return _dry_run_response(spec, snapshot, warnings)
    warnings += await _commit(backend, request, snapshot, change.service, validate)
    return json_response({"ID": change.service.id, "Warnings": warnings or None}, 201)


@routes.post("/services/{id}/update")
async def update(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Handle `POST /services/{id}/update`: replace a service's spec, or roll it back.

    Raises:
        InvalidArgumentError: If the spec or the `rollback` parameter is invalid.
    """
    version = query_version(request, "service")
    rollback = request.query.get("rollback", "")
    if rollback not in ("", "none", "previous"):  # Docker 29 sends "none" for an update
        raise InvalidArgumentError('unrecognized rollback option "' + rollback + '"')
    auth = registry_auth(request)
    auth_from = request.query.get("registryAuthFrom", "")
    body = await read_body_untrusted(request)
    images = await read_local_names(backend.images)
    snapshot = await fresh_snapshot(backend)
    now = backend.now()

    def validate(latest: Snapshot) -> PutService:
        current = find_service(latest, request.match_info["id"])
        check_version(current.meta, version)
        return update_change(
            current,
            None if rollback == "previous" else body,
            latest,
            now,
            auth=auth,
            auth_from=auth_from,
            images=images,
        )

    change = validate(snapshot)
    service = snapshot.services[change.service.id]
    spec = change.service.spec
    warnings = spec_warnings(spec, snapshot, backend.engine_info(), _deployed_with(request))
    if rollback == "previous":
        tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
        warnings += rollback_warnings(service.spec, spec)
        warnings += running_task_warnings(service.spec, spec, tasks)
    warnings += unknown_key_warnings(body, SERVICE_SPEC)
    warnings += await check_anonymous_volumes(backend, service, spec, snapshot)
    if query_flag(request, DRY_RUN):
        has_spare = await _has_spare(backend, change.service)
        return _dry_run_response(spec, snapshot, warnings, has_spare=has_spare)
    warnings += await _commit(backend, request, snapshot, change.service, validate)
    return json_response({"Warnings": warnings or None})


@routes.delete("/services/{id}")
async def delete(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Handle `DELETE /services/{id}`: delete a service. Its tasks stop asynchronously."""
    name = request.match_info["id"]
    await commit(backend, lambda it: ([DeleteService(find_service(it, name).id)], None))
    return web.Response()


@routes.get("/services")
async def list_services(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Handle `GET /services`: list the services that match the filters."""
    filters = read_filters_untrusted(request.query.get("filters", ""), _FILTERS)
    snapshot = await fresh_snapshot(backend)
    now = backend.now()
    statuses, problems = {}, by_object(())
    if query_flag(request, "status"):
        seen = observe(backend, snapshot)
        statuses = service_statuses(snapshot, unreachable_nodes(snapshot, seen.silent))
        problems = by_object(find_problems(snapshot, seen))

    def describe(service: Service) -> Json:
        view = service_view(service, snapshot, now, status=statuses.get(service.id))
        if statuses and (since := complete_since(snapshot, service)):
            view["HistorySince"] = timestamp(since)
        return view | problems_view(problems.get(service.id, ()))

    matching = [it for _, it in sorted(snapshot.services.items()) if _matches(it, filters)]
    # A service that cannot be described must not hide the others.
    return json_response(_BARRIER.of(request).map(describe, matching))


@routes.get("/services/{id}")
async def inspect(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Handle `GET /services/{id}`: return one service."""
    insert_defaults = query_flag(request, "insertDefaults")
    snapshot = await fresh_snapshot(backend)
    service = find_service(snapshot, request.match_info["id"])
    view = service_view(service, snapshot, backend.now(), insert_defaults=insert_defaults)
    return json_response(view)


async def _commit(
    backend: StoreLocalAndRemote,
    request: web.Request,
    snapshot: Snapshot,
    service: Service,
    validate: Callable[[Snapshot], PutService],
) -> list[str]:
    """Store a service with its image grants and existing volumes, and return their warnings.

    Args:
        backend: This node.
        request: The request to create or update the service.
        snapshot: The state against which the request was first validated.
        service: The result of that validation.
        validate: Validates the request against a later state.
    """
    has_login = bool(registry_auth(request))
    login = await verify_login(backend.images.registry, snapshot, service, has_login=has_login)
    found, volume_warnings = await find_existing_volumes(backend, service.spec, snapshot)

    def decide(latest: Snapshot) -> Decision[list[str]]:
        change = validate(latest)
        granted, login_warnings = with_grants(latest, change.service, login)
        # A volume may have been restored or used elsewhere since the nodes answered.
        unclaimed = unclaimed_volumes(granted.spec, latest)
        bindings = [it for it in found if it.binding.volume in unclaimed]
        secrets = _secret_changes(request, latest, granted, backend.now())
        changes: list[Change] = [*bindings, *secrets, replace(change, service=granted)]
        return changes, volume_warnings + login_warnings

    return await backend.transact(decide)


def _secret_changes(
    request: web.Request, snapshot: Snapshot, service: Service, now: float
) -> list[RelabelFile]:
    """Check the secrets of a service's new spec, and return the changes that retire others."""
    if _deployed_with(request):
        retired_secrets.check_versions(snapshot, service)
    # A rollback undoes a whole update, which the next deployment may repeat with a fix.
    if request.query.get("rollback") == "previous":
        return []
    return retired_secrets.retire_by_path(snapshot, service, now)


async def _has_spare(backend: StoreAndLocal, service: Service) -> bool:
    """Return whether this manager can give a service its private image without the registry."""
    digest = digest_of(service.spec.task.image)
    if not has_grant(service, digest):
        return False
    spares = SpareStore(backend.images)
    try:
        return bool(await spares.disk.call(complete_images, spares, [digest]))
    except StorageTimeoutError:
        return False


def _dry_run_response(
    spec: ServiceSpec, snapshot: Snapshot, warnings: list[str], *, has_spare: bool = False
) -> web.Response:
    """Return a response with the spec that would be stored, its warnings and its risks."""
    view = {"Spec": spec_view(spec), "Warnings": warnings or None, "HasSpare": has_spare}
    return json_response({**view, **consent_fields(spec, snapshot)})


def _deployed_with(request: web.Request) -> list[str]:
    """Return the names of all services in the stack deployment that sent the request."""
    return request.headers.get(PEERS_HEADER, "").split()


def _matches(service: Service, filters: Filters) -> bool:
    return (
        filters.prefix("id", service.id)
        and filters.prefix("name", service.spec.name)
        and filters.exact("mode", service.spec.mode.value)
        and filters.exact("runtime", "container")
        and filters.labels("label", service.spec.labels)
    )
