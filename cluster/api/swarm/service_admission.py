"""Admits a request to create, update or roll back a service.

Invariant: `admit_service` is the only list of a service's checks. The routes, their dry runs and a
stack's trial all call it, so they refuse the same requests, whichever client sends them.

A check that needs only the cluster state belongs in `ServiceRequest.change`, which runs again on
the state that the request commits on. A check that asks nodes or a registry runs once.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from cluster.api.admission import retired_secrets
from cluster.api.admission.bound_data import HiddenDataError
from cluster.api.admission.egress_checks import running_task_warnings
from cluster.api.admission.ineffective_settings import check_effects
from cluster.api.admission.moved_tags import check_moved_tag
from cluster.api.admission.port_checks import check_addresses_are_kept
from cluster.api.admission.renamed_services import check_renamed, with_deployment
from cluster.api.admission.restored_tasks import (
    COMPLETED_WARNING,
    TRIAL_WARNING,
    image_at_completion,
    starts_completed,
)
from cluster.api.admission.service_changes import create_change, spec_warnings, update_change
from cluster.api.admission.service_warnings import rollback_warnings
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.http.lookup import find_service
from cluster.api.http.request import check_version
from cluster.api.local_images.grants import LoginResult, verify_login, with_grants
from cluster.api.local_images.pinning import check_reserved
from cluster.api.local_images.tags import LocalNames
from cluster.api.swarm.anonymous_volumes import check_anonymous_volumes
from cluster.api.swarm.existing_volumes import are_missing, find_existing_volumes, unclaimed_volumes
from cluster.formats.engine_api.fields import Json
from cluster.model.errors import FailedPreconditionError
from cluster.model.service import Service
from cluster.state.changes import Change, PutService, PutVolumeBinding, RelabelFile
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.store.committer import Decision


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """The request for an existing service."""

    service: str
    """Its name or ID."""
    version: int
    body: Json | None
    """The new spec in Docker's JSON, or None to roll back."""
    auth_from: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceRequest:
    """A request for one service, from a route or from a step of a trial."""

    subject: Service | Update
    """The result of `read_new_service`, or an update."""
    images: LocalNames
    """The local images in this manager's store."""
    auth: str = ""
    peers: Sequence[str] = ()
    """The names of all services in the stack deployment that sent the request."""
    listed_at: int | None = None
    """The Raft index at which the `docker stack deploy` that sent it has listed the services."""
    is_edit: bool = False
    """Whether a user edits the stored spec, as with `service update`, and so asks for each change.

    Any other spec may come from a stack file, which can be outdated or name a tag that has moved.
    """
    is_image_requested: bool = False
    """Whether the user asks for the spec's image, although the request is no edit."""
    follows_image: bool = False
    """Whether its stack file has a one-off task run for each new image."""
    committed: Snapshot | None = None
    """In a trial, the state before its first step."""

    @property
    def is_rollback(self) -> bool:
        """Whether it restores the service's previous spec."""
        return isinstance(self.subject, Update) and self.subject.body is None

    def change(self, snapshot: Snapshot, now: float) -> PutService:
        """Run the checks that need only the cluster state, and return the service's change.

        Raises:
            ClusterError: If a check refuses the request.
        """
        subject = self.subject
        if isinstance(subject, Service):
            change = create_change(subject, snapshot, now, self.images, self.auth)
            check_renamed(change.service, snapshot, self.peers)
        else:
            current = find_service(snapshot, subject.service)
            check_version(current.meta, subject.version)
            change = update_change(
                current,
                subject.body,
                snapshot,
                now,
                auth=self.auth,
                auth_from=subject.auth_from,
                images=self.images,
                is_edit=self.is_edit,
            )
        if self.is_rollback:
            return change
        stored = snapshot.services.get(change.service.id)
        image = change.service.spec.task.image
        may_be_built = self.committed is not None and self.is_image_requested  # after this trial
        if not may_be_built and (stored is None or stored.spec.task.image != image):
            check_reserved(image, snapshot)
        retired_secrets.check_versions(snapshot, change.service)
        if not self.is_edit:
            retired_secrets.check_switch(snapshot, change.service, self.committed or snapshot)
        if stored is not None and not (self.is_edit or self.peers):
            check_addresses_are_kept(stored.spec, change.service.spec)
        if not (self.is_edit or self.is_image_requested):
            check_moved_tag(change.service, snapshot, self.peers)
        if stored is None or self.peers or self.listed_at is not None:
            return replace(
                change, service=with_deployment(change.service, snapshot, self.listed_at)
            )
        return change


@dataclass(frozen=True, slots=True, kw_only=True)
class Admission:
    """An accepted request, with the answers of the nodes and the registry."""

    request: ServiceRequest
    service: Service
    """The service as the first check has left it."""
    warnings: list[str]
    now: float
    login: LoginResult | None
    bindings: Sequence[PutVolumeBinding]
    """The bindings of the volumes that existed before the service."""

    def decide(self, latest: Snapshot) -> Decision[list[str]]:
        """Return the request's transaction for a later state, and all its warnings.

        Raises:
            ClusterError: If that state refuses the request.
        """
        change = self.request.change(latest, self.now)
        granted, login_warnings = with_grants(latest, change.service, self.login)
        # A volume may have been restored or used elsewhere since the nodes answered.
        unclaimed = unclaimed_volumes(granted.spec, latest)
        bindings = [it for it in self.bindings if it.binding.volume in unclaimed]
        warnings = self.warnings + login_warnings
        if isinstance(self.request.subject, Service) and image_at_completion(granted.spec, latest):
            if self.request.committed is not None:
                # A trial does not know the digests of builds, so it assumes that each task runs.
                warnings.append(TRIAL_WARNING)
            elif starts_completed(granted.spec, latest, follows_image=self.request.follows_image):
                granted = replace(granted, starts_completed=True)
                warnings.append(COMPLETED_WARNING.format(granted.spec.name))
        secrets: list[RelabelFile] = []
        # A rollback undoes a whole update, which the next deployment may repeat with a fix.
        if not self.request.is_rollback:
            secrets = retired_secrets.retire_by_path(latest, granted, self.now)
        changes: list[Change] = [*bindings, *secrets, replace(change, service=granted)]
        return changes, warnings


async def admit_service(
    backend: StoreLocalAndRemote, request: ServiceRequest, snapshot: Snapshot, *, is_dry_run: bool
) -> Admission:
    """Run every check of a request against `snapshot`, and change nothing.

    Args:
        backend: This node.
        request: The request.
        snapshot: The cluster state, or a trial's copy of it.
        is_dry_run: Whether the result will not be committed. The registry is then asked only if
            its answer can refuse the request.

    Raises:
        ClusterError: If a check refuses the request.
    """
    now = backend.now()
    try:
        service = request.change(snapshot, now).service
    except HiddenDataError as error:
        # A missing volume never ends a binding, but it cannot be mounted or copied either.
        is_missing = await are_missing(backend, error.bindings, snapshot)
        raise FailedPreconditionError(error.if_missing if is_missing else str(error)) from None
    spec = service.spec
    if not request.is_rollback:
        check_effects(service, snapshot, backend.engine_info())
    warnings = spec_warnings(spec, snapshot, backend.engine_info())
    stored = snapshot.services.get(service.id)
    if stored and request.is_rollback:
        tasks = snapshot.tasks.by_service.get(stored.id, NO_TASKS).values()
        warnings += rollback_warnings(stored.spec, spec)
        warnings += running_task_warnings(stored.spec, spec, tasks)
    await check_anonymous_volumes(backend, stored, spec, snapshot)
    login = await verify_login(
        backend.images.registry,
        snapshot,
        service,
        has_login=bool(request.auth),
        is_dry_run=is_dry_run,
    )
    with_grants(snapshot, service, login)
    bindings, volume_warnings = await find_existing_volumes(backend, spec, snapshot)
    return Admission(
        request=request,
        service=service,
        warnings=warnings + volume_warnings,
        now=now,
        login=login,
        bindings=bindings,
    )
