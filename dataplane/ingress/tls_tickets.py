"""Makes a TLS session ticket of one process valid in the others.

OpenSSL encrypts tickets with random keys that belong to one `SSL_CTX`, so a client could resume its
session only in the process that created it. The `ssl` module cannot set these keys, so this module
calls OpenSSL through ctypes. That depends on the layout of CPython's `SSLContext` object. On an
interpreter whose layout or TLS library is not known, every process keeps its random keys.

Source: SSL_CTX_set_tlsext_ticket_keys in OpenSSL's tls1.h; PySSLContext in CPython's `_ssl.c`.
"""

from __future__ import annotations

import _ssl
import ctypes
import ssl
import sys
from collections.abc import Callable
from hashlib import shake_256

SECRET_BYTES = 32
_KEYS_BYTES = 80
"""Size of the key's name, the HMAC key and the AES key together."""
_SSL_CTRL_SET_TLSEXT_TICKET_KEYS = 59
_OPENSSL_VERSION = 0
"""Selects the text that `ssl.OPENSSL_VERSION` also has."""
_PYTHON_MAX = (3, 14)
"""The last version known to store the `SSL_CTX` pointer directly after the object header."""


def _find_control() -> Callable[[int | None, int, int, bytes], int] | None:
    """Return SSL_CTX_ctrl of the OpenSSL library that the `ssl` module uses, if that is safe."""
    if sys.implementation.name != "cpython" or sys.version_info[:2] > _PYTHON_MAX:
        return None
    try:
        library = ctypes.CDLL(getattr(_ssl, "__file__", None))
        control, version = library.SSL_CTX_ctrl, library.OpenSSL_version
    except (OSError, AttributeError):  # OpenSSL is linked statically
        return None
    version.argtypes, version.restype = (ctypes.c_int,), ctypes.c_char_p
    # With a static OpenSSL, the symbols may belong to another copy, whose SSL_CTX differs. Forks
    # such as LibreSSL expect keys of another size.
    found: bytes = version(_OPENSSL_VERSION)
    if found != ssl.OPENSSL_VERSION.encode() or not found.startswith(b"OpenSSL "):
        return None
    control.argtypes = ctypes.c_void_p, ctypes.c_int, ctypes.c_long, ctypes.c_char_p
    control.restype = ctypes.c_long
    return control


_control = _find_control()  # on import, because a confined process cannot open libraries


def share_tickets(context: ssl.SSLContext, secret: bytes, scope: bytes) -> None:
    """Make all contexts with the same secret and scope accept each other's session tickets.

    Args:
        context: A server context that has not been used yet.
        secret: `SECRET_BYTES` random bytes.
        scope: Must differ between contexts that authenticate clients differently, because a resumed
            session skips the verification of the client's certificate.
    """
    if _control is not None:
        pointer = ctypes.c_void_p.from_address(id(context) + object.__basicsize__).value
        keys = shake_256(secret + scope).digest(_KEYS_BYTES)
        _control(pointer, _SSL_CTRL_SET_TLSEXT_TICKET_KEYS, len(keys), keys)
