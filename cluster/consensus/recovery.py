"""Begins a group of managers anew from what one of them has, when the others are lost.

`replay_log` brings a state machine up to the end of a manager's log, committed or not: whatever was
acknowledged while this manager was part of the majority is in there. `write_recovery_snapshot` makes this manager
the only member. It writes one snapshot, far beyond the end of the log: it counts as soon as it is
there, and what a manager loads beside it, it drops.

Invariant: the disks of all others are remembered as removed. Should they come back, even as a
majority of the old group, they learn that it is over as soon as they reach this manager.

Used while no `RaftNode` runs on the directory.
"""

from __future__ import annotations

from dataclasses import dataclass

from cluster.consensus.apply import apply_entry
from cluster.consensus.bootstrap import load_wal
from cluster.consensus.config import RaftConfig
from cluster.consensus.errors import StorageError
from cluster.consensus.members import NO_OP, Address, Member
from cluster.consensus.sessions import Sessions, StateMachine
from cluster.consensus.storage.files import Directory
from cluster.consensus.storage.snapshots import Snapshot, SnapshotStore
from cluster.consensus.voters import REMOVED_MAX, Voters

RECOVERY_INDEX_GAP = 1_000_000_000
"""By how much the index grows at least: what the lost managers committed, and told to nodes,
without this one was at lower indexes."""


@dataclass(frozen=True, slots=True)
class RecoveredState:
    """What one manager knew of its group, besides the state."""

    index: int
    """Of the last entry."""
    term: int
    disks: tuple[str, ...]
    """Of all managers, and of those removed before."""


def replay_log(
    directory: Directory, *, node_id: str, cluster_id: str, data_key: bytes, machine: StateMachine
) -> RecoveredState:
    """Bring `machine` up to the last entry that this manager has.

    Raises:
        StorageFailure: it has no state, or a damaged one.
    """
    wal = load_wal(directory, node_id=node_id, cluster_id=cluster_id, data_key=data_key)
    wal.close()
    snapshot = SnapshotStore(directory, data_key=data_key, chunk_bytes=1).opened
    if snapshot is None:
        raise StorageError("this manager was never told the cluster's state")
    sessions = Sessions(machine, sessions_max=RaftConfig().sessions_max)
    sessions.restore(snapshot.state)
    voters = Voters(Member(node_id, "", 0, wal.identity.disk_id), contacts=())
    voters.restore(snapshot.members, snapshot.removed, ())
    for content, index, _ in wal.entries_from(snapshot.index + 1):
        apply_entry(index, content, sessions, voters)
    disks = (*voters.removed, *(member.disk_id for member in voters.applied.values()))
    last = max(wal.last_index, snapshot.index)
    return RecoveredState(last, max(wal.term, snapshot.last[2]), disks)


def write_recovery_snapshot(
    directory: Directory,
    recovered: RecoveredState,
    *,
    node_id: str,
    cluster_id: str,
    data_key: bytes,
    address: Address,
    machine: StateMachine,
    command: bytes,
    now: float,
) -> None:
    """Make this manager, which has a log in `directory`, the only one, with the machine's state.

    `command` is applied first, so that the state itself is newer than what the others had. now:
    unix time, seconds. Its milliseconds are an index, too: one state may be revived twice, and
    nodes must not take the second for the older one.

    Raises:
        StorageFailure: the disk failed; nothing has changed.
    """
    wal = load_wal(directory, node_id=node_id, cluster_id=cluster_id, data_key=data_key)
    wal.close()
    me = Member(node_id, *address, wal.identity.disk_id)
    last = max(recovered.index + RECOVERY_INDEX_GAP, int(now * 1000))
    machine.apply(last, command)
    store = SnapshotStore(directory, data_key=data_key, chunk_bytes=1)
    snapshot = Snapshot(
        last=(NO_OP, last, recovered.term),
        previous=(NO_OP, last - 1, recovered.term),
        members=(me,),
        state=Sessions(machine, sessions_max=1).dump()(),
        removed=tuple(disk for disk in recovered.disks if disk != me.disk_id)[-REMOVED_MAX:],
    )
    store.publish(store.write(snapshot))
