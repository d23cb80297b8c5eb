"""Keeps a copy of a node's disk from running as that node.

A member whose host looks as it did before starts at once. Otherwise it first has the managers
challenge the node's open session. The managers also do so when a new host opens a session, which
finds the copies that look the same (see `cluster.dispatch.sessions.server`). If the host has also
booted since the node last ran, one missed challenge is not enough: it waits until the node is Down.

Invariants: until `CloneGuard.admit` returns, the member sends nothing but challenges. A host for
which another one has responded stays refused until an operator accepts it, and is never accepted
while the other one responds.

Source: `docs/design/node-lifecycle.md`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from itertools import product
from pathlib import Path

from cluster.aio.waiting import wait_for_event
from cluster.dispatch.client import SessionClient
from cluster.dispatch.manager_client import ManagerClient
from cluster.dispatch.messages import Challenge, ManagerAddress
from cluster.dispatch.requests import ChallengeReply, original_of
from cluster.model.errors import ConflictError
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.model.ids import NodeId
from cluster.model.node import NodeState
from cluster.model.syntax.host_port import host_port
from cluster.node.member.addresses import Interfaces, is_behind_nat
from cluster.node.member.host_system import HostSystem
from cluster.node.process.boot import boot_id
from cluster.node.storage.config import NodeConfig
from cluster.node.storage.state_file import Host, MembershipRecord
from dataplane.driver import DriverError
from dataplane.kernel.host.uplink import default_device, device_macs

logger = logging.getLogger(__name__)

ASK_INTERVAL_S = 5.0
"""Interval at which a host that may not start repeats its challenge."""
SILENCE_S, SILENCE_POLL_S = 15.0, 1.0
"""Time for which a changed host seeks its original after a boot if no manager knows the node's
state, and the interval of its challenges meanwhile. That time is the default session timeout.
"""
FORGET_COPY_S = 20.0
"""Time after a copy's last challenge until the original stops reporting it."""
STOP_GRACE_S = 1.0
"""Grace period of a copy's tasks. It is short, because its tunnels disturb the original's."""
_PRODUCT_UUID = Path("/sys/class/dmi/id/product_uuid")
_SOURCE = "clones"


def read_host(record: MembershipRecord) -> Host:
    """Return the current attributes of this host."""
    uuid = ""
    with suppress(OSError):  # many hosts have no DMI, and only root may read it
        uuid = _PRODUCT_UUID.read_text(errors="replace").strip()
    macs = device_macs()
    if record.host and record.host.mac and record.host.mac in macs.values():
        return Host(record.address, record.host.mac, uuid)  # the address may be on another device
    device = default_device() if record.is_behind_nat else record.device
    return Host(record.address, macs.get(device, ""), uuid)


def host_id(host: Host, run_root: Path) -> bytes:
    """Return the `NodeDescription.host_id` of a host in its current boot."""
    return sha256(f"{boot_id(run_root)} {host.address} {host.mac} {host.uuid}".encode()).digest()


def may_start(known: Host, found: Host, *, has_manager: bool, has_address: bool = True) -> bool:
    """Return whether a host may start if no other one has responded to its challenge (pure).

    One changed attribute is an ordinary event. Two mean another machine, whose original may just be
    rebooting. A cloud's stop and start can change the UUID, so a new one needs a manager only if no
    MAC address vouches for the host.

    Args:
        known: The host that the managers last accepted.
        found: This host.
        has_manager: Whether any manager has carried out the challenge.
        has_address: False while the host lacks its IP address, which DHCP may be about to change.
    """
    pairs = ((known.address, found.address), (known.mac, found.mac), (known.uuid, found.uuid))
    address, mac, uuid = (bool(old and new) and old != new for old, new in pairs)
    if known.is_copy or (address or not has_address) + mac + uuid > 1:
        return False
    return has_manager or not uuid or bool(known.mac and found.mac)


def is_abandoned(
    record: MembershipRecord, found: Host, states: set[NodeState], silent_s: float
) -> bool:
    """Return whether a changed host that has booted may assume that no other runs its node (pure).

    A copy of a manager has forgotten its later votes and log entries. That is harmless once the
    others have marked it Down. Otherwise it could elect a leader that lacks committed entries.

    Args:
        record: This node's membership.
        found: This host.
        states: The node's state according to the managers that know it.
        silent_s: Time for which no manager has known it.
    """
    if states:
        return states == {NodeState.DOWN}
    known, managers = record.host or found, dict(record.managers)
    has_new_mac = bool(known.mac and found.mac) and known.mac != found.mac
    needs_quorum = has_new_mac and record.node in managers and len(managers) > 1
    return silent_s >= SILENCE_S and not needs_quorum


class CloneGuard:
    """Decides whether this host may run its node, and reports copies. It outlives the members."""

    def __init__(self, config: NodeConfig, system: HostSystem, board: FaultBoard) -> None:
        self._config = config
        self._system = system
        self._board = board
        self._refused: NodeId | None = None
        """The node that this host is a copy of, in case the membership file cannot be written."""
        self._challenge: Callable[[], Awaitable[Mapping[NodeId, ChallengeReply]]] | None = None
        """Set while a member waits in `admit`."""
        self._accepted = asyncio.Event()
        self._clearing = asyncio.Lock()

    async def admit(
        self,
        record: MembershipRecord,
        found: Host,
        peers: ManagerClient,
        *,
        store: Callable[[Host], None],
        on_hold: Callable[[], None],
    ) -> None:
        """Return once this host may run the node, which may be never.

        Args:
            record: This node's membership.
            found: This host's current attributes.
            peers: Client for the managers.
            store: Saves `MembershipRecord.host`.
            on_hold: Called whenever the host is found unable to start, except while it waits the
                first `SILENCE_S` for its node to be Down.
        """
        known, original, is_clear = record.host or found, "", False
        if known == found and self._refused != record.node:
            return
        challenge = Challenge(record.node, host_id(found, self._config.run_root))
        self._challenge = partial(_find_original, peers, record, known, challenge)
        self._accepted.clear()
        has_booted = record.boot != boot_id(self._config.run_root)
        clock = asyncio.get_running_loop().time
        began_at = state_known_at = clock()
        try:
            while not self._accepted.is_set():
                replies = await self._challenge()
                original = original_of(replies) or original
                states = {it.state for it in replies.values()} - {NodeState.UNKNOWN}
                state_known_at = clock() if states else state_known_at
                if original or self._refused == record.node:
                    known = replace(known, is_copy=True)
                    self._refused = record.node
                    store(known)
                has_address = _has_address(record, self._system.addresses())
                if may_start(known, found, has_manager=bool(replies), has_address=has_address):
                    now = clock()
                    if not has_booted or is_abandoned(record, found, states, now - state_known_at):
                        return
                    if now - began_at < SILENCE_S:
                        await wait_for_event(self._accepted, SILENCE_POLL_S)
                        continue
                kind = FaultKind.HOST_IS_COPY if known.is_copy else FaultKind.HOST_CHANGED
                self._board.set(_SOURCE, [Fault(kind, original or known.address)])
                on_hold()
                is_clear = is_clear or (known.is_copy and await self.clear_host())
                await wait_for_event(self._accepted, ASK_INTERVAL_S)
            self._refused = None
            store(found)
        finally:
            self._challenge = None
            self._board.set(_SOURCE, [])

    async def accept(self) -> None:
        """Let the waiting member start.

        Raises:
            ConflictError: If no member is waiting, or another host of the node responds.
        """
        if self._challenge is None:
            raise ConflictError("this host is not waiting to be accepted")
        if original := original_of(await self._challenge()):
            raise ConflictError(
                f"this node still runs at {original}: shut that host down for good first"
            )
        self._accepted.set()

    async def clear_host(self) -> bool:
        """Stop the tasks and networks that run without an agent, and return whether that worked."""
        try:
            async with self._clearing:
                await self._system.tear_down(STOP_GRACE_S)
        except (OSError, DriverError) as error:
            logger.warning("failed to stop this host's tasks and networks: error=%s", error)
            return False
        return True

    async def watch(self, record: MembershipRecord, client: SessionClient) -> None:
        """Report the copies of a running node. Return if the managers refuse this host as one."""
        clock = asyncio.get_running_loop().time
        seen: dict[str, float] = {}
        client.on_challenge = lambda copy: seen.update({f"{record.address}/{copy}": clock()})
        try:
            while not await wait_for_event(client.refused, ASK_INTERVAL_S):
                seen = {it: at for it, at in seen.items() if clock() - at < FORGET_COPY_S}
                self._board.set(_SOURCE, [Fault(FaultKind.NODE_CLONED, it) for it in seen])
        finally:
            self._board.set(_SOURCE, [])
        self._refused = record.node


def _has_address(record: MembershipRecord, interfaces: Interfaces) -> bool:
    return record.is_behind_nat or not is_behind_nat(record.address, interfaces)


async def _find_original(
    peers: ManagerClient, record: MembershipRecord, known: Host, challenge: Challenge
) -> dict[NodeId, ChallengeReply]:
    """Return the result of `ManagerClient.challenge`, including a manager's previous address."""
    managers = dict(record.managers)
    if record.node in managers:
        managers[record.node] = host_port(known.address, record.control_port)
    joined = product(sorted(managers.keys() - {record.node}), record.names)
    targets = dict.fromkeys((*managers.items(), *joined))
    replies = await peers.challenge([ManagerAddress(*it) for it in targets], challenge)
    # Only the original has this node's certificate. Without a quorum, it has no session.
    if record.node in replies:
        replies[record.node] = ChallengeReply(known.address)
    return replies
