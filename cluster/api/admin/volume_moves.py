"""The `/hivewire/volume-moves` route, with which a manager copies volumes between nodes.

The manager that receives the request reads the data from the source node and sends it to the target
node, while the tasks still run, and stops them only for the last changes (`volume_relay`). It
reports progress to the client as `MoveProgress` lines, and aborts the move if the client
disconnects. It also keeps renewing a lease in the cluster state. If this manager fails, the lease
expires, which aborts the move too.

In this module, the "users" of a volume are the tasks that mount it. See
`docs/design/volumes.md`.

Invariants: the source volume is never modified. The cluster records the target as the volume's new
node only after all copies are verified and flushed to the target's disk.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import msgspec
from aiohttp import web

from cluster.aio.storage import StorageTimeoutError
from cluster.aio.task_group import ungrouped
from cluster.aio.waiting import wait_until
from cluster.api.admin.volume_relay import open_relay
from cluster.api.admin.volume_transfers import EXPORT_PATH, IMAGE_PATH, STAGING_PATH, ImageRequest
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.backend.transfers import long_transfer
from cluster.api.http.lookup import find_node
from cluster.api.http.node_client import NodeApi
from cluster.api.http.request import fresh_snapshot
from cluster.api.http.routes import RouteTable
from cluster.api.http.streaming import Write, stream_written
from cluster.api.swarm.existing_volumes import report_departure, volume_names
from cluster.control.slots import is_live, should_run
from cluster.control.volumes.moves import LEASE_S, check_move, volume_group
from cluster.formats.volumes.driver import check_name
from cluster.images.peers.holdings import complete_images
from cluster.images.spares import SpareStore
from cluster.model.container import is_container_image
from cluster.model.errors import ClusterError, ConflictError, InvalidArgumentError, UnavailableError
from cluster.model.ids import new_id
from cluster.model.local_image import digest_of
from cluster.model.node import Availability, Node, NodeState, node_name
from cluster.model.protocol_level import PREVIOUS_LEVEL
from cluster.model.stack.purpose import Purpose
from cluster.model.task import Task, TaskState, slot_name
from cluster.model.volume import VolumeMove, slot_key
from cluster.state.changes import AdvanceMove, BeginMove, GrantImage, MoveStep
from cluster.state.local_images import has_grant
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volume_moves import running_users
from cluster.state.volumes import bindings_of
from cluster.store.committer import Decision
from cluster.volumes.catalog import Volume

logger = logging.getLogger(__name__)

RENEW_PERIOD_S = LEASE_S / 10
RETRY_S = 0.5
STOP_MARGIN_S = 60.0
"""The extra time that a move waits for the tasks that mount the volume to stop.

The total timeout is this margin plus the longest stop grace period of those tasks.
"""
START_TIMEOUT_S = 120.0
type _Check = Callable[[Snapshot], None]

routes = RouteTable()


class MoveProgress(msgspec.Struct, rename="pascal", omit_defaults=True):
    """One JSON line of a volume move's response. The last line has `done` or `error` set."""

    status: str = ""
    current_bytes: int = 0
    total_bytes: int = 0
    done: bool = False
    error: str = ""


@routes.post("/hivewire/volume-moves")
@long_transfer
async def move_volume(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Move a volume to another node.

    The query parameters are `volume`, `from` and `to`.

    The response streams `MoveProgress` lines, which also report failures during the move.

    Raises:
        InvalidArgumentError: If the volume name is invalid, or both nodes are the same.
        NotFoundError: If a node does not exist.
    """
    snapshot = await fresh_snapshot(backend)
    name = request.query.get("volume", "")
    check_name(name)
    source, target = (find_node(snapshot, request.query.get(it, "")) for it in ("from", "to"))
    if source.id == target.id:
        raise InvalidArgumentError(
            f"cannot move volume {name}: the source and the target are the same node"
        )
    return await stream_written(
        request,
        {"Content-Type": "application/x-ndjson"},
        lambda write: _Mover(backend, name, source, target, write).run(),
    )


class MoveLease:
    """Commits the steps of a move or restore to the cluster state, and keeps it from expiring."""

    def __init__(self, backend: StoreLocalAndRemote, move: VolumeMove) -> None:
        self.move = move
        """The planned move, which may be replaced until `begin`."""
        self.exported_hostnames: tuple[tuple[str, str], ...] = ()
        """The hostnames that a restore commits with its last step."""
        self._backend = backend
        self._is_held = False

    @asynccontextmanager
    async def supervised(self) -> AsyncGenerator[None]:
        """Complete the move after the block, or abort it if the block fails.

        The block is canceled as soon as the move cannot succeed.
        """
        try:
            async with asyncio.TaskGroup() as group:
                supervisor = group.create_task(self._supervise())
                yield
                supervisor.cancel()
            before = self._backend.snapshot()
            await self._complete()
            await self._inform_source(before)
        finally:
            if self._is_held:
                with suppress(ClusterError):  # the lease then expires
                    await self._commit_step(MoveStep.ABORT)

    def check_nodes(self, snapshot: Snapshot) -> None:
        """Raise ConflictError if a node that is needed is unavailable.

        A restore needs no source, and may fill a node before the operator activates it.
        """
        nodes = snapshot.nodes
        move = self.move
        for peer in (move.target,) if move.is_restore else (move.source, move.target):
            if peer not in nodes:
                raise ConflictError(f"node {peer} was removed")
            if nodes[peer].state is NodeState.DOWN:
                raise ConflictError(f"node {node_name(nodes[peer])} is down")
        availability = nodes[move.target].spec.availability
        if availability is not Availability.ACTIVE and not move.is_restore:
            raise ConflictError(
                f"target node {move.target_name} has availability {availability}. Activate "
                f"it first with `hivewire node update --availability active {move.target}`"
            )

    async def begin(self, check: _Check) -> None:
        """Lock the volumes, and wait until the tasks that use them have stopped.

        Args:
            check: Raises ClusterError unless the move is possible in the state in which it begins.
        """
        move = self.move

        def decide(snapshot: Snapshot) -> Decision[list[Task]]:
            check(snapshot)
            return [BeginMove(move)], running_users(snapshot, move)

        try:
            users = await self._backend.transact(decide)
        finally:
            self._is_held = True  # an interrupted proposal may have been committed
        timeout_s = STOP_MARGIN_S + max((it.spec.stop_grace_s for it in users), default=0)
        if not await _wait(
            self._backend, lambda it: it.moves.get(move.id, move).is_stopped, timeout_s
        ):
            raise ConflictError(
                f"the tasks that use volume {move.volumes[0]} did not stop within {timeout_s:g} s"
            )

    async def advance(self, step: MoveStep, check: _Check | None = None) -> None:
        """Commit a step, retrying during an election. See `begin` for `check`."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + LEASE_S
        while clock() < deadline:
            with suppress(UnavailableError):
                await self._commit_step(step, check)
                return
            await asyncio.sleep(RETRY_S)
        raise UnavailableError("the cluster has no leader")

    async def _commit_step(self, step: MoveStep, check: _Check | None = None) -> None:
        def decide(snapshot: Snapshot) -> Decision[None]:
            if check is not None:
                check(snapshot)
            hostnames = self.exported_hostnames if step is MoveStep.COMPLETE else ()
            return [AdvanceMove(self.move.id, step, hostnames)], None

        await self._backend.transact(decide)

    async def _supervise(self) -> None:
        while True:
            await asyncio.sleep(RENEW_PERIOD_S)
            self.check_nodes(self._backend.snapshot())
            if self._is_held:
                await self.advance(MoveStep.RENEW)
                if self.move.id not in self._backend.snapshot().moves:
                    raise ConflictError(
                        "the cluster aborted the volume move because this manager did not renew "
                        "its lease in time; try again"
                    )

    async def _inform_source(self, before: Snapshot) -> None:
        """Tell the source which slots have left it, because older backups still bind them to it."""
        source = before.nodes.get(self.move.source)
        if source is None or source.id == self.move.target:
            return
        ids = {it.spec.name: it.id for it in before.services.values()}
        for name in self.move.volumes:
            moved = (it for it in bindings_of(before, name) if it.node == source.id and it.slot)
            slots = [slot_key(ids[it.service], it.slot) for it in moved if it.service in ids]
            await report_departure(self._backend, source, name, slots)

    async def _complete(self) -> None:
        move = self.move
        try:
            await self.advance(MoveStep.COMPLETE)
        except ConflictError:  # an attempt that timed out may have been committed
            stale = (await self._backend.fresh_snapshot()).stale_copies.get(move.volumes[0], {})
            is_replaced = move.source == move.target or stale.get(move.source) == move.target
            if move.target in stale or not is_replaced:
                raise
        self._is_held = False


class _Mover:
    """Runs one volume move, from the initial checks to the restart of the volume's tasks."""

    def __init__(
        self, backend: StoreLocalAndRemote, name: str, source: Node, target: Node, write: Write
    ) -> None:
        self._backend = backend
        self._name = name
        self._source = NodeApi(backend, source)
        self._target = NodeApi(backend, target)
        self._write = write
        move = VolumeMove(new_id(backend.rng), (name,), source.id, target.id, self._target.name)
        self._lease = MoveLease(backend, move)
        self._staging = f"{STAGING_PATH}/{move.id}"
        self._users: Sequence[Task] = ()
        self._outcome = f"The volume remains on node {self._source.name}"

    async def run(self) -> None:
        """Move the volumes, and report the result to the client."""
        try:
            with ungrouped():
                await self._transfer()
        except ClusterError as error:
            logger.warning("volume move failed: volume=%s error=%s", self._name, error)
            text = f"failed to move volume {self._name}: {error}\n{self._outcome}."
            await self._report(MoveProgress(error=text))
        else:
            logger.info("volume moved: volume=%s node=%s", self._name, self._target.id)
            await self._await_users()

    async def _transfer(self) -> None:
        self._lease.check_nodes(self._backend.snapshot())
        async with self._lease.supervised():
            await self._plan()
            async with open_relay(self._source, self._target, self._lease.move) as relay:
                await self._pull_images()
                await relay.catch_up(self._report_step)
                await self._stop_users()
                await relay.finish(self._report_step)
                await self._install()
            self._outcome = "No data was lost: `hivewire volume ls` shows which copy is current"

    async def _plan(self) -> None:
        """Find all volumes of the move, and check it without stopping anything."""
        nodes = self._backend.snapshot().nodes
        for node in (nodes[self._source.id], nodes[self._target.id]):
            if node.description.protocol_level == PREVIOUS_LEVEL:  # COMPAT(0.6): it cannot catch up
                raise ConflictError(f"node {node_name(node)} runs an older release: upgrade it")
        present, taken = await volume_names(self._source), await volume_names(self._target)
        names = volume_group(self._backend.snapshot(), self._name, self._source.id, present - taken)
        self._lease.move = replace(self._lease.move, volumes=names)
        self._check_target(taken)
        for name in names:
            if name.startswith("/") or "{{" in name:
                raise ConflictError(
                    f"the tasks that use volume {self._name} also mount {name}, which cannot "
                    "be moved because it is a host path or has a templated name"
                )
        if others := ", ".join(names[1:]):
            await self._report(MoveProgress(f"Also moving {others}, which the same tasks use"))

    def _check_move(self, snapshot: Snapshot) -> None:
        self._lease.check_nodes(snapshot)
        check_move(snapshot, self._lease.move, self._backend.now())

    def _check_target(self, taken: set[str]) -> None:
        snapshot = self._backend.snapshot()
        target = self._target
        self._check_move(snapshot)
        if names := sorted(taken.intersection(self._lease.move.volumes)):
            is_stale = all(target.id in snapshot.stale_copies.get(it, {}) for it in names)
            raise ConflictError(
                f"node {target.name} already has {'a stale copy of' if is_stale else 'a volume'} "
                f"{', '.join(names)}. Choose another node or, to delete that data, run "
                f"`hivewire volume rm --node {target.id} {' '.join(names)}`"
            )

    async def _pull_images(self) -> None:
        """Pull the images of the volume's tasks on the target before the tasks are stopped."""
        snapshot = self._backend.snapshot()
        services = {
            service.spec.task.image: service
            for user in filter(is_live, running_users(snapshot, self._lease.move))
            if (service := snapshot.services.get(user.service))
        }
        granted = {digest_of(key) for key, it in services.items() if has_grant(it, digest_of(key))}
        spares = SpareStore(self._backend.images)
        kept = set[str]()
        with suppress(StorageTimeoutError):
            kept = await spares.disk.call(complete_images, spares, granted)
        for image in filter(is_container_image, sorted(services)):
            await self._report(MoveProgress(f"Pulling {image.partition('@')[0]}"))
            spec, digest = services[image].spec.task, digest_of(image)
            if spec.is_image_local:
                await self._grant_image(digest)
            wanted = ImageRequest(image, spec.registry_auth, spec.is_image_local, digest in kept)
            await self._target.post(IMAGE_PATH, wanted)

    async def _grant_image(self, digest: str) -> None:
        await self._backend.transact(lambda _: ([GrantImage(digest, self._target.id)], None))

    async def _stop_users(self) -> None:
        users = running_users(self._backend.snapshot(), self._lease.move)
        self._users = users  # an aborted move may be replacing one already
        if users:
            await self._report(MoveProgress(f"Stopping {_slots(users)}"))
        await self._lease.begin(self._check_move)

    async def _install(self) -> None:
        names = self._lease.move.volumes
        entries = {it: await self._source.get(f"{EXPORT_PATH}/{it}", Volume) for it in names}
        self._check_target(await volume_names(self._target))
        await self._lease.advance(MoveStep.INSTALL, self._check_move)
        for name, entry in entries.items():
            await self._target.post(f"{self._staging}/{name}", entry)

    async def _await_users(self) -> None:
        users, source, names = self._users, self._source.name, self._lease.move.volumes
        result = (
            f"Moved {', '.join(names)} to node {self._target.name}. To delete the stale copy on "
            f"node {source}, run `hivewire volume rm --node {self._source.id} {' '.join(names)}`. "
            "Run `hivewire swarm backup FILE`: an older backup would bind the tasks to node "
            f"{source}"
        )
        if users:
            await self._report(MoveProgress(f"Starting {_slots(users)}"))
        if await _wait(self._backend, lambda it: not _starting(it, users), START_TIMEOUT_S):
            await self._report(MoveProgress(result, done=True))
        else:
            late = _starting(self._backend.snapshot(), users)
            services = " ".join(sorted({task.service_name for task in late}))
            command = f"hivewire service ps --no-trunc {services}"
            text = f"{result}\nNot running yet: {_slots(late)}. See `{command}`"
            await self._report(MoveProgress(error=text))

    async def _report_step(self, status: str, current_bytes: int, total_bytes: int) -> None:
        await self._report(MoveProgress(status, current_bytes, total_bytes))

    async def _report(self, progress: MoveProgress) -> None:
        await self._write(msgspec.json.encode(progress) + b"\n")


async def _wait(
    backend: StoreLocalAndRemote, condition: Callable[[Snapshot], bool], timeout_s: float
) -> bool:
    with backend.watch() as changed:
        return await wait_until(lambda: condition(backend.snapshot()), changed, timeout_s)


def _slots(tasks: Sequence[Task]) -> str:
    return ", ".join(sorted(set(map(slot_name, tasks))))


def _starting(snapshot: Snapshot, users: Sequence[Task]) -> list[Task]:
    """Return the replacements of the stopped tasks that are not running yet."""
    return [
        task
        for user in users
        for task in snapshot.tasks.by_service.get(user.service, NO_TASKS).values()
        if task.slot == user.slot and should_run(task) and not _is_up(snapshot, task)
    ]


def _is_up(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task is running, or has done the work of a one-off task."""
    if task.status.state is TaskState.COMPLETE:
        service = snapshot.services.get(task.service)
        return service is None or service.spec.purpose is Purpose.ONE_OFF
    return task.status.state is TaskState.RUNNING
