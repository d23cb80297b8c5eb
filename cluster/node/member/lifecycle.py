"""Holds this node's membership: one `ClusterMember` after another, as long as the disk has one.

A life ends, and the next begins, whenever the node is to have another role, address, trust or vote;
its tasks go on meanwhile. `init` and `join` make a membership (`enrolment`), `leave` ends it.

What only members of a cluster need is imported by the functions that need it (see `node`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable
from functools import partial
from random import Random

from cluster.aio.task_group import TaskGroup
from cluster.api.backend.membership import InitRequest, JoinRequest, RestoreRequest
from cluster.api.backend.node_context import EngineInfo, LocalState, ManagerPeer, Membership
from cluster.api.http.errors import LOCKED
from cluster.dispatch.admission import check_networks
from cluster.model.errors import (
    ClusterError,
    FailedPreconditionError,
    InvalidArgumentError,
    UnavailableError,
)
from cluster.model.ids import NodeId
from cluster.node.member import addresses
from cluster.node.member.cluster_member import ClusterMember
from cluster.node.member.enrollment import Enrollment
from cluster.node.storage import state_file
from cluster.node.storage.config import NodeConfig
from cluster.node.storage.keystore import KeyStore
from cluster.node.storage.recovery import force_new_cluster
from cluster.node.storage.state_file import MembershipRecord
from dataplane.kernel.uplink import address_changes, own_addresses, own_networks

logger = logging.getLogger(__name__)

JOIN_TIMEOUT_S = 20.0
"""Swarm's: then the join goes on in the background (moby daemon/cluster/swarm.go)."""
INIT_TIMEOUT_S = 20.0
RESTART_WAIT_S = 3.0
"""How long who asks waits for a manager that begins anew."""
ADDRESSES_SETTLE_S = 0.5
"""An address that is replaced is gone for a moment."""
ALREADY_IN_SWARM = (
    'This node is already part of a swarm. Use "docker swarm leave" to leave this swarm '
    "and join another one."
)

NewMember = Callable[[MembershipRecord, KeyStore, Callable[[], None]], ClusterMember]
"""(membership, the node's secrets, what to call when another life must begin) -> its member."""


class MembershipLifecycle:
    """This node as a member. `run` it."""

    def __init__(
        self,
        config: NodeConfig,
        engine: EngineInfo,
        new_member: NewMember,
        clock: Callable[[], float],
        rng: Random,
    ) -> None:
        """clock: unix time, seconds."""
        self.member: ClusterMember | None = None
        self.present = asyncio.Event()
        """Set while there is a member."""
        self._config = config
        self._new_member = new_member
        self._clock = clock
        self._keystore = KeyStore(config.data_root)
        self._enrollment = Enrollment(config, self._keystore, engine, clock, rng)
        self._locked: MembershipRecord | None = None
        """The membership that nothing can be done with before the manager is unlocked."""
        self._restarting: MembershipRecord | None = None
        """The membership whose next life is about to begin."""
        self._changed = asyncio.Event()
        """The membership on disk has come or gone, or its next life is to begin."""
        self._absent = asyncio.Event()
        """There is none."""
        self._absent.set()
        self._joining = asyncio.Lock()
        self._pending_work: tuple[Callable[[], None], asyncio.Future[None]] | None = None
        """What is to be done before the next life."""

    async def run(self) -> None:
        """Hold whatever membership there is, until cancelled.

        Raises:
            CorruptMembershipError, CertificateError: this node cannot go on.
        """
        while True:
            self._changed.clear()
            await self._run_pending_work()
            record = state_file.load(self._config.data_root)
            if record is None or self._keystore.is_locked:
                if record is not None:
                    logger.warning("this manager is locked: `docker swarm unlock` opens it")
                self._locked, self._restarting = record, None
                self._absent.set()
                await self._changed.wait()
                continue
            self._locked = None
            await self._run_member(self._new_member(record, self._keystore, self._changed.set))

    # What the API asks (see `Backend`).

    def membership(self) -> Membership:
        """See `Backend`."""
        member = self.member
        if self._locked is not None:
            return Membership(LocalState.LOCKED, self._locked.node, address=self._locked.address)
        if member is None:
            following = self._restarting
            return Membership(LocalState.PENDING, following.node) if following else Membership()
        record = member.record
        state = LocalState.ACTIVE if member.is_ready else LocalState.PENDING
        if member.error:
            state = LocalState.ERROR
        return Membership(
            state=state,
            node=record.node,
            is_manager=member.manager is not None,
            address=record.address,
            managers=tuple(ManagerPeer(node, address) for node, address in record.managers),
            error=member.error or member.manager_error or member.address_error,
        )

    async def wait_for_restart(self) -> None:
        """See `Backend`."""
        with contextlib.suppress(UnavailableError):
            await self._wait_until_ready(RESTART_WAIT_S)

    async def init(self, request: InitRequest) -> NodeId:
        """See `Backend`."""
        if request.is_forced:
            return await self._force_new_cluster(request)
        async with self._enrolling():
            node = self._enrollment.create_cluster(request)
            self._changed.set()
            await self._wait_until_ready(INIT_TIMEOUT_S)
            return node

    async def join(self, request: JoinRequest) -> None:
        """See `Backend`."""
        async with self._enrolling():
            await self._enrollment.join_cluster(request)
            self._changed.set()
            await self._wait_until_ready(JOIN_TIMEOUT_S)

    async def restore(self, request: RestoreRequest) -> NodeId:
        """See `Backend`."""
        async with self._enrolling():
            node = await asyncio.to_thread(self._enrollment.restore, request)
            self._changed.set()
            await self._wait_until_ready(INIT_TIMEOUT_S)
            return node

    async def leave(self) -> None:
        """See `Backend`."""
        if self._locked is not None:
            self._enrollment.discard_identity(self._locked)
            self._changed.set()
        if self._locked is not None or self._restarting is not None:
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
        """See `Backend`."""
        if self._locked is not None:
            self._keystore.open(key)
            self._changed.set()
            await self._wait_until_ready(INIT_TIMEOUT_S)

    # Inside.

    async def _run_pending_work(self) -> None:
        if self._pending_work is None:
            return
        (work, done), self._pending_work = self._pending_work, None
        try:
            await asyncio.to_thread(work)
            done.set_result(None)
        except (ClusterError, OSError) as error:
            done.set_exception(error)

    async def _run_member(self, member: ClusterMember) -> None:
        """Hold a member until its life is over."""
        with contextlib.suppress(InvalidArgumentError):  # `_follow_addresses` says it
            member.update_record(addresses.follow(member.record, own_addresses()))
        self.member, self._restarting = member, None
        self._absent.clear()
        self.present.set()
        try:
            async with TaskGroup() as group:
                running = group.create_task(member.run())
                following = group.create_task(self._follow_addresses(member))
                await self._changed.wait()
                self._restarting, self.member = member.record, None
                self.present.clear()
                running.cancel()
                following.cancel()
        finally:
            await member.close()

    async def _force_new_cluster(self, request: InitRequest) -> NodeId:
        member = self.member
        if self._locked is not None:
            raise UnavailableError(LOCKED)
        if member is None or not member.is_manager:
            raise FailedPreconditionError(
                "--force-new-cluster is for a manager that has lost the others: this node is none"
            )
        if member.manager is not None and await member.manager.has_quorum_with_peers():
            raise FailedPreconditionError(
                "a majority of the managers answers, so nothing is lost: `docker node demote` makes"
                " a worker of a manager, `docker node rm --force` removes a dead one"
            )

        record = addresses.move(member.record, request, own_addresses())
        await self._run_while_stopped(
            partial(force_new_cluster, self._keystore, record, self._clock())
        )
        await self._wait_until_ready(INIT_TIMEOUT_S)
        return record.node

    async def _run_while_stopped(self, work: Callable[[], None]) -> None:
        """Do something to what is on the disk, in a thread, while this node takes no part."""
        done = asyncio.get_running_loop().create_future()
        self._pending_work = (work, done)
        self._changed.set()
        await done

    async def _follow_addresses(self, member: ClusterMember) -> None:
        """Begin anew with the machine's new addresses whenever it gets others."""
        await member.started.wait()
        async for _ in address_changes():
            await asyncio.sleep(ADDRESSES_SETTLE_S)
            try:
                record = addresses.follow(member.record, own_addresses())
            except InvalidArgumentError as error:
                await member.set_address_error(str(error), is_cut_off=True)
                continue
            await member.set_address_error(self._gateway_pool_conflict(member), is_cut_off=False)
            if record != member.record:
                logger.warning(
                    "this machine's address changed: address=%s data_address=%s",
                    record.address,
                    record.data_address,
                )
                self._changed.set()  # `run` takes them, and needs no room on the disk for that

    @contextlib.asynccontextmanager
    async def _enrolling(self) -> AsyncGenerator[None]:
        if self.member is not None or self._joining.locked():
            raise FailedPreconditionError(ALREADY_IN_SWARM)
        async with self._joining:
            yield

    def _gateway_pool_conflict(self, member: ClusterMember) -> str:
        """Return why this machine should not be in its cluster, by the networks that it uses."""
        pool = "" if member.agent is None else member.agent.gateway_pool
        try:
            if pool:
                check_networks(pool, map(str, own_networks()))
        except FailedPreconditionError as error:
            return str(error)
        return ""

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
