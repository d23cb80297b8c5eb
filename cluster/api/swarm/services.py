"""Handles `/services`: creating, updating, deleting and listing services.

A request to create or update a service takes three steps:

1. Read a snapshot of the cluster state that has all acknowledged writes.
2. Validate the request against it, which yields a `PutService` change. Ask the registry about its
   image, and the nodes about its volumes (`service_admission`).
3. Validate it again, against the state on which it commits (`cluster.store.committer`).

Each handler's `backend` is this node (`cluster.node.node`), typed as the parts of it that the
handler uses.

The response does not wait for tasks. The leader creates them later (`cluster.control.batch`).
"""

from weakref import WeakKeyDictionary

from aiohttp import web

from cluster.aio.fault_barrier import FaultBarrier
from cluster.aio.storage import StorageTimeoutError
from cluster.api.admission.service_changes import (
    consent_fields,
    read_new_service,
)
from cluster.api.backend.interfaces import StoreAndLocal, StoreLocalAndRemote
from cluster.api.backend.problems import observe
from cluster.api.docker_json.service_view import (
    problems_view,
    service_status_view,
    service_view,
    spec_view,
)
from cluster.api.http.filters import Filters, read_filters_untrusted
from cluster.api.http.lookup import find_service
from cluster.api.http.request import (
    DRY_RUN,
    commit,
    fresh_snapshot,
    json_response,
    query_flag,
    query_version,
    read_body_untrusted,
)
from cluster.api.http.routes import PerServer, RouteTable
from cluster.api.local_images.tags import read_local_names
from cluster.api.swarm.registries import registry_auth
from cluster.api.swarm.service_admission import ServiceRequest, Update, admit_service
from cluster.api.swarm.tasks import service_progress
from cluster.control.history_gaps import complete_since
from cluster.control.problem_rules.observations import unreachable_nodes
from cluster.control.problems import find_problems
from cluster.control.progress.replicas import count_replicas
from cluster.formats.engine_api.fields import Json
from cluster.formats.engine_api.request_keys import SERVICE_SPEC, unknown_key_warnings
from cluster.formats.engine_api.values import timestamp
from cluster.images.peers.holdings import complete_images
from cluster.images.spares import SpareStore
from cluster.model.errors import InvalidArgumentError
from cluster.model.local_image import digest_of
from cluster.model.problems import by_object
from cluster.model.service import Service
from cluster.model.stack.release import FOLLOWS_IMAGE_HEADER, NEW_IMAGE_HEADER, PEERS_HEADER
from cluster.state.changes import DeleteService
from cluster.state.local_images import has_grant
from cluster.state.released_vips import release_time
from cluster.state.snapshot import Snapshot

_FILTERS = frozenset({"id", "label", "mode", "name", "runtime"})

_BARRIER = PerServer(lambda: FaultBarrier("services"))
_LISTED_AT = PerServer(WeakKeyDictionary[object, int])
"""The Raft index of each connection's latest listing by Docker's client (`renamed_services`)."""
routes = RouteTable()


@routes.post("/services/create")
async def create(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Handle `POST /services/create`: create a service, or only validate it in a dry run."""
    body = await read_body_untrusted(request)
    return await _admit(backend, request, read_new_service(backend, body), body)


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
    body = await read_body_untrusted(request)
    subject = Update(
        service=request.match_info["id"],
        version=version,
        body=None if rollback == "previous" else body,
        auth_from=request.query.get("registryAuthFrom", ""),
    )
    return await _admit(backend, request, subject, body)


@routes.delete("/services/{id}")
async def delete(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Handle `DELETE /services/{id}`: delete a service. Its tasks stop asynchronously."""
    name = request.match_info["id"]

    def decide(snapshot: Snapshot) -> tuple[list[DeleteService], None]:
        released_at = release_time(snapshot.level, backend.now())
        return [DeleteService(find_service(snapshot, name).id, released_at)], None

    await commit(backend, decide)
    return web.Response()


@routes.get("/services")
async def list_services(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Handle `GET /services`: list the services that match the filters.

    The parameter `status` adds their counts and problems, and `progress` what a wait needs.
    """
    filters = read_filters_untrusted(request.query.get("filters", ""), _FILTERS)
    snapshot = await fresh_snapshot(backend)
    if request.headers.get("User-Agent", "").startswith("Docker-Client/"):
        _LISTED_AT.of(request)[request.task] = snapshot.index  # one task serves a connection
    now = backend.now()
    matching = [it for _, it in sorted(snapshot.services.items()) if _matches(it, filters)]
    progress = await _progress_fields(backend, request, snapshot, matching)
    has_status = query_flag(request, "status")
    unreachable, problems = frozenset[str](), by_object(())
    if has_status:
        seen = observe(backend, snapshot)
        unreachable = unreachable_nodes(snapshot, seen.silent)
        problems = by_object(find_problems(snapshot, seen))

    def describe(service: Service) -> Json:
        view = service_view(service, snapshot, now) | progress.get(service.id, {})
        if has_status:
            counts = count_replicas(service, snapshot, unreachable)
            view["ServiceStatus"] = service_status_view(service, counts)
            if since := complete_since(snapshot, service):
                view["HistorySince"] = timestamp(since)
        return view | problems_view(problems.get(service.id, ()))

    # A service that cannot be described must not hide the others.
    return json_response(_BARRIER.of(request).map(describe, matching))


@routes.get("/services/{id}")
async def inspect(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Handle `GET /services/{id}`: return one service."""
    insert_defaults = query_flag(request, "insertDefaults")
    snapshot = await fresh_snapshot(backend)
    service = find_service(snapshot, request.match_info["id"])
    view = service_view(service, snapshot, backend.now(), insert_defaults=insert_defaults)
    progress = await _progress_fields(backend, request, snapshot, [service])
    return json_response(view | progress.get(service.id, {}))


async def _progress_fields(
    backend: StoreAndLocal, request: web.Request, snapshot: Snapshot, services: list[Service]
) -> dict[str, Json]:
    """Return the field `Progress` of each service by ID, if the request asks for it."""
    if not query_flag(request, "progress"):
        return {}
    unreachable = unreachable_nodes(snapshot, observe(backend, snapshot).silent)
    return {
        service.id: {"Progress": await service_progress(service, snapshot, unreachable)}
        for service in services
    }


async def _admit(
    backend: StoreLocalAndRemote, request: web.Request, subject: Service | Update, body: Json
) -> web.Response:
    """Admit a request and commit it. A dry run returns the spec that would be stored instead."""
    peers = request.headers.get(PEERS_HEADER, "").split()
    # COMPAT(0.6): its client decides about images itself, and does not mark its edits.
    is_old_client = request.headers.get("User-Agent") == "hivewire"
    asked = ServiceRequest(
        subject=subject,
        auth=registry_auth(request),
        peers=peers,
        listed_at=None if _is_edit(request) else _LISTED_AT.of(request).get(request.task),
        is_edit=_is_edit(request) or (is_old_client and not peers),
        is_image_requested=request.headers.get(NEW_IMAGE_HEADER) == "true" or is_old_client,
        follows_image=request.headers.get(FOLLOWS_IMAGE_HEADER) == "true",
        images=await read_local_names(backend.images),
    )
    snapshot = await fresh_snapshot(backend)
    is_dry_run = query_flag(request, DRY_RUN)
    admission = await admit_service(backend, asked, snapshot, is_dry_run=is_dry_run)
    service = admission.service
    unknown_keys = unknown_key_warnings(body, SERVICE_SPEC)
    if is_dry_run:
        view = {
            "Spec": spec_view(service.spec),
            "Warnings": admission.warnings + unknown_keys or None,
            "HasSpare": await _has_spare(backend, service),
        }
        return json_response(view | consent_fields(service.spec, snapshot))
    warnings = await backend.transact(admission.decide) + unknown_keys
    if isinstance(subject, Update):
        return json_response({"Warnings": warnings or None})
    return json_response({"ID": service.id, "Warnings": warnings or None}, 201)


def _is_edit(request: web.Request) -> bool:
    """Return whether a request has a parameter that only Docker's `service update` sends."""
    return "registryAuthFrom" in request.query or "rollback" in request.query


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


def _matches(service: Service, filters: Filters) -> bool:
    return (
        filters.prefix("id", service.id)
        and filters.prefix("name", service.spec.name)
        and filters.exact("mode", service.spec.mode.value)
        and filters.exact("runtime", "container")
        and filters.labels("label", service.spec.labels)
    )
