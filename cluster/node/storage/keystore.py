"""This node's own secrets on its disk: plain, or sealed while the cluster locks its managers.

A random key seals them. That key is in the file `lock`, sealed with the cluster's unlock key, so
that another unlock key changes one file. A manager that starts finds that file, and can do nothing
before somebody brings the unlock key: `swarm unlock`.

Invariant: while any secret is sealed, `lock` is there. What a crash interrupts, the next `open` or
`lock_with` completes.
"""

from __future__ import annotations

import secrets
from pathlib import Path

from cluster.ca.files import CertificateDirectory
from cluster.ca.unlock_keys import KEY_BYTES, parse_unlock_key
from cluster.consensus.errors import StorageError
from cluster.consensus.storage.encrypted_files import open_file, seal_file
from cluster.consensus.storage.headers import FileKind
from cluster.linux.atomic_file import sync_directory, write_private
from cluster.model.errors import InvalidArgumentError

LOCK_FILE = "lock"
CERTIFICATES_DIRECTORY = "certificates"
GOSSIP_SECRET = "gossip.secret"  # noqa: S105  (a file's name)
DATA_KEY = "raft.key"
"""Key of a manager's log and snapshots."""


class KeyStore:
    """The secrets in one data root."""

    def __init__(self, data_root: Path) -> None:
        """Look at nothing yet."""
        self.certificates = CertificateDirectory(data_root / CERTIFICATES_DIRECTORY)
        self.root = data_root
        self._key = b""
        """What secrets are sealed with; empty: they are plain, or nobody has opened them yet."""
        self._unlock_key = b""

    @property
    def is_locked(self) -> bool:
        """Whether nothing can be read before `open`."""
        if self._key or not (self.root / LOCK_FILE).exists():
            return False
        # What `lock_with` has only begun, or almost undone, locks nothing.
        return self.certificates.is_encrypted or any(
            _is_encrypted(self._content(name)) for name in (GOSSIP_SECRET, DATA_KEY)
        )

    def open(self, unlock_key: str) -> None:
        """Make the secrets readable for this process.

        Raises:
            Invalid: that is not the key; in Swarm's words.
        """
        try:
            wanted = parse_unlock_key(unlock_key)
            key = _decrypt((self.root / LOCK_FILE).read_bytes(), wanted)
        except (InvalidArgumentError, StorageError) as error:
            raise InvalidArgumentError(
                "swarm could not be unlocked: invalid key provided"
            ) from error
        self._take_key(key)
        self._reencrypt(key)
        self._unlock_key = wanted

    def lock_with(self, unlock_key: bytes) -> None:
        """Seal everything so that this key opens it; empty: have it plain. Again: no effect.

        Raises:
            OSError: the disk failed; what is there can be read as before.
        """
        if unlock_key == self._unlock_key:
            return
        lock = self.root / LOCK_FILE
        if unlock_key:
            key = self._key or secrets.token_bytes(KEY_BYTES)
            write_private(lock, seal_file(FileKind.SECRET, unlock_key, key))
            self._reencrypt(key)
        else:
            self._reencrypt(b"")
            self.delete(LOCK_FILE)
        self._unlock_key = unlock_key

    def discard(self) -> None:
        """Throw away all that is sealed: nobody has the key. Raises OSError."""
        self.certificates.remove()
        self.delete(GOSSIP_SECRET, DATA_KEY, LOCK_FILE)

    def read(self, name: str) -> bytes:
        """Return a secret; empty: there is none. Raises OSError."""
        content = self._content(name)
        return _decrypt(content, self._key) if _is_encrypted(content) else content

    def write(self, name: str, secret: bytes) -> None:
        """Keep a secret. Raises OSError."""
        content = seal_file(FileKind.SECRET, self._key, secret) if self._key else secret
        write_private(self.root / name, content)

    def delete(self, *names: str) -> None:
        """Remove secrets. Raises OSError."""
        for name in names:
            (self.root / name).unlink(missing_ok=True)
        sync_directory(self.root)

    def _content(self, name: str) -> bytes:
        path = self.root / name
        return path.read_bytes() if path.exists() else b""

    def _take_key(self, key: bytes) -> None:
        self._key = key
        self.certificates.passphrase = key.hex().encode()

    def _reencrypt(self, key: bytes) -> None:
        """Write everything anew, sealed with this key; empty: plain."""
        held = {name: self.read(name) for name in (GOSSIP_SECRET, DATA_KEY)}
        credentials = None
        if self.certificates.exists():
            credentials, _ = self.certificates.load_at_any_time()
        self._take_key(key)
        for name, secret in held.items():
            if secret:
                self.write(name, secret)
        if credentials is not None:
            self.certificates.save(credentials)


def _decrypt(encrypted: bytes, key: bytes) -> bytes:
    """Return what is sealed. Raises StorageFailure: another key, or damage."""
    return open_file(FileKind.SECRET, key, "the secret", encrypted)


def _is_encrypted(content: bytes) -> bool:
    return content.startswith(FileKind.SECRET.value)
