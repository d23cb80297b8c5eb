"""Files that are sealed as a whole: a header, and all of the content under one salt."""

from __future__ import annotations

from contextlib import suppress

from cluster.consensus.errors import StorageError
from cluster.consensus.storage.encryption import FileCipher, fresh_salt
from cluster.consensus.storage.headers import HEADER_BYTES, FileKind, encode_header, read_header

_TAG_BYTES = 16


def encrypt_file(kind: FileKind, key: bytes, content: bytes) -> bytes:
    """Return a file that only this key opens, 32 bytes."""
    salt = fresh_salt()
    return encode_header(kind, salt) + _cipher(kind, key, salt).encrypt(0, content)


def decrypt_file(kind: FileKind, key: bytes, name: str, data: bytes) -> bytes:
    """Return what was sealed. name: what messages call the file.

    Raises:
        StorageFailure: another key, another kind of file, or damage.
    """
    salt = read_header(kind, name, data)
    return _cipher(kind, key, salt).decrypt(0, data[HEADER_BYTES:])


def decrypt_padded_file(kind: FileKind, key: bytes, name: str, data: bytes) -> bytes:
    """Like `decrypt_file`, for a reused file that may have zeros after its content."""
    end = len(data.rstrip(b"\0"))
    # The authentication tag comes last, and may itself end in zeros.
    for length in range(end, min(len(data), end + _TAG_BYTES)):
        with suppress(StorageError):
            return decrypt_file(kind, key, name, data[:length])
    return decrypt_file(kind, key, name, data)


def _cipher(kind: FileKind, key: bytes, salt: bytes) -> FileCipher:
    return FileCipher(key, salt=salt, purpose=kind.name.lower().encode())
