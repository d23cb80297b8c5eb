"""Backups: encryption, integrity, scheduling and restore."""

import asyncio
import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.aio.storage import StorageGuard
from cluster.ca.authority import authority_of
from cluster.consensus.recovery import RecoveredState, replay_log
from cluster.consensus.storage.files import DiskDirectory
from cluster.control.certificates import ca_rotation
from cluster.control.liveness import LivenessInputs, LivenessMonitor, LivenessSample
from cluster.control.problem_rules.observations import Observations
from cluster.control.problems import find_problems
from cluster.formats.pki.certificates import BACKDATE_S, is_key_of, new_request, verify_untrusted
from cluster.model.cluster import Cluster, NextCa, RootCa
from cluster.model.container import Mount, MountKind
from cluster.model.errors import FailedPreconditionError, InvalidArgumentError, UnavailableError
from cluster.model.faults import FaultBoard
from cluster.model.https.acme_certificate import AcmeCertificate
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import Availability, Node, NodeDescription, NodeSpec, NodeState, Role
from cluster.model.protocol_level import LEVEL
from cluster.model.service import TaskSpec
from cluster.model.task import Task, TaskState, TaskStatus
from cluster.model.volume import VolumeBinding
from cluster.node.manager.backup_schedule import RETRY_S, keep_backups, name_of
from cluster.node.storage import state_file
from cluster.node.storage.backup import Backup, encrypt_backup, format_key, open_untrusted
from cluster.node.storage.bootstrap import data_key
from cluster.node.storage.config import RAFT_DIRECTORY, BackupPlan
from cluster.node.storage.configured_paths import ConfiguredPaths
from cluster.node.storage.keystore import KeyStore
from cluster.node.storage.recovery import force_new_cluster, pause_if_volumes_are_missing, restore
from cluster.node.storage.state_file import MembershipRecord
from cluster.state.apply import apply
from cluster.state.changes import (
    DeleteNode,
    PutCertificate,
    PutCluster,
    PutNode,
    PutTask,
    PutVolumeBinding,
)
from cluster.state.codec import encode_snapshot
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import tasks_of
from cluster.store.replica import Replica
from cluster.volumes.catalog import data_directory
from tests.unit.node.founded import MADE
from tests.unit.node.storage.sample_record import RECORD
from tests.unit.virtual_time import virtual

STATE = encode_snapshot(apply(Snapshot(), MADE.changes, 3))
BACKUP = Backup(1.7e9, RECORD, MADE.credentials, b"s" * 32, RecoveredState(3, 1, ("disk",)), STATE)
KEY = MADE.cluster.backup_key
ENCRYPTED = encrypt_backup(BACKUP, KEY)


def test_round_trip() -> None:
    assert open_untrusted(ENCRYPTED, f" {format_key(KEY)}\n") == BACKUP
    assert MADE.cluster.ca_key not in ENCRYPTED


@pytest.mark.parametrize(
    ("key", "why"),
    [
        (format_key(bytes(32)), "wrong key, or damaged"),
        ("", "invalid backup key: expected HWKEY-1-"),
        ("HWKEY-1-!", "invalid backup key: expected HWKEY-1-"),
        ("HWKEY-1-" + "z" * 60, "invalid backup key: expected HWKEY-1-"),
    ],
)
def test_wrong_or_malformed_key_is_rejected(key: str, why: str) -> None:
    with pytest.raises(InvalidArgumentError, match=why):
        open_untrusted(ENCRYPTED, key)


def test_backup_of_an_earlier_release_is_not_reported_as_corrupt() -> None:
    old = ENCRYPTED[:8] + (1).to_bytes(8) + ENCRYPTED[16:]
    with pytest.raises(InvalidArgumentError, match=r"earlier release .*use the release that wrote"):
        open_untrusted(old, format_key(KEY))


@given(st.integers(0, len(ENCRYPTED) - 1), st.integers(1, 255))
def test_corrupt_backup_is_rejected(place: int, bits: int) -> None:
    damaged = bytearray(ENCRYPTED)
    damaged[place] ^= bits
    for data in (bytes(damaged), ENCRYPTED[:place]):
        with pytest.raises(InvalidArgumentError, match="invalid backup: "):
            open_untrusted(data, format_key(KEY))


def paths_in(data_root: Path) -> ConfiguredPaths:
    return ConfiguredPaths(data_root, StorageGuard(data_root))


@virtual
async def test_scheduled_backup_is_retried_and_old_files_are_deleted(tmp_path: Path) -> None:
    plan = BackupPlan(tmp_path, every_s=100.0, kept=2)
    now = 1.7e9
    for age_s in (300, 200, 150):
        old = tmp_path / name_of(now - age_s)
        old.touch()
        os.utime(old, (now - age_s, now - age_s))
    answers: list[bytes | UnavailableError] = [UnavailableError("no leader"), b"sealed"]

    async def make() -> bytes:
        answer = answers.pop(0)
        if isinstance(answer, UnavailableError):
            raise answer
        return answer

    with suppress(TimeoutError):
        async with asyncio.timeout(90.0):
            await keep_backups(plan, make, lambda: now, FaultBoard(), paths_in(tmp_path))
    kept = {name: (tmp_path / name).exists() for name in map(name_of, (now - 200, now - 150, now))}
    assert list(kept.values()) == [False, True, True]
    assert (tmp_path / name_of(now)).read_bytes() == b"sealed"


@virtual
async def test_failing_backup_is_a_problem_until_one_is_written(tmp_path: Path) -> None:
    plan, board = BackupPlan(tmp_path / "disk", every_s=1000.0), FaultBoard()
    plan.directory.touch()

    async def make() -> bytes:
        return b"sealed"

    def kinds() -> list[str]:
        return [
            it.kind for it in find_problems(Snapshot(), Observations(0, faults=board.current()))
        ]

    async with asyncio.TaskGroup() as group:
        schedule = group.create_task(
            keep_backups(plan, make, lambda: 1e9, board, paths_in(tmp_path))
        )
        await asyncio.sleep(1)
        assert kinds() == ["backup-failed"]
        plan.directory.unlink()
        plan.directory.mkdir()
        await asyncio.sleep(RETRY_S)
        assert kinds() == []
        schedule.cancel()


def test_backup_key_survives_ca_rotation() -> None:
    cluster = MADE.cluster
    rotating = replace(cluster, next_ca=NextCa(RootCa(b"new", b"new key"), is_signing=True))
    (change,) = ca_rotation.decide(Snapshot(cluster=rotating), lambda _: cluster.join_tokens)
    assert isinstance(change, PutCluster)
    assert change.cluster.ca_key == b"new key"
    assert change.cluster.backup_key == cluster.backup_key


def test_restored_manager_is_paused_only_if_it_lacks_a_bound_volume(tmp_path: Path) -> None:
    node = MADE.node.id
    binding = PutVolumeBinding(VolumeBinding("data", "db", 1, node, "m1"))
    snapshot = apply(Snapshot(), [*MADE.changes, binding], 3)
    restored = apply(snapshot, pause_if_volumes_are_missing(snapshot, node, tmp_path), 4)
    assert restored.nodes[node].spec.availability is Availability.PAUSE
    data_directory(tmp_path, "data").mkdir(parents=True)
    assert not pause_if_volumes_are_missing(snapshot, node, tmp_path)


def stored_state(keystore: KeyStore, record: MembershipRecord = RECORD) -> Snapshot:
    replica = Replica()
    replay_log(
        DiskDirectory(keystore.root / RAFT_DIRECTORY),
        node_id=record.node,
        cluster_id=record.cluster,
        data_key=data_key(keystore),
        machine=replica,
    )
    return replica.snapshot()


@pytest.mark.promise("cluster-recovery")
def test_node_of_a_backup_is_a_problem_until_it_connects(tmp_path: Path) -> None:
    keystore, now = KeyStore(tmp_path), 1.7e9
    worker = Node(NodeId("w1"), NodeSpec(Role.WORKER), NodeDescription("w1"), 2)
    changes = [*MADE.changes, PutNode(replace(worker, state=NodeState.READY))]
    state = encode_snapshot(apply(Snapshot(), changes, 3))
    restore(keystore, RECORD, replace(BACKUP, state=state), now)

    def named_after(age_s: float, samples: dict[NodeId, LivenessSample]) -> list[str]:
        snapshot, overloaded = stored_state(keystore), LivenessInputs(now, samples, (), (), 120)
        decided = LivenessMonitor().decide(snapshot, overloaded, now + age_s)
        problems = find_problems(apply(snapshot, decided, snapshot.index + 1), Observations(now))
        return [it.node for it in problems if it.kind == "no-report"]

    assert named_after(0, {}) == named_after(60, {}) == [worker.id]
    assert named_after(1, {worker.id: LivenessSample(worker.id, now, has_session=True)}) == []


def test_restored_manager_has_a_new_certificate(tmp_path: Path) -> None:
    now = 1.7e9 + 600
    credentials = restore(KeyStore(tmp_path), RECORD, BACKUP, now)
    identity = verify_untrusted(credentials.certificate, BACKUP.credentials.ca, now)
    assert (identity.node, identity.role) == (RECORD.node, Role.MANAGER)
    assert identity.not_before + BACKDATE_S == now
    assert is_key_of(credentials.key, credentials.certificate)


@pytest.mark.promise("recovered-revocations")
def test_recovered_state_on_disk_accepts_only_new_join_tokens(tmp_path: Path) -> None:
    keystore = KeyStore(tmp_path)

    def check_stored(old: Cluster) -> Cluster:
        new = stored_state(keystore).cluster
        assert new is not None
        role_of = authority_of(new).role_of_token_untrusted
        for token in (old.join_tokens.worker, old.join_tokens.manager):
            with pytest.raises(InvalidArgumentError, match="join token"):
                role_of(token)
        assert role_of(new.join_tokens.worker) is Role.WORKER
        assert role_of(new.join_tokens.manager) is Role.MANAGER
        return new

    restore(keystore, RECORD, BACKUP, 1.7e9)
    restored = check_stored(MADE.cluster)
    force_new_cluster(keystore, RECORD, 1.7e9)
    check_stored(restored)


def test_backup_is_rejected_if_its_key_does_not_match_its_certificate() -> None:
    backup = replace(BACKUP, credentials=replace(MADE.credentials, key=new_request().key))
    with pytest.raises(InvalidArgumentError, match="does not match its certificate"):
        open_untrusted(encrypt_backup(backup, KEY), format_key(KEY))


def test_backup_of_a_newer_release_is_rejected() -> None:
    newer = encode_snapshot(Snapshot(level=LEVEL + 1))
    with pytest.raises(InvalidArgumentError, match=f"failed to restore .* level {LEVEL + 1}"):
        open_untrusted(encrypt_backup(replace(BACKUP, state=newer), KEY), format_key(KEY))


@pytest.mark.parametrize(
    ("volume", "state", "desired", "expected"),
    [
        ("missing", TaskState.STARTING, TaskState.RUNNING, TaskState.SHUTDOWN),
        ("missing", TaskState.PENDING, TaskState.RUNNING, TaskState.RUNNING),
        ("missing", TaskState.RUNNING, TaskState.RUNNING, TaskState.RUNNING),
        ("missing", TaskState.STARTING, TaskState.REMOVE, TaskState.REMOVE),
        ("present", TaskState.STARTING, TaskState.RUNNING, TaskState.RUNNING),
    ],
)
def test_restore_stops_only_tasks_that_would_start_with_an_empty_volume(
    tmp_path: Path, volume: str, state: TaskState, desired: TaskState, expected: TaskState
) -> None:
    node = MADE.node.id
    spec = TaskSpec("db", mounts=(Mount(MountKind.VOLUME, "/data", volume),))
    task = Task(TaskId("t"), ServiceId("s"), "db", spec, 1, node, desired_state=desired)
    bindings = [
        PutVolumeBinding(VolumeBinding(it, "db", 1, node, "m1")) for it in ("missing", "present")
    ]
    snapshot = replace(
        apply(Snapshot(), [*MADE.changes, *bindings], 3),
        tasks=tasks_of([replace(task, status=TaskStatus(state))]),
    )
    data_directory(tmp_path, "present").mkdir(parents=True)
    restored = apply(snapshot, pause_if_volumes_are_missing(snapshot, node, tmp_path), 4)
    assert restored.tasks[task.id].desired_state is expected


def test_restore_leaves_a_created_container_startable(tmp_path: Path) -> None:
    """A container that was shut down like a replica could never begin another run."""
    node, ready = MADE.node.id, TaskState.READY
    spec = TaskSpec("db", mounts=(Mount(MountKind.VOLUME, "/data", "data"),))
    box = Task(TaskId("box"), ServiceId("box"), "box", spec, node=node, desired_state=ready)
    binding = PutVolumeBinding(VolumeBinding("data", "db", 1, node, "m1"))
    created = PutTask(replace(box, status=TaskStatus(ready)))
    snapshot = apply(Snapshot(), [*MADE.changes, binding, created], 3)
    restored = apply(snapshot, pause_if_volumes_are_missing(snapshot, node, tmp_path), 4)
    assert restored.tasks == snapshot.tasks


def test_restore_pauses_nothing_if_the_manager_was_removed(tmp_path: Path) -> None:
    node = MADE.node.id
    binding = PutVolumeBinding(VolumeBinding("data", "db", 1, node, "m1"))
    snapshot = apply(Snapshot(), [*MADE.changes, binding, DeleteNode(node)], 3)
    assert not pause_if_volumes_are_missing(snapshot, node, tmp_path)


def test_restore_leaves_a_drained_manager_drained(tmp_path: Path) -> None:
    node = replace(MADE.node, spec=NodeSpec(Role.MANAGER, availability=Availability.DRAIN))
    binding = PutVolumeBinding(VolumeBinding("data", "db", 1, node.id, "m1"))
    snapshot = apply(Snapshot(), [*MADE.changes, PutNode(node), binding], 3)
    restored = apply(snapshot, pause_if_volumes_are_missing(snapshot, node.id, tmp_path), 4)
    assert restored.nodes[node.id].spec.availability is Availability.DRAIN


def test_volumes_of_other_nodes_do_not_pause_a_restored_manager(tmp_path: Path) -> None:
    binding = PutVolumeBinding(VolumeBinding("data", "db", 1, NodeId("w1"), "w1"))
    snapshot = apply(Snapshot(), [*MADE.changes, binding], 3)
    assert not pause_if_volumes_are_missing(snapshot, MADE.node.id, tmp_path)


def test_recovery_expects_a_new_session_only_from_other_nodes_that_were_ready(
    tmp_path: Path,
) -> None:
    keystore, record = KeyStore(tmp_path), replace(RECORD, node=MADE.node.id)
    down = Node(NodeId("w1"), NodeSpec(Role.WORKER), NodeDescription("w1"), 2, state=NodeState.DOWN)
    before = apply(Snapshot(), [*MADE.changes, PutNode(down)], 3)
    restore(keystore, record, replace(BACKUP, state=encode_snapshot(before)), 1.7e9)
    assert stored_state(keystore, record).nodes == before.nodes


def test_forced_cluster_keeps_its_new_address_after_a_restart(tmp_path: Path) -> None:
    keystore, moved = KeyStore(tmp_path), replace(RECORD, address="192.0.2.77")
    restore(keystore, RECORD, BACKUP, 1.7e9)
    force_new_cluster(keystore, moved, 1.7e9)
    assert state_file.load(tmp_path) == moved


def test_cluster_is_not_forced_from_a_damaged_log(tmp_path: Path) -> None:
    keystore = KeyStore(tmp_path)
    restore(keystore, RECORD, BACKUP, 1.7e9)
    (tmp_path / RAFT_DIRECTORY / "log").unlink()
    with pytest.raises(FailedPreconditionError, match=r"raft/log is damaged.*try another manager"):
        force_new_cluster(keystore, RECORD, 1.7e9)
    assert state_file.load(tmp_path) is None


def test_cluster_can_be_forced_before_its_first_objects_are_committed(tmp_path: Path) -> None:
    keystore = KeyStore(tmp_path)
    restore(keystore, RECORD, replace(BACKUP, state=encode_snapshot(Snapshot())), 1.7e9)
    restored_index = stored_state(keystore).index
    force_new_cluster(keystore, RECORD, 1.7e9)
    assert stored_state(keystore).cluster is None
    assert stored_state(keystore).index > restored_index


def test_restore_renews_the_acme_certificates(tmp_path: Path) -> None:
    keystore, certificate = KeyStore(tmp_path), AcmeCertificate("a.org", renew_at=2e9)
    before = apply(Snapshot(), [*MADE.changes, PutCertificate(certificate)], 3)
    restore(keystore, RECORD, replace(BACKUP, state=encode_snapshot(before)), 1.7e9)
    assert [it.renew_at for it in stored_state(keystore).certificates.values()] == [0.0]
