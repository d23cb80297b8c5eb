"""The `/hivewire/stack-restores` routes: the plan of a restore, its upload, and its state.

The request with the archive ends with the commit. The leader performs the other steps.

Invariant: until the commit, only staging directories and untagged images have been written.
Source: `docs/design/volumes.md`.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256

import msgspec
from aiohttp import web

from cluster.aio.task_group import ungrouped
from cluster.aio.waiting import poll_until
from cluster.api.admin.restore_copies import CopyRequest, Target, request_check
from cluster.api.admin.restore_images import load_image, pull_images, with_images
from cluster.api.admin.restore_upload import Sink, StackUpload, kept_suffix
from cluster.api.backend.interfaces import StoreAndRemote, StoreLocalAndRemote
from cluster.api.backend.transfers import long_transfer
from cluster.api.http.lookup import find_node
from cluster.api.http.node_client import NodeApi
from cluster.api.http.request import fresh_snapshot, json_response, query_flag
from cluster.api.http.routes import RouteTable
from cluster.api.http.streaming import while_connected
from cluster.api.local_images.tags import read_local_names
from cluster.control.bindings.host_paths import is_within
from cluster.control.restores.naming import refusal
from cluster.control.restores.plan import (
    ForeignUse,
    RestoreOptions,
    RestorePlan,
    UsedStorage,
    check_located,
    foreign_storage,
    foreign_use,
    plan_restore,
)
from cluster.control.restores.steps import LEASE_S, absent_nodes, describe_wait
from cluster.formats.volumes.driver import check_name
from cluster.formats.volumes.stack_archive import StackManifest, Stream
from cluster.model.errors import ClusterError, ConflictError, NotFoundError, UnavailableError
from cluster.model.ids import NodeId, new_id
from cluster.model.protocol_level import check_features
from cluster.model.restore import Restore, RestoredCopy, RestorePhase
from cluster.state.changes import AdvanceRestore, BeginRestore, Change, RestoreStep
from cluster.state.snapshot import Snapshot
from cluster.store.committer import Decision

logger = logging.getLogger(__name__)

RESTORES_PATH = "/hivewire/stack-restores"
RENEW_PERIOD_S = LEASE_S / 20
EARLIER_WAIT_S = 60.0
"""The longest time for which a plan waits for an earlier restore of its stack."""
_POLL_S = 0.2
_CHANGED = "the stack, its nodes or other stacks' storage have changed meanwhile. Try again"

routes = RouteTable()


@dataclass(frozen=True, slots=True)
class _Survey:
    """A plan, and what its nodes have in the place of each copy."""

    manifest: StackManifest
    options: RestoreOptions
    plan: RestorePlan
    targets: dict[int, Target]

    @property
    def copies(self) -> tuple[RestoredCopy, ...]:
        """The copies of the plan, at the places that their nodes have found."""
        return tuple(
            replace(copy, resolved_path=found.resolved_path, is_mount_point=found.is_mount_point)
            for copy, found in zip(self.plan.copies, self.targets.values(), strict=True)
        )

    @property
    def fingerprint(self) -> str:
        """A digest of everything to which the user agrees."""
        places = [(it.number, it.volume, it.node) for it in self.plan.copies]
        targets = list(self.targets.values())
        agreed = (self.manifest, self.options.stack, places, self.plan.images, targets)
        return sha256(msgspec.json.encode(agreed, order="sorted")).hexdigest()


@routes.post(RESTORES_PATH + "/plan")
@long_transfer
async def show_plan(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Respond with the plan for the archive whose start, with the manifest, is the request body.

    The query parameters are `stack`, `keep-images`, and the JSON arrays `exclude` and `nodes`.

    Raises:
        ConflictError: If the restore would be refused.
    """
    try:
        manifest = await StackUpload(request).manifest()
        await _wait_for_earlier(backend, request.query.get("stack", ""))
        survey = await _survey(backend, request, manifest)
    except ClusterError as error:
        raise _failure(request, error) from error
    plan = survey.plan
    copies = [
        {
            "Name": copy.local_name,
            "ResolvedPath": survey.targets[copy.number].resolved_path,
            "Exists": survey.targets[copy.number].exists,
            "Node": copy.bindings[0].node_name,
            "Owners": [it.owner if it.slot else it.service for it in copy.bindings],
            "Size": manifest.volumes[copy.number].size_bytes,
        }
        for copy in plan.copies
    ]
    return json_response(
        {
            "Fingerprint": survey.fingerprint,
            "Stack": manifest.stack,
            "ExportedAt": manifest.exported_at,
            "Copies": copies,
            "Stages": [{"Services": it} for it in plan.stages],
            "Images": plan.images,
            "UnmountedPaths": plan.unmounted_paths,
            "Notes": plan.notes,
        }
    )


@routes.post(RESTORES_PATH)
@long_transfer
async def restore_stack(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Unpack the archive in the request body on the nodes, and commit its restore.

    The query parameters are those of `show_plan`, its fingerprint as `plan`, and the JSON array
    `paths` with the host paths to which the user agrees. The response has the restore's `ID`, and
    `Kept`, the places at which the replaced data will be.

    Raises:
        ConflictError: If the restore is refused, or fails before its commit.
        UnavailableError: If it is not known whether the commit has succeeded.
    """
    upload = StackUpload(request)
    try:
        survey = await _survey(backend, request, await upload.manifest())
        if survey.fingerprint != request.query.get("plan"):
            raise ConflictError("the cluster has changed since the plan was shown. Try again")
        for path in sorted(set(survey.plan.unmounted_paths) - _texts(request, "paths")):
            raise ConflictError(
                f"only the archive names the host path {path}. To replace it, add --path {path}"
            )
    except ClusterError as error:
        raise _failure(request, error) from error
    restore = _new_restore(backend, survey)
    try:
        await _stage_and_commit(backend, request, upload, survey, restore)
    except ClusterError as error:
        logger.warning("stack restore failed: stack=%s error=%s", restore.stack, error)
        if isinstance(error, _UnconfirmedError):
            raise
        raise _failure(request, error) from error
    logger.info("stack restore committed: stack=%s id=%s", restore.stack, restore.id)
    kept = [
        {"Name": CopyRequest.of(restore, copy).kept, "Node": copy.bindings[0].node_name}
        for copy in restore.copies
        if survey.targets[copy.number].exists and not copy.is_nested
    ]
    return json_response({"ID": restore.id, "Kept": kept})


@routes.get(RESTORES_PATH + "/{id}")
async def inspect(backend: StoreAndRemote, request: web.Request) -> web.Response:
    """Respond with a restore's `Phase`, its `Status` for display, and its last `Error`.

    Raises:
        NotFoundError: If it has ended, and many other restores have ended since.
    """
    snapshot = await fresh_snapshot(backend)
    restore = snapshot.restores.get(request.match_info["id"])
    if restore is None:
        raise NotFoundError(f"restore {request.match_info['id']} not found")
    status = describe_wait(snapshot, restore)
    return json_response({"Phase": restore.phase, "Status": status, "Error": restore.error})


class _UnconfirmedError(UnavailableError):
    """The commit of a restore may or may not have taken effect."""


def _failure(request: web.Request, error: ClusterError) -> ConflictError:
    stack = request.query.get("stack", "")
    return ConflictError(f"failed to restore stack {stack}: {error}\nNothing was changed.")


def _texts(request: web.Request, parameter: str) -> frozenset[str]:
    try:
        return msgspec.json.decode(request.query.get(parameter, "[]"), type=frozenset[str])
    except msgspec.MsgspecError as error:
        raise ConflictError(f"invalid parameter {parameter}: {error}") from error


async def _wait_for_earlier(backend: StoreAndRemote, stack: str) -> None:
    """Wait while an earlier restore of the stack could outdate a plan by replacing data.

    One that is stuck is not awaited, because a new restore is the remedy.
    """

    def is_settled() -> bool:
        snapshot = backend.snapshot()
        earlier = (it for it in snapshot.restores.values() if it.stack == stack and it.is_replacing)
        return all(it.error or absent_nodes(snapshot, it) for it in earlier)

    await fresh_snapshot(backend)
    await poll_until(is_settled, EARLIER_WAIT_S, _POLL_S)


async def _survey(
    backend: StoreLocalAndRemote, request: web.Request, manifest: StackManifest
) -> _Survey:
    snapshot = await fresh_snapshot(backend)
    check_features(AdvanceRestore("", RestoreStep.COMMIT), snapshot.level)
    options = RestoreOptions(
        request.query.get("stack", ""),
        _texts(request, "exclude"),
        frozenset(find_node(snapshot, it).id for it in _texts(request, "nodes")),
        keeps_images=query_flag(request, "keep-images"),
    )
    check_name(f"{options.stack}_")
    plan = plan_restore(snapshot, manifest, options, backend.now())
    needed_bytes = Counter[NodeId]()
    targets: dict[int, Target] = {}
    for copy in plan.copies:
        size_bytes = manifest.volumes[copy.number].size_bytes
        if not copy.is_host_path:  # the volumes of a node share one disk
            needed_bytes[copy.node] += size_bytes
            size_bytes = needed_bytes[copy.node]
        node = NodeApi(backend, snapshot.nodes[copy.node])
        targets[copy.number] = await _check_copy(node, manifest, copy, size_bytes)
    survey = _Survey(manifest, options, plan, targets)
    for copy, cause in _conflicts(survey):
        raise refusal(manifest.volumes[copy.number], cause)
    check_located(snapshot, manifest, options.stack, replace(plan, copies=survey.copies))
    await _check_foreign_storage(backend, snapshot, survey)
    return survey


async def _check_copy(
    node: NodeApi,
    manifest: StackManifest,
    copy: RestoredCopy,
    size_bytes: int = 0,
    others: Sequence[UsedStorage] = (),
) -> Target:
    try:
        return await request_check(node, copy.host_path or copy.local_name, size_bytes, others)
    except ConflictError as error:
        raise refusal(manifest.volumes[copy.number], str(error)) from error


async def _check_foreign_storage(
    backend: StoreLocalAndRemote, snapshot: Snapshot, survey: _Survey
) -> dict[int, dict[UsedStorage, ForeignUse]]:
    """Have the nodes compare the copies with their `foreign_storage`, and return that."""
    manifest, stack = survey.manifest, survey.options.stack
    foreign = foreign_storage(snapshot, manifest, stack, replace(survey.plan, copies=survey.copies))
    for copy in survey.copies:
        if not (users := foreign.get(copy.number)):
            continue
        node = NodeApi(backend, snapshot.nodes[copy.node])
        target = await _check_copy(node, manifest, copy, others=list(users))
        if target.resolved_path != copy.resolved_path:
            raise ConflictError(_CHANGED)
        for used in sorted(users.keys() & target.overlapping):
            source = used.source
            storage = copy.target if source == copy.target else f"{copy.target} through {source}"
            raise foreign_use(manifest.volumes[copy.number], users[used], storage, stack)
    return foreign


def _conflicts(survey: _Survey) -> Iterator[tuple[RestoredCopy, str]]:
    """Yield the copies that the answers of their nodes rule out, each with the cause."""
    stack, targets = survey.options.stack, survey.targets
    paths = [it for it in survey.copies if it.resolved_path and not it.is_nested]
    for copy in survey.plan.copies:
        target = targets[copy.number]
        is_own = survey.manifest.stack == stack and copy.number in survey.plan.mounted
        if target.stack not in ("", stack) and not is_own:
            yield copy, f"volume {copy.volume} belongs to stack {target.stack}"
        is_path = copy.is_host_path or target.resolved_path or target.is_mount_point
        if is_path and not target.resolved_path.startswith("/"):
            yield copy, "its node has sent an invalid response"
    for copy in paths:
        for other in (it for it in paths if it.node == copy.node and it is not copy):
            if is_within(copy.resolved_path, other.resolved_path):
                yield copy, f"a symbolic link puts {copy.volume} inside {other.volume}"


def _new_restore(backend: StoreAndRemote, survey: _Survey) -> Restore:
    key, now = new_id(backend.rng), backend.now()
    suffix = kept_suffix(key, now)
    stack, plan = survey.options.stack, survey.plan
    return Restore(key, stack, survey.copies, plan.stages, suffix, now, completed=plan.completed)


async def _stage_and_commit(
    backend: StoreLocalAndRemote,
    request: web.Request,
    upload: StackUpload,
    survey: _Survey,
    restore: Restore,
) -> None:
    async def stage() -> None:
        with ungrouped():
            async with asyncio.TaskGroup() as group:
                renewing = group.create_task(_renew(backend, restore))
                await upload.distribute(_sinks(backend, survey, restore))
                await pull_images(backend, survey.plan, survey.manifest)
                renewing.cancel()

    try:
        await backend.transact(lambda _: ([BeginRestore(restore)], None))
        await while_connected(request, stage())
        await _commit(backend, survey, restore)
    except BaseException:
        with suppress(ClusterError):  # the lease then expires
            await _advance(backend, AdvanceRestore(restore.id, RestoreStep.ABORT))
        raise


def _sinks(backend: StoreLocalAndRemote, survey: _Survey, restore: Restore) -> dict[Stream, Sink]:
    async def unpack(copy: RestoredCopy, chunks: AsyncIterator[bytes]) -> None:
        node = NodeApi(backend, find_node(backend.snapshot(), copy.node))
        async with node.request("PUT", CopyRequest.of(restore, copy).path("archive"), chunks):
            pass

    sinks: dict[Stream, Sink] = {
        Stream("volumes", copy.number): partial(unpack, copy)
        for copy in restore.copies
        if not copy.is_nested
    }
    if not survey.options.keeps_images:
        for number, image in enumerate(survey.manifest.images):
            sinks[Stream("images", number)] = partial(load_image, backend, image)
    return sinks


async def _renew(backend: StoreAndRemote, restore: Restore) -> None:
    """Keep the lease, and raise ConflictError once the restore cannot succeed."""
    while True:
        await asyncio.sleep(RENEW_PERIOD_S)
        with suppress(UnavailableError):  # an election is shorter than the lease
            await _advance(backend, AdvanceRestore(restore.id, RestoreStep.RENEW, 0, backend.now()))
        current = backend.snapshot().restores.get(restore.id)
        if current is None or current.phase is not RestorePhase.STAGING:
            raise ConflictError("it has timed out, or another restore of the stack has begun")


async def _advance(backend: StoreAndRemote, step: AdvanceRestore) -> None:
    await backend.transact(lambda _: ([step], None))


async def _commit(backend: StoreLocalAndRemote, survey: _Survey, restore: Restore) -> None:
    """Commit the restore and its images at once, if its plan still holds."""
    options = replace(survey.options, earlier={it.number: it.node for it in restore.copies})
    local = await read_local_names(backend.images)

    def sources(foreign: Mapping[int, Iterable[UsedStorage]]) -> set[tuple[int, str]]:
        return {(number, it.source) for number, uses in foreign.items() for it in uses}

    def decide(snapshot: Snapshot) -> Decision[None]:
        if plan_restore(snapshot, survey.manifest, options, backend.now()) != survey.plan:
            raise ConflictError("the stack or its nodes have changed during the upload. Try again")
        located = replace(survey.plan, copies=restore.copies)
        check_located(snapshot, survey.manifest, restore.stack, located)
        foreign = foreign_storage(snapshot, survey.manifest, restore.stack, located)
        # A task that has started since has mounted its source where the check has found it.
        if sources(foreign) - sources(checked):
            raise ConflictError(_CHANGED)
        changes: list[Change] = [AdvanceRestore(restore.id, RestoreStep.COMMIT)]
        changes += with_images(snapshot, survey.plan.images, local, backend.now())
        return changes, None

    checked = await _check_foreign_storage(backend, await fresh_snapshot(backend), survey)
    try:
        await backend.transact(decide)
    except UnavailableError as error:
        raise _UnconfirmedError(
            f"failed to confirm the restore of stack {restore.stack}: {error}. It changes all "
            "volumes or none. Run it again"
        ) from error
