"""A damaged file that cannot be rebuilt is kept and named, whatever the damage."""

import asyncio
import errno
import ssl
from collections.abc import AsyncGenerator, Coroutine, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import NoReturn
from unittest.mock import AsyncMock, Mock, patch

import pytest

from cluster.api.backend.membership import InitRequest
from cluster.api.backend.node_context import LocalState
from cluster.ca.unlock_keys import format_unlock_key
from cluster.consensus.bootstrap import Bootstrap, InitialState
from cluster.consensus.node import RaftNode
from cluster.consensus.storage import wal
from cluster.formats.pki.certificates import new_request
from cluster.images.leases import CopyLeases
from cluster.linux.damage import DamagedFileError, reading
from cluster.linux.file_tree import remove_tree
from cluster.model.errors import FailedPreconditionError, UnavailableError
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.model.ids import NodeId
from cluster.node.manager.supervisor import ManagerSupervisor
from cluster.node.member.lifecycle import MembershipLifecycle
from cluster.node.storage import bootstrap, directories, gossip_keys, state_file
from cluster.node.storage.config import RAFT_DIRECTORY, NodeConfig
from cluster.node.storage.keystore import DATA_KEY, GOSSIP_SECRET, KeyStore
from cluster.store.replica import Replica
from tests.support.state_files import (
    DAMAGES,
    IDENTITY,
    NOT_DIRECTORIES,
    RAFT,
    fingerprint,
    put_back,
)
from tests.unit.node.founded import MADE
from tests.unit.node.storage.sample_record import RECORD
from tests.unit.polling import wait_until

pytestmark = pytest.mark.promise("damaged-state")
UNLOCK_KEY = b"u" * 32


@pytest.fixture
def keystore(tmp_path: Path) -> KeyStore:
    """Return the key store of a member's data root."""
    made = KeyStore(tmp_path)
    directories.write_versions(tmp_path)
    made.certificates.save(MADE.credentials)
    state_file.save(tmp_path, RECORD)
    (tmp_path / "worker").mkdir()
    gossip_keys.load(made)
    return made


def each_damage(root: Path, path: Path, *, but: str = "") -> Iterator[str]:
    """Damage a file in each way, and assert that the loop's body leaves it as it is."""
    content = path.read_bytes()
    for name in [it for it in DAMAGES if it != but]:
        DAMAGES[name](path)
        before = fingerprint(path)
        directories.check(root, root / "run", root / "images")
        directories.make_replaceable(root, root / "run", root / "images")
        yield name
        assert fingerprint(path) == before, name
        put_back(path, content)


@asynccontextmanager
async def running(work: Coroutine[None, None, None]) -> AsyncGenerator[None]:
    """Run a coroutine during the block, which begins at its first wait."""
    async with asyncio.TaskGroup() as group:
        task = group.create_task(work)
        await asyncio.sleep(0)
        yield
        assert not task.done()
        task.cancel()


def new_lifecycle(root: Path, board: FaultBoard) -> MembershipLifecycle:
    def new_member(*_: object) -> NoReturn:
        raise AssertionError("no member may start")

    config = NodeConfig(root, root / "run")
    return MembershipLifecycle(config, Mock(now=lambda: 0.0), new_member, board=board)


def open_raft(keystore: KeyStore, initial: InitialState | None = None) -> RaftNode:
    return RaftNode(
        node_id=RECORD.node,
        cluster_id=RECORD.cluster,
        data_key=bootstrap.data_key(keystore),
        directory=keystore.root / RAFT_DIRECTORY,
        address=(RECORD.address, RECORD.control_port),
        machine=Replica(),
        client_context=ssl.create_default_context,
        initial=initial,
    )


@pytest.mark.parametrize("name", [*IDENTITY, "lock"])
async def test_node_with_damaged_identity_names_it_and_founds_no_cluster(
    keystore: KeyStore, name: str
) -> None:
    root, board = keystore.root, FaultBoard()
    if name == "lock":
        keystore.lock_with(UNLOCK_KEY)
    for damage in each_damage(root, root / name, but="invalid text" if "/" in name else ""):
        lifecycle = new_lifecycle(root, board)
        async with running(lifecycle.run()):
            assert board.current() == (Fault(FaultKind.IDENTITY_DAMAGED, name),), damage
            assert lifecycle.membership().state is LocalState.DAMAGED
            assert str(root / name) in lifecycle.membership().error
            with pytest.raises(FailedPreconditionError, match="already part of a swarm"):
                await lifecycle.init(InitRequest())


async def test_key_that_is_damaged_under_autolock_is_named_when_unlocking(
    keystore: KeyStore,
) -> None:
    keystore.lock_with(UNLOCK_KEY)
    DAMAGES["truncated"](keystore.certificates.key_path)
    lifecycle = new_lifecycle(keystore.root, FaultBoard())
    async with running(lifecycle.run()):
        with pytest.raises(UnavailableError, match=r"node\.key is damaged"):
            await lifecycle.unlock(format_unlock_key(UNLOCK_KEY))


def test_membership_of_another_node_or_with_an_invalid_address_is_damaged(
    keystore: KeyStore,
) -> None:
    keystore.check(RECORD)
    with pytest.raises(DamagedFileError, match=r"node\.json"):
        keystore.check(replace(RECORD, node=NodeId("other")))
    path = keystore.root / state_file.FILE_NAME
    path.write_text(path.read_text().replace("192.0.2.1", "192.0.2/1"))
    with pytest.raises(DamagedFileError, match=r"node\.json"):
        state_file.load(keystore.root)


def test_interrupted_join_is_not_damage(tmp_path: Path) -> None:
    KeyStore(tmp_path).certificates.save(MADE.credentials)
    assert state_file.load(tmp_path) is None


@pytest.mark.parametrize("pattern", RAFT)
async def test_manager_with_damaged_raft_file_names_it_and_stays_stopped(
    keystore: KeyStore, pattern: str
) -> None:
    def new_manager() -> NoReturn:
        open_raft(keystore)
        raise AssertionError("the manager must not start")

    root, board = keystore.root, FaultBoard()
    open_raft(keystore, Bootstrap())
    (path,) = root.glob(pattern)
    for damage in each_damage(root, path, but="invalid text" if pattern == "raft/log" else ""):
        is_nameless = damage == "missing" and "snapshot" in pattern
        name = "raft/snapshot" if is_nameless else str(path.relative_to(root))
        supervisor = ManagerSupervisor(new_manager, root, board)
        async with running(supervisor.run()):
            assert board.current() == (Fault(FaultKind.RAFT_DAMAGED, name),), damage
            assert "doctor" in supervisor.error
        assert not board.current()


async def test_manager_starts_once_its_file_is_readable_again(
    keystore: KeyStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def new_manager() -> Mock:
        bootstrap.data_key(keystore)
        return Mock(run=asyncio.Event().wait, ready=AsyncMock())

    monkeypatch.setattr("cluster.node.manager.supervisor.RETRY_S", 0.01)
    open_raft(keystore, Bootstrap())
    board = FaultBoard()
    supervisor = ManagerSupervisor(new_manager, keystore.root, board)
    failure = OSError(errno.EIO, "Input/output error")
    async with AsyncExitStack() as stack:
        with patch.object(Path, "read_bytes", Mock(side_effect=failure)):
            await stack.enter_async_context(running(supervisor.run()))
            await wait_until(board.current)
            await asyncio.sleep(0.05)  # the fault outlasts the retries
            assert board.current() == (Fault(FaultKind.RAFT_DAMAGED, DATA_KEY),)
        await wait_until(supervisor.ready.is_set)
        assert (board.current(), supervisor.error) == ((), "")


def test_lock_file_stays_while_an_encrypted_raft_key_is_unreadable(keystore: KeyStore) -> None:
    key, path = bootstrap.data_key(keystore), keystore.root / DATA_KEY
    keystore.lock_with(UNLOCK_KEY)
    content = path.read_bytes()
    DAMAGES["directory"](path)
    with pytest.raises(DamagedFileError, match=DATA_KEY):
        keystore.lock_with(b"")
    put_back(path, content)
    restarted = KeyStore(keystore.root)
    restarted.open(format_unlock_key(UNLOCK_KEY))
    assert restarted.read(DATA_KEY) == key


async def test_other_raft_key_is_named_instead_of_the_log(keystore: KeyStore) -> None:
    def new_manager() -> NoReturn:
        open_raft(keystore)
        raise AssertionError("the manager must not start")

    open_raft(keystore, Bootstrap())
    keystore.write(DATA_KEY, b"k" * 32)
    board = FaultBoard()
    async with running(ManagerSupervisor(new_manager, keystore.root, board).run()):
        assert board.current() == (Fault(FaultKind.RAFT_DAMAGED, DATA_KEY),)


def test_raft_key_without_a_log_is_damage_unless_the_log_was_never_written(
    keystore: KeyStore,
) -> None:
    assert bootstrap.data_key(keystore) == bootstrap.data_key(keystore)
    (keystore.root / RAFT_DIRECTORY / wal.NEW_NAME).unlink()
    with pytest.raises(DamagedFileError, match="raft/log"):
        bootstrap.data_key(keystore)


async def test_manager_that_lost_all_raft_files_gets_no_new_ones_until_it_is_demoted(
    keystore: KeyStore,
) -> None:
    open_raft(keystore, Bootstrap())
    keystore.delete(DATA_KEY, RAFT_DIRECTORY)
    with pytest.raises(DamagedFileError, match=DATA_KEY):
        bootstrap.data_key(keystore)
    assert not list(keystore.root.glob("raft*"))
    bootstrap.delete_manager_state(keystore.root)
    assert bootstrap.data_key(keystore)


def test_damaged_initial_objects_are_named(keystore: KeyStore) -> None:
    root = keystore.root
    bootstrap.save_bootstrap(root, MADE.changes)
    for _ in each_damage(root, root / bootstrap.BOOTSTRAP_FILE, but="missing"):
        with pytest.raises(DamagedFileError, match="bootstrap"):
            bootstrap.load_bootstrap(root)


def test_damaged_gossip_secret_is_neither_used_nor_rewritten(keystore: KeyStore) -> None:
    for damage in each_damage(keystore.root, keystore.root / GOSSIP_SECRET, but="missing"):
        assert gossip_keys.load(keystore).public != gossip_keys.load(keystore).public, damage
    DAMAGES["truncated"](keystore.root / GOSSIP_SECRET)
    before = fingerprint(keystore.root / GOSSIP_SECRET)
    keystore.lock_with(UNLOCK_KEY)
    assert keystore.certificates.is_encrypted
    assert fingerprint(keystore.root / GOSSIP_SECRET) == before


@pytest.mark.parametrize("damage", DAMAGES)
def test_version_file_is_rebuilt(keystore: KeyStore, damage: str) -> None:
    root = keystore.root
    content = (root / directories.VERSION_FILE).read_bytes()
    DAMAGES[damage](root / directories.VERSION_FILE)
    directories.check(root, root / "run", root / "images")
    directories.make_replaceable(root, root / "run", root / "images")
    directories.write_versions(root)
    assert (root / directories.VERSION_FILE).read_bytes() == content


@pytest.mark.parametrize("damage", NOT_DIRECTORIES)
def test_replaceable_directory_can_be_created_again(tmp_path: Path, damage: str) -> None:
    directories.write_versions(tmp_path)
    for root, patterns in (
        (tmp_path, directories.REPLACEABLE_DIRECTORIES),
        (tmp_path / "run", directories.REPLACEABLE_RUN_DIRECTORIES),
        (tmp_path / "images", directories.REPLACEABLE_IMAGE_DIRECTORIES),
    ):
        for path in (root / it.replace("*", "a") for it in patterns):
            if damage == "dangling link" and path in (tmp_path / "tasks", tmp_path / "images"):
                continue
            path.parent.mkdir(parents=True, exist_ok=True)
            NOT_DIRECTORIES[damage](path)
            directories.check(tmp_path, tmp_path / "run", tmp_path / "images")
            directories.make_replaceable(tmp_path, tmp_path / "run", tmp_path / "images")
            path.mkdir()


@pytest.mark.parametrize("name", ["tasks", "images"])
def test_link_to_an_unmounted_disk_is_kept(tmp_path: Path, name: str) -> None:
    (tmp_path / name).symlink_to("disk")
    directories.make_replaceable(tmp_path, tmp_path / "run", tmp_path / "images")
    assert directories.dangling_links(tmp_path) == [name]
    (tmp_path / "disk").mkdir()
    assert not directories.dangling_links(tmp_path)


def test_link_to_a_directory_is_kept_but_not_one_in_place_of_a_file(tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "images").symlink_to("disk")
    NOT_DIRECTORIES["dangling link"](tmp_path / "daemon.lock")
    directories.make_replaceable(tmp_path, tmp_path / "run", tmp_path / "images")
    assert {it.name for it in tmp_path.iterdir()} == {"disk", "images"}


@pytest.mark.parametrize("damage", NOT_DIRECTORIES)
def test_kept_directory_of_the_wrong_type_is_named_and_its_remedy_works(
    keystore: KeyStore, damage: str
) -> None:
    bootstrap.data_key(keystore)
    for path in (keystore.certificates.path, keystore.root / RAFT_DIRECTORY):
        remove_tree(path)
        NOT_DIRECTORIES[damage](path)
    with pytest.raises(DamagedFileError, match="certificates/"):
        keystore.check(RECORD)
    with pytest.raises(DamagedFileError, match="raft/log"):
        bootstrap.data_key(keystore)
    keystore.discard()
    bootstrap.delete_manager_state(keystore.root)
    keystore.certificates.save(MADE.credentials)
    assert bootstrap.data_key(keystore)


def test_damaged_list_of_image_copies_counts_as_empty(tmp_path: Path) -> None:
    copies, record = CopyLeases(tmp_path / "copies"), tmp_path / "record"
    for damage in DAMAGES.values():
        remove_tree(record)
        copies.set("node", record, [f"web@sha256:{'a' * 64}"])
        assert copies.current()
        damage(record)
        assert not copies.current()


def test_shortage_of_descriptors_is_not_damage(keystore: KeyStore) -> None:
    with pytest.raises(OSError, match="Too many") as raised, reading(keystore.root / "node.json"):
        raise OSError(errno.EMFILE, "Too many open files")
    assert not isinstance(raised.value, DamagedFileError)


@pytest.mark.parametrize("damage", NOT_DIRECTORIES)
def test_image_store_on_a_hung_disk_is_left_alone(tmp_path: Path, damage: str) -> None:
    for name in ("images", "worker"):
        NOT_DIRECTORIES[damage](tmp_path / name)
    directories.check(tmp_path, tmp_path / "run", None)
    directories.make_replaceable(tmp_path, tmp_path / "run", None)
    assert [it.name for it in tmp_path.iterdir()] == ["images"]
    assert not directories.dangling_links(tmp_path, with_images=False)


def test_link_to_the_unmounted_disk_of_tasks_is_kept_while_the_image_store_hangs(
    tmp_path: Path,
) -> None:
    (tmp_path / "tasks").symlink_to("disk")
    directories.make_replaceable(tmp_path, tmp_path / "run", None)
    assert directories.dangling_links(tmp_path, with_images=False) == ["tasks"]


def test_private_key_of_another_certificate_is_named(keystore: KeyStore) -> None:
    keystore.certificates.key_path.write_bytes(new_request().key)
    with pytest.raises(DamagedFileError, match=r"node\.key is damaged: it does not match"):
        keystore.check(RECORD)
