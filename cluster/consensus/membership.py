"""Changes voters and hands over leadership: the leader's part that needs more than the core.

One change at a time. A joiner is added only when this leader has a session with it, because from
then on its vote may be needed; a member is removed only if the others can still agree without it.
"""

from __future__ import annotations

import asyncio

import msgspec

from cluster.aio.task_group import TaskGroup
from cluster.consensus.core import RaftCore
from cluster.consensus.driver import Driver
from cluster.consensus.interfaces import SubmitResult
from cluster.consensus.members import Member, MemberChange, is_majority
from cluster.consensus.messages import RequestKind, ResponseStatus
from cluster.consensus.network.transport import Mesh
from cluster.consensus.requests import Reply
from cluster.consensus.sessions import ApplyResult
from cluster.model.errors import (
    ClusterError,
    FailedPreconditionError,
    InvalidArgumentError,
    UnavailableError,
)

_JOINER_S = 5.0
"""How long a joiner may take to answer."""
_CHANGE_S = 8.0
"""How long a majority may take to commit a change."""
_decode_member = msgspec.msgpack.Decoder(Member).decode


class Membership:
    """One manager's service to those who change members, while it leads."""

    def __init__(self, *, node_id: str, core: RaftCore, mesh: Mesh, driver: Driver) -> None:
        self._me = node_id
        self._core = core
        self._mesh = mesh
        self._driver = driver
        self._group: TaskGroup | None = None
        self._session_waiters: set[asyncio.Event] = set()

    def start(self, group: TaskGroup) -> None:
        """Serve with tasks of `group`."""
        self._group = group

    def session_changed(self) -> None:
        """Look again whether a joiner has connected."""
        for event in self._session_waiters:
            event.set()

    def serve(self, kind: RequestKind, payload: bytes, reply: Reply) -> None:
        """Do what is asked and reply."""
        if self._group is not None:
            self._group.create_task(self._serve(kind, payload, reply))

    async def _serve(self, kind: RequestKind, payload: bytes, reply: Reply) -> None:
        try:
            match kind:
                case RequestKind.ADD_MEMBER:
                    index = await self._add(_decode_member(payload))
                case RequestKind.REMOVE_MEMBER:
                    index = await self._remove(payload.decode())
                case _:
                    index = self._transfer(payload.decode())
        except UnavailableError:
            reply(ResponseStatus.RETRY, 0, b"")
        except FailedPreconditionError as error:
            reply(ResponseStatus.DENIED, 0, str(error).encode())
        except (ClusterError, msgspec.MsgspecError, UnicodeError) as error:
            reply(ResponseStatus.INVALID, 0, str(error).encode())
        else:
            reply(ResponseStatus.DONE, index, b"")
        self._driver.kick()

    async def _add(self, member: Member) -> int:
        known = self._core.voters.members.get(member.node_id)
        if known is not None:
            if known.address == member.address:
                return self._committed_index()
            raise InvalidArgumentError(
                f"{member.node_id} is a member at {known.host}:{known.port}; it moves when it is"
                " started with another address"
            )
        self._mesh.add_candidate(member)
        try:
            disk_id = await self._disk_of(member)
            if self._core.voters.was_removed(disk_id):
                raise FailedPreconditionError(f"{member.node_id} was removed: it must begin anew")
            member = msgspec.structs.replace(member, disk_id=disk_id)
            return await self._change(MemberChange("add", member))
        finally:
            self._mesh.remove_candidate(member.node_id)

    async def _disk_of(self, member: Member) -> str:
        changed = asyncio.Event()
        self._session_waiters.add(changed)
        try:
            async with asyncio.timeout(_JOINER_S):
                while (disk_id := self._mesh.disk_of(member.node_id)) is None:
                    changed.clear()
                    await changed.wait()
                return disk_id
        except TimeoutError:
            raise FailedPreconditionError(
                f"{member.node_id} does not answer at {member.host}:{member.port}"
            ) from None
        finally:
            self._session_waiters.discard(changed)

    async def _remove(self, node_id: str) -> int:
        members = self._core.voters.members
        member = members.get(node_id)
        if member is None:
            return self._committed_index()
        if node_id == self._me:
            if len(members) == 1:
                raise FailedPreconditionError(f"{node_id} is the last manager")
            self._core.transfer_leadership()
            raise UnavailableError("leadership is being handed over")
        left = members.keys() - {node_id}
        alive = (self._core.responsive_members() | {self._me}) & left
        if not is_majority(len(alive), len(left)):
            raise FailedPreconditionError(
                f"without {node_id} the managers would have no majority:"
                f" only {len(alive)} of {len(left)} others are reachable"
            )
        return await self._change(MemberChange("rem", member))

    def _committed_index(self) -> int:
        """Return an index by which the members are what they are here.

        Raises:
            Unavailable: their last change is not committed. It may be the one that is asked for
                again, because the leader that made it has failed.
        """
        if self._core.is_changing_members:
            raise UnavailableError("the last change of managers is not committed yet")
        return self._core.applied_index

    async def _change(self, change: MemberChange) -> int:
        done: asyncio.Future[tuple[SubmitResult, int]] = asyncio.get_running_loop().create_future()

        def finish(result: SubmitResult, index: int, _: ApplyResult) -> None:
            if not done.done():
                done.set_result((result, index))

        self._driver.guard(lambda: self._core.change_members(change, finish))
        try:
            async with asyncio.timeout(_CHANGE_S):
                result, index = await done
        except TimeoutError:
            raise UnavailableError("the change may still be made") from None
        match result:
            case SubmitResult.APPLIED:
                return index
            case SubmitResult.LOST:
                raise UnavailableError("not the leader any more")
            case SubmitResult.DENIED if not self._core.is_changing_members:
                raise UnavailableError("the leader is new")
            case SubmitResult.DENIED:
                raise FailedPreconditionError(
                    "another change of managers is under way: retry when it is done"
                )

    def _transfer(self, target: str) -> int:
        if target == self._me:
            return self._core.applied_index
        if target and target not in self._core.voters.members:
            raise InvalidArgumentError(f"{target} is not a manager")
        if len(self._core.voters.members) > 1:
            self._core.transfer_leadership(target)
        return self._core.applied_index
