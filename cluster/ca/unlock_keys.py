"""Unlock keys: `SWMKEY-1-<key>`, in Swarm's format.

Source: swarmkit manager/encryption, HumanReadableKey and ParseHumanReadableKey.
"""

from __future__ import annotations

import base64
import binascii

from cluster.model.errors import InvalidArgumentError

KEY_BYTES = 32
_START = "SWMKEY-1-"


def format_unlock_key(key: bytes) -> str:
    """Return an unlock key as people keep it."""
    return _START + base64.b64encode(key).decode().rstrip("=")


def parse_unlock_key(text: str) -> bytes:
    """Return the key that somebody typed.

    Raises:
        Invalid: it is none.
    """
    digits = text.strip().removeprefix(_START)
    try:
        key = base64.b64decode(digits + "=" * (-len(digits) % 4), validate=True)
    except (binascii.Error, ValueError) as error:
        raise InvalidArgumentError(f"an unlock key begins with {_START}") from error
    if len(key) != KEY_BYTES:
        raise InvalidArgumentError(f"an unlock key has {KEY_BYTES} bytes, not {len(key)}")
    return key
