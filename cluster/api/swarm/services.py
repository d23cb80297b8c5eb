"""Handles `/services`: creating, updating, deleting and listing services.

A request to create or update a service takes three steps:

1. Read a snapshot of the cluster state that has all acknowledged writes.
2. Validate the request against it, which yields a `PutService` change (`service_changes`).
3. Commit the change (`cluster.store.proposer`). An update names the version of the service that
   step 1 saw, so it is rejected if another request came first.

Each handler's `backend` is this node (`cluster.node.node`), typed as the parts of it that the
handler uses.

The response does not wait for tasks. The leader creates them later (`cluster.control.batch`).
"""

from __future__ import annotations

from dataclasses import replace

from aiohttp import web

from cluster.aio.fault_barrier import FaultBarrier
from cluster.api.admission.egress_checks import running_task_warnings
from cluster.api.admission.service_changes import (
    consent_fields,
    create_change,
    spec_warnings,
    update_change,
)
from cluster.api.admission.service_warnings import rollback_warnings
from cluster.api.backend.interfaces import StoreAndLocal, StoreLocalAndRemote
from cluster.api.backend.problems import observe
from cluster.api.docker_json.fields import Json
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
    fresh_snapshot,
    json_response,
    query_flag,
    query_version,
    read_body_untrusted,
)
from cluster.api.http.routes import PerServer, RouteTable
from cluster.api.local_images.grants import with_grants
from cluster.api.swarm.existing_volumes import find_existing_volumes
from cluster.api.swarm.https_commit import commit_service
from cluster.api.swarm.registries import registry_auth
from cluster.control.problems import find_problems
from cluster.model.errors import InvalidArgumentError
from cluster.model.problems import by_object
from cluster.model.service import Service, ServiceSpec
from cluster.model.stack.release import PEERS_HEADER
from cluster.state.changes import DeleteService, PutService
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS

_FILTERS = frozenset({"id", "label", "mode", "name", "runtime"})

_BARRIER = PerServer(lambda: FaultBarrier("services"))
routes = RouteTable()


@routes.post("/services/create")
async def create(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Handle `POST /services/create`: create a service, or only validate it in a dry run."""
    body = await read_body_untrusted(request)
    snapshot = await fresh_snapshot(backend)
    change = create_change(backend, body, snapshot, registry_auth(request))
    spec = change.service.spec
    warnings = spec_warnings(spec, snapshot, backend.engine_info(), _deployed_with(request))
    warnings += unknown_key_warnings(body, SERVICE_SPEC)
    if query_flag(request, DRY_RUN):
        return _dry_run_response(spec, snapshot, warnings)
    warnings += await _commit(backend, request, snapshot, change)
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
    snapshot = await fresh_snapshot(backend)
    service = find_service(snapshot, request.match_info["id"])
    check_version(service.meta, version)
    change = update_change(
        service,
        None if rollback == "previous" else body,
        snapshot,
        backend.now(),
        auth=auth,
        auth_from=auth_from,
        images=backend.images,
    )
    spec = change.service.spec
    warnings = spec_warnings(spec, snapshot, backend.engine_info(), _deployed_with(request))
    if rollback == "previous":
        tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
        warnings += rollback_warnings(service.spec, spec)
        warnings += running_task_warnings(service.spec, spec, tasks)
    warnings += unknown_key_warnings(body, SERVICE_SPEC)
    if query_flag(request, DRY_RUN):
        return _dry_run_response(spec, snapshot, warnings)
    warnings += await _commit(backend, request, snapshot, change)
    return json_response({"Warnings": warnings or None})


@routes.delete("/services/{id}")
async def delete(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Handle `DELETE /services/{id}`: delete a service. Its tasks stop asynchronously."""
    snapshot = await fresh_snapshot(backend)
    service = find_service(snapshot, request.match_info["id"])
    await backend.propose([DeleteService(service.id)])
    return web.Response()


@routes.get("/services")
async def list_services(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Handle `GET /services`: list the services that match the filters."""
    filters = read_filters_untrusted(request.query.get("filters", ""), _FILTERS)
    snapshot = await fresh_snapshot(backend)
    statuses = service_statuses(snapshot) if query_flag(request, "status") else {}
    now = backend.now()
    problems = by_object(find_problems(snapshot, observe(backend, snapshot)) if statuses else ())

    def describe(service: Service) -> Json:
        view = service_view(service, snapshot, now, status=statuses.get(service.id))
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
    backend: StoreLocalAndRemote, request: web.Request, snapshot: Snapshot, change: PutService
) -> list[str]:
    """Store a service with its image grants and existing volumes, and return their warnings."""
    service, login_warnings = await with_grants(
        backend.images.registry, snapshot, change.service, has_login=bool(registry_auth(request))
    )
    bindings, warnings = await find_existing_volumes(backend, change.service.spec, snapshot)
    if bindings:
        await backend.propose(bindings)
    await commit_service(backend, snapshot, replace(change, service=service))
    return warnings + login_warnings


def _dry_run_response(spec: ServiceSpec, snapshot: Snapshot, warnings: list[str]) -> web.Response:
    """Return a response with the spec that would be stored, its warnings and its risks."""
    view = {"Spec": spec_view(spec), "Warnings": warnings or None}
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
