"""A backup: everything that one manager is, in one sealed file.

It holds the cluster's state with its CA and secrets, and the manager's own identity, so that nodes
know the manager that is restored from it, wherever it then runs. It is encrypted with the cluster's
backup key, which changes only with `swarm backup-key --rotate`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec

from cluster.ca.certificates import is_key_of
from cluster.ca.errors import CertificateError
from cluster.ca.files import Credentials
from cluster.consensus.errors import StorageError
from cluster.consensus.recovery import RecoveredState
from cluster.consensus.storage.encrypted_files import open_file, seal_file
from cluster.consensus.storage.headers import FileKind
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import base36
from cluster.node.storage.state_file import MembershipRecord
from cluster.state.codec import CorruptStateError, decode_snapshot

_KEY_START = "HWKEY-1-"
_KEY_DIGITS = 50
"""Base36 digits of 256 bits."""


@dataclass(frozen=True, slots=True)
class Backup:
    """What is in the file."""

    made_at: float
    """Unix time, seconds."""
    record: MembershipRecord
    credentials: Credentials
    gossip_secret: bytes = field(repr=False)
    remains: RecoveredState
    state: bytes = field(repr=False)
    """The replicated state (`cluster.state.codec`)."""


def format_key(key: bytes) -> str:
    """Return the key as people keep it."""
    return _KEY_START + base36(int.from_bytes(key), _KEY_DIGITS)


def encrypt_backup(backup: Backup, key: bytes) -> bytes:
    """Return the file."""
    return seal_file(FileKind.BACKUP, key, msgspec.msgpack.encode(backup))


def open_untrusted(data: bytes, key: str) -> Backup:
    """Return what is in a file, checked.

    Raises:
        Invalid: another key, another file, or a damaged one.
    """
    digits = key.strip().removeprefix(_KEY_START)
    try:
        secret = int(digits, 36).to_bytes(32)
    except (ValueError, OverflowError):
        raise InvalidArgumentError(
            f"the key of a backup begins with {_KEY_START}: that is none"
        ) from None
    try:
        content = open_file(FileKind.BACKUP, secret, "the file", data)
        backup = msgspec.msgpack.decode(content, type=Backup)
        decode_snapshot(backup.state)
        is_whole = is_key_of(backup.credentials.key, backup.credentials.certificate)
    except (StorageError, msgspec.MsgspecError, CorruptStateError, CertificateError) as error:
        raise InvalidArgumentError(f"this backup cannot be used: {error}") from error
    if not is_whole:
        raise InvalidArgumentError("this backup cannot be used: its key is not its certificate's")
    return backup
