"""Handles `/hivewire/stacks/trial`, which predicts the result of a stack deployment.

A dry run of one request cannot see the objects that earlier requests will create. A trial applies
all of them to a copy of the cluster state, with the checks of their own routes, and then runs the
scheduler. See `docs/design/deployments.md`.

Invariant: nothing is proposed to the cluster.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from pathlib import PurePosixPath

from aiohttp import web

from cluster.api.admission import retired_secrets, rotation
from cluster.api.admission.hostnames import check_new_secret
from cluster.api.admission.service_changes import (
    check_spec,
    consent_fields,
    read_new_service,
)
from cluster.api.backend.interfaces import StoreAndLocal, StoreLocalAndRemote
from cluster.api.docker_json.service_view import spec_view
from cluster.api.http.lookup import find_file, find_service
from cluster.api.http.request import (
    BODY_BYTES_MAX,
    fresh_snapshot,
    json_response,
    read_body_untrusted,
)
from cluster.api.http.routes import RouteTable
from cluster.api.local_images.tags import LocalNames, read_local_names
from cluster.api.swarm.networks import new_network
from cluster.api.swarm.secrets_configs import new_file
from cluster.api.swarm.service_admission import ServiceRequest, Update, admit_service
from cluster.control.constraints import meets
from cluster.control.forecast import ROUNDS_MAX, Forecast
from cluster.control.problem_rules.firewalls import bypasses_firewall
from cluster.formats.engine_api.fields import Fields, Json
from cluster.formats.engine_api.secret_config import check_file_name, read_file_spec
from cluster.formats.engine_api.service_defaults import replace_network_targets
from cluster.model.container import MountKind, is_engine_socket
from cluster.model.errors import ClusterError, InvalidArgumentError
from cluster.model.ids import NodeId, ServiceId
from cluster.model.node import Availability, can_start_tasks, node_name
from cluster.model.secret_config import FILES_BYTES_MAX, FileKind
from cluster.model.service import Service, ServiceSpec
from cluster.model.stack.trial import placeholder
from cluster.model.templates import is_template
from cluster.state.changes import Change, DeleteService, PutFile, PutNetwork, PutService
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import bindings_of
from cluster.store.proposer import checked_command
from cluster.volumes.mounts import DOCKER_ROOT

TRIAL_BYTES_MAX = BODY_BYTES_MAX + FILES_BYTES_MAX * 4 // 3
"""The size limit of a trial. It fits all the secrets and configs of a cluster, in base64."""

routes = RouteTable()


@routes.post("/hivewire/stacks/trial")
async def run_trial(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Predict the result of a stack deployment, without changing anything.

    The body has the name of the `Stack`, and its `Steps` in order. Each has an `Action` (`create`,
    `update`, `remove` or `unchanged`), a `Kind`, a `Name`, and the body of its request as `Spec`.
    A service's step may have the `RegistryAuth` and the `NewImage` that its request would carry.

    The response has one result per step, with an `Error` if the step would be rejected. For an
    accepted service, it has the fields of a dry run: the `Spec` that would be stored, `Warnings`,
    `StopsParent` and `LoosensAccess`. It also has the `Nodes` that its tasks may get, the
    `BindSources` that they need, and why a task would be `Unplaced`, with its `Reason`. It
    `HasOtherLogin` if its stored credentials are not those of the step, `IsImageLocal` if its image
    was loaded or built, and `ClosesPorts` if even an equal spec would make its ports follow a
    firewall that denies them.
    """
    body = Fields(await read_body_untrusted(request.clone(client_max_size=TRIAL_BYTES_MAX)))
    images = await read_local_names(backend.images)
    before = await fresh_snapshot(backend)
    forecast = Forecast(before, backend.now(), backend.rng)
    results: list[Json] = []
    services: dict[ServiceId, Json] = {}
    peers = [it.text("Name") for it in body.items("Steps") if it.text("Kind") == "service"]
    for step in body.items("Steps"):
        result: Json = {}
        try:
            if step.text("Kind") == "service":
                service_id, result = await _try_service(
                    backend, forecast, step, before, peers, images=images
                )
                services[service_id] = result
            else:
                _try_object(backend, forecast, step, body.text("Stack"))
        except ClusterError as error:
            result = {"Error": str(error)}
            if step.text("Kind") != "service" and step.text("Action") == "create":
                substitute = Fields({**step.raw(), "Spec": placeholder(step.text("Name"))})
                with suppress(ClusterError):  # the name itself may be invalid
                    _try_object(backend, forecast, substitute, body.text("Stack"))
        results.append(result)
        forecast.advance(services)
        await asyncio.sleep(0)  # a pass blocks the event loop
    for _ in range(ROUNDS_MAX):
        if not forecast.advance(services):
            break
        await asyncio.sleep(0)
    for service_id, result in services.items():
        if service := forecast.snapshot.services.get(service_id):
            result.update(_prediction(forecast, service, before))
    return json_response(results)


def _try_object(backend: StoreAndLocal, forecast: Forecast, step: Fields, stack: str) -> None:
    """Create a network, secret or config, or replace the content of a secret or config."""
    changes = _object_changes(backend, forecast.snapshot, step, stack)
    checked_command(changes, forecast.snapshot.level)
    forecast.commit(changes)


def _object_changes(
    backend: StoreAndLocal, snapshot: Snapshot, step: Fields, stack: str
) -> list[Change]:
    body = step.fields("Spec").raw()
    now = backend.now()
    if step.text("Kind") == "network":
        return [PutNetwork(new_network(backend, body, snapshot))]
    if step.text("Kind") not in tuple(FileKind):
        raise InvalidArgumentError(
            f"invalid Kind {step.text('Kind')!r}: expected network, secret, config or service"
        )
    kind = FileKind(step.text("Kind"))
    new = new_file(backend, kind, read_file_spec(kind, body), snapshot)
    retired_secrets.check_content(snapshot, new)
    check_new_secret(new, snapshot, now)
    if step.text("Action") == "create":
        check_file_name(new.name)
        return [PutFile(new)]
    old = find_file(snapshot, kind, new.name)
    return rotation.update(snapshot, old, new, now, stack)


async def _try_service(
    backend: StoreLocalAndRemote,
    forecast: Forecast,
    step: Fields,
    before: Snapshot,
    peers: list[str],
    *,
    images: LocalNames,
) -> tuple[ServiceId, Json]:
    """Create, update or remove a service, and return its ID and its result."""
    snapshot = forecast.snapshot
    body = step.fields("Spec")
    action = step.text("Action")
    container = body.fields("TaskTemplate").fields("ContainerSpec")
    for kind in FileKind:  # the client cannot know the IDs of new versions
        for reference in container.items(f"{kind.title()}s"):
            name = reference.text(f"{kind.title()}Name")
            reference.raw()[f"{kind.title()}ID"] = find_file(snapshot, kind, name).id
    service = None if action == "create" else find_service(snapshot, step.text("Name"))
    if service is None:
        subject: Service | Update = read_new_service(backend, body.raw())
    elif action == "update":
        subject = Update(service=service.id, version=service.meta.version, body=body.raw())
    else:
        forecast.commit([DeleteService(service.id)] if action == "remove" else [])
        return service.id, {}
    auth = step.text("RegistryAuth")
    request = ServiceRequest(
        subject=subject,
        images=images,
        auth=auth,
        peers=peers,
        committed=before,
        # COMPAT(0.6): its client sends no such field, and decides about images itself.
        is_image_requested=step.raw().get("NewImage") is not False,
    )
    change = request.change(snapshot, backend.now())
    spec = change.service.spec
    view = spec_view(spec)
    result: Json = {"Spec": view, **consent_fields(spec, snapshot)}
    result["IsImageLocal"] = spec.task.is_image_local
    result["HasOtherLogin"] = service is not None and auth not in (
        "",
        service.spec.task.registry_auth,
    )
    closes_ports = service is not None and bypasses_firewall(service, snapshot)
    result["ClosesPorts"] = closes_ports and change.service.follows_firewall
    if service is not None and view == spec_view(service.spec) and not result["ClosesPorts"]:
        return service.id, result  # the client will send no update
    check_spec(spec, change.service.id, _without_updates(snapshot, before), backend.now())
    admission = await admit_service(backend, request, snapshot, is_dry_run=True)
    changes, result["Warnings"] = admission.decide(snapshot)
    checked_command(changes, before.level)
    for it in changes:
        if isinstance(it, PutService):
            forecast.put_service(it)
        else:
            forecast.commit([it])
    # The ID of a network that exists only in the trial would mean nothing to the user.
    new_networks = snapshot.networks.keys() - before.networks.keys()
    names = {str(it): snapshot.networks[it].spec.name for it in new_networks}
    replace_network_targets(view, lambda target: names.get(target, target))
    return change.service.id, result


def _without_updates(snapshot: Snapshot, before: Snapshot) -> Snapshot:
    """Return the trial's state, but with its remaining services as they were `before`.

    Stages can reorder updates, so a service cannot count on a port or hostname that another frees.
    """
    remaining = {it.spec.name for it in snapshot.services.values()}
    services = {it.id: it for it in before.services.values() if it.spec.name in remaining}
    return replace(snapshot, services=services)


def _prediction(forecast: Forecast, service: Service, before: Snapshot) -> Json:
    sources = [
        mount.source
        for mount in service.spec.task.mounts
        if mount.kind is MountKind.BIND and not (mount.creates_source or is_template(mount.source))
        # The node provides these paths itself.
        if not (is_engine_socket(mount) or PurePosixPath(mount.source).is_relative_to(DOCKER_ROOT))
    ]
    nodes = forecast.nodes(service.id) | _alternative_nodes(service.spec, before)
    error, reason = forecast.placement_error(service)
    return {
        "Unplaced": error,
        "Reason": reason.value,
        "Nodes": {it: node_name(forecast.snapshot.nodes[it]) for it in sorted(nodes)},
        "BindSources": sources,
    }


def _alternative_nodes(spec: ServiceSpec, snapshot: Snapshot) -> set[NodeId]:
    """Return the nodes that the real scheduler may choose instead, as it breaks ties at random."""
    volumes = [*(it.source for it in spec.task.mounts), *spec.settings.near_volumes]
    if not spec.replicas or any(bindings_of(snapshot, it) for it in volumes):
        return set()
    active = (it for it in snapshot.nodes.values() if it.spec.availability is Availability.ACTIVE)
    usable = filter(can_start_tasks, active)
    return {it.id for it in usable if meets(it, spec.task.placement.constraints)}
