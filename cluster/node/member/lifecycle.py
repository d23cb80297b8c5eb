"""Starts, restarts and stops the `ClusterMember` to match the membership on disk.

The member restarts when the node's role, address, trusted CAs or voter status changes. Tasks keep
running meanwhile. `init`, `join` and `restore` create a membership through `enrollment`, and
`leave` deletes it. While a file of the node's identity is damaged, no member runs, and nothing but
`leave` changes those files.

Invariant: at most one of these operations changes the membership at a time, and the member does not
restart while it leaves.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable
from dataclasses import replace
from functools import partial

from cluster.aio.task_group import causes
from cluster.aio.waiting import WatchedEvent, wait_for_event
from cluster.api.backend.membership import InitRequest, JoinRequest, RestoreRequest
from cluster.api.backend.node_context import LocalState, ManagerPeer, Membership
from cluster.api.http.errors import ALREADY_IN_SWARM, BUSY, NOTHING_TO_RECOVER, NodeRoleError
from cluster.control.floating import check_not_floating
from cluster.formats.pki.errors import CertificateError
from cluster.linux.damage import DamagedFileError
from cluster.model.errors import (
    ClusterError,
    FailedPreconditionError,
    InvalidArgumentError,
    UnavailableError,
)
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.model.ids import NodeId
from cluster.node.member import addresses
from cluster.node.member.absences import Absences
from cluster.node.member.cluster_member import ClusterMember
from cluster.node.member.enrollment import Enrollment
from cluster.node.member.host_system import HostSystem
from cluster.node.storage import state_file
from cluster.node.storage.config import NodeConfig
from cluster.node.storage.keystore import KeyStore
from cluster.node.storage.recovery import force_new_cluster
from cluster.node.storage.state_file import MembershipRecord

logger = logging.getLogger(__name__)

JOIN_TIMEOUT_S = 20.0
"""Time after which a join continues in the background, as in moby daemon/cluster/swarm.go."""
INIT_TIMEOUT_S = 20.0
RESTART_WAIT_S = 3.0
"""Maximum time that an API request waits while the daemon restarts its cluster components.

They restart, for example, when the node's role or address changes.
"""
ADDRESSES_SETTLE_S = 0.5
"""Delay before the daemon reacts to a change of the host's IP addresses.

While an address is being replaced, the interface briefly has none, which must not count as an
error.
"""
RECHECK_S = 2.0
"""Interval at which a node with a damaged identity checks whether the file has been restored."""

type NewMember = Callable[[MembershipRecord, KeyStore, Callable[[], None]], ClusterMember]
"""Factory for a `ClusterMember`, the components that run while this node is in a cluster.

The arguments are the stored membership, the key store and a callback that requests a restart.
"""


class MembershipLifecycle:
    """Implements init, join and leave, and runs a `ClusterMember` while in a cluster."""

    def __init__(
        self, config: NodeConfig, system: HostSystem, new_member: NewMember, *, board: FaultBoard
    ) -> None:
        """Initialize the lifecycle without accessing the disk.

        Args:
            config: The daemon's settings.
            system: This node's host.
            new_member: Creates the member for each start or restart.
            board: Receives the faults of a locked manager and of a damaged identity.
        """
        self.member: ClusterMember | None = None
        self.present = WatchedEvent()
        """Set while `member` is not None."""
        self.absences = Absences()
        self._config = config
        self._new_member = new_member
        self._system = system
        self._keystore = KeyStore(config.data_root)
        self._enrollment = Enrollment(config, self._keystore, system)
        self._board = board
        self._damage = ""
        """Why this node's identity is unusable, or "" if it is intact."""
        self._locked: MembershipRecord | None = None
        """The membership of a manager that is waiting for `swarm unlock`."""
        self._restarting: MembershipRecord | None = None
        """The membership whose member is being restarted."""
        self._changed = asyncio.Event()
        """Set when the membership on disk was created or deleted, or the member must restart."""
        self._absent = asyncio.Event()
        """Set while there is no membership, or it is locked."""
        self._absent.set()
        self._changing = asyncio.Lock()
        """Held by the operation that is changing the membership."""
        self._is_leaving = False
        self._pending_work: tuple[Callable[[], None], asyncio.Future[None]] | None = None
        """Work to run before the next member starts, and the future that receives its result."""

    async def run(self) -> None:
        """Run the node's cluster components whenever it is in a cluster, until canceled.

        On a manager that is locked (autolock), they start only after `swarm unlock`.
        """
        while True:
            self._changed.clear()
            await self._run_pending_work()
            try:
                record = self._load_identity()
            except DamagedFileError as error:
                await self._wait_while_damaged(error)
                continue
            if record is None or self._keystore.is_locked:
                if record is not None:
                    logger.warning("this manager is locked: run `sudo hivewire swarm unlock`")
                    self._board.set("lock", [Fault(FaultKind.MANAGER_LOCKED)])
                self._locked = record
                self._restarting = None
                self._absent.set()
                await self._changed.wait()
                self._board.set("lock", [])
                continue
            self._locked = None
            await self._run_member(record)

    def membership(self) -> Membership:
        """Return this node's swarm state, as shown by `docker info`."""
        current = self._membership()
        if self._is_leaving:
            return replace(
                current, state=LocalState.LEAVING, is_manager=False, error="", is_starting=False
            )
        return current

    def _membership(self) -> Membership:
        member = self.member
        if self._damage:
            return Membership(LocalState.DAMAGED, error=self._damage)
        if self._locked is not None:
            return Membership(LocalState.LOCKED, self._locked.node, address=self._locked.address)
        if member is None and state_file.is_member(self._config.data_root):
            starting = Membership(LocalState.PENDING, is_starting=True)
            if (last := self._restarting) is None:
                return starting
            return replace(starting, node=last.node, managers=_manager_peers(last))
        if member is None:
            return Membership(LocalState.JOINING) if self._changing.locked() else Membership()
        record = member.record
        state = LocalState.ACTIVE if member.is_ready else LocalState.PENDING
        if member.error:
            state = LocalState.HELD if member.agent is None else LocalState.ERROR
        return Membership(
            state=state,
            node=record.node,
            is_manager=member.manager is not None,
            address=record.address,
            managers=_manager_peers(record),
            error=member.error or member.manager_error or member.address_error,
            connection_error=member.connection_error if member.is_ready else "",
            is_manager_stopped=member.is_manager and member.manager is None,
            is_starting=member.is_starting,
        )

    async def wait_for_restart(self) -> None:
        """Wait up to `RESTART_WAIT_S` seconds for the node's cluster components to become ready."""
        with contextlib.suppress(UnavailableError):
            await self._wait_until_ready(RESTART_WAIT_S)

    async def init(self, request: InitRequest) -> NodeId:
        """Create a cluster, or force a new one from this manager's state, and return the node ID.

        Raises:
            FailedPreconditionError: If the node is already in a cluster, or cannot force a new one.
            UnavailableError: If the node does not become ready in time.
            ClusterError: See `Enrollment.create_cluster`.
        """
        if request.is_forced:
            async with self._exclusively():
                node = await self._force_new_cluster(request)
        else:
            async with self._enrolling():
                node = self._enrollment.create_cluster(request)
        await self._wait_until_ready(INIT_TIMEOUT_S)
        return node

    async def join(self, request: JoinRequest) -> None:
        """Join an existing cluster, or find its managers again, and wait until this node is ready.

        Raises:
            FailedPreconditionError: If the node is in another cluster, or may be a clone.
            UnavailableError: If the node is not ready in time. The join continues in the
                background.
            ClusterError: See `Enrollment.join_cluster`.
        """
        if (member := self.member) is None:
            async with self._enrolling():
                await self._enrollment.join_cluster(request)
        else:
            async with self._exclusively():
                record = await self._enrollment.rejoin(member.record, request)
                _check_move(member, record)
                await self._run_while_stopped(
                    partial(state_file.save, self._config.data_root, record)
                )
        await self._wait_until_ready(JOIN_TIMEOUT_S)
        if (current := self.membership()).state is LocalState.HELD:
            raise FailedPreconditionError(current.error)
        if self.member is not None and self.member.agent is not None:
            await self.member.agent.meet_managers()

    async def restore(self, request: RestoreRequest) -> NodeId:
        """Restore a manager from a backup, wait until it is ready, and return its node ID.

        Raises:
            FailedPreconditionError: If the node is already in a cluster.
            ClusterError: See `Enrollment.restore`.
        """
        async with self._enrolling():
            node = await self._enrollment.restore(request)
        await self._wait_until_ready(INIT_TIMEOUT_S)
        return node

    async def leave(self) -> None:
        """Stop all tasks and delete the membership. Also works if it is locked or damaged.

        Raises:
            NodeRoleError: If another change of the membership is in progress.
        """
        async with self._exclusively():
            self._is_leaving = True
            try:
                await self._leave()
            finally:
                self._is_leaving = False
                self._changed.set()  # after a failure, the member is only partly running

    async def _leave(self) -> None:
        if self._locked is not None or self._damage:
            self._enrollment.discard_identity()
            self._changed.set()
        if (self._config.data_root / state_file.FILE_NAME).exists():
            await self.present.wait()
        member = self.member
        if member is None:
            return
        await member.started.wait()
        await member.leave()
        self._enrollment.delete()
        self._changed.set()
        await self._absent.wait()
        self._enrollment.clear_leftovers()

    async def unlock(self, key: str) -> None:
        """Unlock a locked manager and wait until it is ready. Does nothing if it is not locked.

        Raises:
            InvalidArgumentError: If the key is wrong.
            UnavailableError: If the manager is not ready in time, or its identity is damaged.
        """
        if self._locked is not None:
            self._keystore.open(key)
            self._changed.set()
            try:
                self._keystore.check(self._locked)
            except DamagedFileError as error:
                raise UnavailableError(_describe_damage(error)) from error
            await self._wait_until_ready(INIT_TIMEOUT_S)

    def _load_identity(self) -> MembershipRecord | None:
        """Return the membership, if any. Raises `DamagedFileError` if no member can run with it."""
        record = state_file.load(self._config.data_root)
        if record is not None:
            self._keystore.check(record)
        self._damage = ""
        self._board.set("identity files", [])
        return record

    async def _wait_while_damaged(self, error: DamagedFileError) -> None:
        """Report a damaged identity, and wait until it is worth checking again."""
        if not self._damage:
            logger.error("failed to load the node's identity, tasks keep running: error=%s", error)
        self._damage = _describe_damage(error)
        self._locked = None
        self._restarting = None
        name = str(error.path.relative_to(self._config.data_root))
        self._board.set("identity files", [Fault(FaultKind.IDENTITY_DAMAGED, name)])
        await wait_for_event(self._changed, RECHECK_S)

    async def _run_pending_work(self) -> None:
        if self._pending_work is None:
            return
        (work, done), self._pending_work = self._pending_work, None
        try:
            await asyncio.to_thread(work)
            done.set_result(None)
        except (ClusterError, OSError) as error:
            done.set_exception(error)

    async def _run_member(self, stored: MembershipRecord) -> None:
        """Run a member with the host's current addresses, until it must stop or restart."""
        record = stored
        with contextlib.suppress(InvalidArgumentError):  # `_follow_addresses` reports it
            record = addresses.follow(stored, self._system.addresses())
        member = self._new_member(record, self._keystore, self._restart_member)
        if record != stored:
            member.save_record()
        self.member = member
        self._restarting = None
        self._absent.clear()
        self.present.set()
        is_damaged = False
        try:
            async with asyncio.TaskGroup() as group:
                running = group.create_task(member.run())
                following = group.create_task(self._follow_addresses(member))
                await self._changed.wait()
                self._restarting = member.record
                self.member = None
                self.present.clear()
                running.cancel()
                following.cancel()
        except* CertificateError as errors:  # the files were damaged while the member ran
            logger.error("failed to load the node's certificate: error=%s", causes(errors)[0])  # noqa: TRY400
            self._restarting = member.record
            self.member = None
            self.present.clear()
            is_damaged = True
        finally:
            if (agent := member.agent) is not None:
                self.absences.remember(agent.peer.members(), (it.id for it in agent.info.nodes))
            await member.close()
        if is_damaged:
            await asyncio.sleep(RECHECK_S)

    async def _force_new_cluster(self, request: InitRequest) -> NodeId:
        member = self.member
        if member is None or not member.is_manager:
            raise FailedPreconditionError(NOTHING_TO_RECOVER)
        if member.manager is not None and await member.manager.has_quorum_with_peers():
            raise FailedPreconditionError(
                "--force-new-cluster is not needed, because a majority of managers is reachable: "
                "use `hivewire node demote NODE` to demote a manager, or `hivewire node rm --force "
                "NODE` to remove a dead one"
            )

        record = addresses.move(member.record, request, self._system.addresses())
        await self._run_while_stopped(
            partial(force_new_cluster, self._keystore, record, self._system.now())
        )
        return record.node

    async def _run_while_stopped(self, work: Callable[[], None]) -> None:
        """Stop the member, run `work` in a thread, and start a new member."""
        done = asyncio.get_running_loop().create_future()
        self._pending_work = (work, done)
        self._changed.set()
        await done

    async def _follow_addresses(self, member: ClusterMember) -> None:
        """Restart the member whenever its addresses on this host change."""
        await member.started.wait()
        async for _ in self._system.address_changes():
            await asyncio.sleep(ADDRESSES_SETTLE_S)
            try:
                record = addresses.follow(member.record, self._system.addresses())
            except InvalidArgumentError as error:
                await member.set_address_error(str(error))
                continue
            await member.set_address_error("")
            if record != member.record:
                logger.warning(
                    "node address changed: address=%s data_address=%s",
                    record.address,
                    record.data_address,
                )
                self._restart_member()  # it picks up the addresses, even if the disk is full

    @contextlib.asynccontextmanager
    async def _enrolling(self) -> AsyncGenerator[None]:
        """Let the block create a membership, and then start its member."""
        if self.membership().state is not LocalState.INACTIVE:
            raise FailedPreconditionError(ALREADY_IN_SWARM)
        async with self._exclusively():
            yield
        self._changed.set()

    @contextlib.asynccontextmanager
    async def _exclusively(self) -> AsyncGenerator[None]:
        if self._changing.locked():
            raise NodeRoleError(BUSY)
        async with self._changing:
            yield

    def _restart_member(self) -> None:
        if not self._is_leaving:  # a new member would start the tasks again
            self._changed.set()

    async def _wait_until_ready(self, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await self.present.wait()
                if self.member is not None:
                    await self.member.wait_until_ready()
        except TimeoutError:
            raise UnavailableError(
                "Timeout was reached before node joined. The attempt to join the swarm will "
                'continue in the background. Use the "docker info" command to see the current '
                "swarm status of your node."
            ) from None


def _manager_peers(record: MembershipRecord) -> tuple[ManagerPeer, ...]:
    return tuple(ManagerPeer(node, address) for node, address in record.managers)


def _describe_damage(error: DamagedFileError) -> str:
    return f"{error}; tasks keep running, and `hivewire doctor` shows the remedy"


def _check_move(member: ClusterMember, moved: MembershipRecord) -> None:
    """Reject an address with which a new node could not join, as far as the member knows."""
    agent = member.agent
    if agent is None or not agent.is_started:
        return
    check_not_floating((it.spec for it in agent.info.floating), moved.address)
    if moved.is_behind_nat and not agent.info.is_ingress_encrypted:
        raise InvalidArgumentError(
            f"advertise address {moved.address} is not on any interface of this host: a node "
            "behind NAT supports only encrypted networks, and this cluster is not encrypted"
        )
