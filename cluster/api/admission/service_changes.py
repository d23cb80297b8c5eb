"""Validates requests for services, and turns them into changes of the cluster state.

Nothing is committed here, so real requests, dry runs and a stack's trial share these checks.
"""

from dataclasses import replace

from cluster.api.admission import retired_secrets
from cluster.api.admission.bound_data import check_bound_data, unmounted_volume_warnings
from cluster.api.admission.capacity import PORT_ENTRIES_MAX, check_capacity
from cluster.api.admission.egress_checks import check_egress, check_running_tasks
from cluster.api.admission.hostnames import certificate_warnings, check_hostnames
from cluster.api.admission.http_routing import routing_warnings
from cluster.api.admission.ineffective_settings import requires_limits
from cluster.api.admission.moved_tags import has_data
from cluster.api.admission.port_checks import check_reachable, port_warnings
from cluster.api.admission.rotation import check_reference_names
from cluster.api.admission.service_warnings import (
    access_warnings,
    capability_warnings,
    socket_warnings,
    socketcall_warnings,
    trust_warnings,
)
from cluster.api.admission.shared_names import shared_name_warnings
from cluster.api.admission.tls_checks import admission_warnings
from cluster.api.admission.unusable_values import check_usable
from cluster.api.admission.volume_checks import (
    interruption_warnings,
    split_volume_warnings,
    update_order_warnings,
)
from cluster.api.backend.interfaces import StoreAndLocal
from cluster.api.backend.node_context import EngineInfo
from cluster.api.http.lookup import find_network
from cluster.api.local_images.grants import unpinned_warnings
from cluster.api.local_images.pinning import local_image_warnings, with_local_image
from cluster.api.local_images.tags import LocalNames
from cluster.control.admission import check_ports
from cluster.control.constraints import parse_constraints
from cluster.formats.engine_api.fields import Json, as_object
from cluster.formats.engine_api.ignored_settings import ignored_setting_warnings
from cluster.formats.engine_api.service_spec import (
    read_service_spec,
    with_network_ids,
    with_port_ranges,
)
from cluster.formats.engine_api.traefik import with_traefik_stop_delay
from cluster.formats.images.reference import is_same_registry
from cluster.model.access import loosened
from cluster.model.errors import (
    ConflictError,
    FailedPreconditionError,
    InvalidArgumentError,
    UnimplementedError,
)
from cluster.model.ids import Meta, ServiceId, is_same_name, new_id
from cluster.model.label_names import SCHEDULE_LABEL, STACK_LABEL
from cluster.model.protocol_level import LEVEL
from cluster.model.service import (
    HOST_FIREWALLS,
    Service,
    ServiceSpec,
    UpdateState,
    UpdateStatus,
    check_label_requirements,
    differs_only_in_update_settings,
    with_order_of,
)
from cluster.model.volume import exclusive_sources
from cluster.state.changes import ABSENT, PutService
from cluster.state.firewall import follows_firewall
from cluster.state.ports import check_ingress
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS


def read_new_service(backend: StoreAndLocal, body: Json) -> Service:
    """Parse the spec of a new service in Docker's JSON, and give the service a random ID.

    Raises:
        ClusterError: If the spec is invalid.
    """
    service_id = ServiceId(new_id(backend.rng))
    name = next((key for key in body if key.lower() == "name"), "Name")
    if not body.get(name):
        body[name] = f"service-{service_id[:8]}"
    return Service(id=service_id, spec=read_service_spec(body))


def create_change(
    requested: Service, snapshot: Snapshot, now: float, images: LocalNames, auth: str = ""
) -> PutService:
    """Validate a result of `read_new_service`, and return its change. See `update_change`."""
    spec = with_local_image(_resolve(requested.spec, snapshot), snapshot, images)
    spec = _with_auth(spec, auth or _parent_auth(spec, snapshot))
    check_spec(spec, requested.id, snapshot, now)
    service = Service(
        id=requested.id,
        spec=spec,
        meta=Meta(created_at=now, updated_at=now),
        follows_firewall=snapshot.level >= HOST_FIREWALLS.level,
        requires_limits=requires_limits(spec, snapshot),
    )
    check_bound_data(service, snapshot)
    return PutService(service, expect=ABSENT)


def update_change(
    service: Service,
    body: Json | None,
    snapshot: Snapshot,
    now: float,
    *,
    auth: str = "",
    auth_from: str = "",
    images: LocalNames | None = None,
    is_edit: bool = False,
) -> PutService:
    """Validate a service update or rollback, and return the change that applies it.

    Args:
        service: The service to update.
        body: The new spec in Docker's JSON, or None to roll back to the previous spec.
        snapshot: The cluster state.
        now: Current Unix time in seconds.
        auth: New `X-Registry-Auth` credentials. If empty, existing credentials are kept.
        auth_from: Source of the kept credentials: `spec` (the default) or `previous-spec`.
        images: The local images in this manager's store, where names are also looked up.
        is_edit: Whether the request comes from `service update`.

    Raises:
        ClusterError: If the spec is invalid or conflicts with the cluster state.
    """
    if body is None:
        spec = _previous(service)
        _check_rollback(service.spec, spec, snapshot)
    else:
        spec = _resolve(read_service_spec(body), snapshot)
        spec = with_traefik_stop_delay(spec, service.spec.replicas)
        if not _keeps_pulled_image(service, spec, snapshot):
            spec = with_local_image(spec, snapshot, images or {})
        spec = replace(spec, task=with_order_of(service.spec.task, spec.task))
        spec = _with_auth(spec, auth or _kept_auth(service, auth_from, spec.task.image))
    _check_unchangeable(service.spec, spec)
    check_spec(spec, service.id, snapshot, now)
    if body is not None:  # a rollback to a stricter spec must remain possible
        tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS)
        check_running_tasks(service.spec, spec, tasks.values())
    # Neither promoting a canary nor renewing a login may lose the rollback target.
    keeps_target = body is not None and (
        differs_only_in_update_settings(service.spec, spec)
        or _differs_only_in_login(service.spec, spec)
    )
    has_rollout = body is None and not spec.mode.is_job  # nothing would complete a job's status
    may_deploy = body is not None and (is_edit or _is_from_stack_file(body, spec))
    follows = follows_firewall(service, spec, may_deploy=may_deploy)
    is_same_work = (spec.task, spec.replicas) == (service.spec.task, service.spec.replicas)
    changed = replace(
        service,
        spec=spec,
        previous_spec=(keeps_target and service.previous_spec) or service.spec,
        rebalance=None,
        starts_completed=service.starts_completed and is_same_work,
        update_status=_requested_rollback(now) if has_rollout else None,
        meta=replace(service.meta, updated_at=now),
        follows_firewall=snapshot.level >= HOST_FIREWALLS.level and follows,
    )
    check_bound_data(changed, snapshot, is_rollback=body is None)
    return PutService(changed, expect=service.meta.version)


def _is_from_stack_file(body: Json, spec: ServiceSpec) -> bool:
    """Tell `docker stack deploy` from `docker service scale`, which returns the stored defaults."""
    return STACK_LABEL in spec.labels and "Runtime" not in (
        as_object(body.get("TaskTemplate")) or {}
    )


def consent_fields(spec: ServiceSpec, snapshot: Snapshot) -> Json:
    """Return the effects of storing a spec for which a client needs the user's consent.

    The fields are always present, because a client takes a missing one for an unknown risk.
    """
    current = _current_spec(spec, snapshot)
    stored = (it for it in snapshot.services.values() if it.spec.name == spec.name)
    return {
        "HasData": any(has_data(it, snapshot) for it in stored),
        "StopsParent": bool(spec.settings.job_of and exclusive_sources(spec.task, spec.settings)),
        "LoosensAccess": [] if current is None else loosened(current, spec),
    }


def spec_warnings(spec: ServiceSpec, snapshot: Snapshot, facts: EngineInfo) -> list[str]:
    """Return a valid spec's warnings, given the earlier state."""
    current = _current_spec(spec, snapshot)
    return [
        *ignored_setting_warnings(spec),
        *socket_warnings(spec.task),
        *trust_warnings(spec.task),
        *update_order_warnings(spec),
        *socketcall_warnings(spec),
        *access_warnings(spec, snapshot),
        *shared_name_warnings(spec, current, snapshot),
        *split_volume_warnings(spec, snapshot),
        *interruption_warnings(spec),
        *unmounted_volume_warnings(spec, snapshot),
        *capability_warnings(spec, snapshot, facts),
        *certificate_warnings(spec, snapshot),
        *routing_warnings(spec, snapshot),
        *unpinned_warnings(spec, current),
        *local_image_warnings(spec, current),
        *admission_warnings([spec], snapshot),
        *port_warnings(spec, current, snapshot),
    ]


def _current_spec(spec: ServiceSpec, snapshot: Snapshot) -> ServiceSpec | None:
    """Return the spec that `spec` replaces, or None if the service is new."""
    return next((it.spec for it in snapshot.services.values() if it.spec.name == spec.name), None)


def _keeps_pulled_image(service: Service, new: ServiceSpec, snapshot: Snapshot) -> bool:
    """Return whether a service with data names the same image from a registry as before.

    If that is a tag, an upload may have taken it since. An update that does not ask for the upload,
    such as a change of the replica count, must not switch the service to it.
    """
    old = service.spec.task
    return new.task.image == old.image and not old.is_image_local and has_data(service, snapshot)


def _differs_only_in_login(old: ServiceSpec, new: ServiceSpec) -> bool:
    # The equality of specs ignores their credentials.
    is_same = replace(new, docker=old.docker) == old
    return is_same and new.task.registry_auth != old.task.registry_auth


def _previous(service: Service) -> ServiceSpec:
    if service.previous_spec is None:
        raise FailedPreconditionError(f"service {service.id} does not have a previous spec")
    return service.previous_spec


def _check_rollback(current: ServiceSpec, previous: ServiceSpec, snapshot: Snapshot) -> None:
    """Check that a rollback, which does not show what it restores, undoes no protection."""
    retired_secrets.check_rollback(snapshot, current, previous)
    if subjects := loosened(current, previous):
        raise FailedPreconditionError(
            f"the rollback would lift a restriction: {', '.join(subjects)} would allow connections "
            "that are now denied. To lift it, change its label with `service update --label-add` "
            "or `--label-rm`, or deploy the earlier stack file"
        )


def _requested_rollback(now: float) -> UpdateStatus:
    return UpdateStatus(UpdateState.ROLLBACK_STARTED, now, "manually requested rollback")


def _with_auth(spec: ServiceSpec, auth: str) -> ServiceSpec:
    """Return the spec with the registry credentials that nodes use to pull its image."""
    return replace(spec, task=replace(spec.task, registry_auth=auth))


def _parent_auth(spec: ServiceSpec, snapshot: Snapshot) -> str:
    """Return the credentials of a derived job's parent, which the API never shows to clients."""
    parents = (it for it in snapshot.services.values() if it.spec.name == spec.settings.job_of)
    return next((_kept_auth(it, "spec", spec.task.image) for it in parents), "")


def _kept_auth(service: Service, source: str, image: str) -> str:
    """Return the credentials of the spec named by `source`, unless the registry has changed."""
    match source:
        case "" | "spec":
            kept = service.spec.task
        case "previous-spec":
            kept = _previous(service).task
        case _:
            raise InvalidArgumentError(f"unsupported registryAuthFrom value {source!r}")
    return kept.registry_auth if is_same_registry(kept.image, image) else ""


def _resolve(spec: ServiceSpec, snapshot: Snapshot) -> ServiceSpec:
    """Replace the network names in a spec with IDs, and adapt it to the protocol level.

    Raises:
        NotFoundError: If a network does not exist.
        InvalidArgumentError: If a network is listed twice or is the ingress network.
    """
    networks = {str(a.target): find_network(snapshot, a.target) for a in spec.task.networks}
    for network in networks.values():
        if network.spec.ingress:
            raise InvalidArgumentError(
                "rpc error: code = InvalidArgument desc = Service cannot be explicitly attached "
                f'to the ingress network "{network.spec.name}"'
            )
    targets = [networks[str(a.target)].id for a in spec.task.networks]
    if len(targets) != len(set(targets)):
        raise InvalidArgumentError("invalid networks: the same network is listed more than once")
    spec = with_network_ids(spec, {name: network.id for name, network in networks.items()})
    current = _current_spec(spec, snapshot)
    if current is not None and current.ports == spec.ports:
        return spec  # an earlier release stored each port, and another form would be a change
    # COMPAT(0.6): that release reads only single ports. Too many fail with "finish the upgrade".
    if 0 < snapshot.level < LEVEL and len(spec.ports) <= PORT_ENTRIES_MAX:
        return spec
    return with_port_ranges(spec)


def check_spec(
    spec: ServiceSpec,
    service_id: ServiceId,
    snapshot: Snapshot,
    now: float,
) -> None:
    """Raise an error if a spec conflicts with the cluster state."""
    parse_constraints(spec.task.placement.constraints)
    check_label_requirements(spec, has_overlay=bool(spec.task.networks))
    check_egress(spec)
    check_reference_names(spec, service_id, snapshot)
    for other in snapshot.services.values():
        if is_same_name(other.spec.name, spec.name) and other.id != service_id:
            raise ConflictError(
                "rpc error: code = AlreadyExists desc = name conflicts with an existing object: "
                f"service {other.spec.name} already exists"
            )
    current = _current_spec(spec, snapshot)
    check_usable(spec.task, None if current is None else current.task)
    check_capacity(spec, service_id, snapshot)
    check_ingress(spec, snapshot)
    check_reachable(spec, current, snapshot)
    try:
        check_ports(spec, snapshot, service_id)
    except FailedPreconditionError as error:
        raise InvalidArgumentError(f"rpc error: code = InvalidArgument desc = {error}") from None
    check_hostnames(spec, service_id, snapshot, now)


def _check_unchangeable(old: ServiceSpec, new: ServiceSpec) -> None:
    if old.name != new.name:
        raise UnimplementedError(
            "rpc error: code = Unimplemented desc = renaming services is not supported"
        )
    if old.mode is not new.mode:
        raise UnimplementedError(
            "rpc error: code = Unimplemented desc = service mode change is not allowed"
        )
    if old.is_scheduled != new.is_scheduled:
        raise InvalidArgumentError(
            f"the label {SCHEDULE_LABEL} cannot be added to or removed from an existing job: use "
            f"`hivewire service rm {old.name}` first. To pause a schedule, set it to `manual`"
        )
