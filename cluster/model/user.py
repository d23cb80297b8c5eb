"""Users that access the API over TCP with a client certificate (pure)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

USERS_MAX = 256
"""Maximum number of API users.

The number is limited because every change to the cluster object rewrites the whole user list.
"""


class UserRole(StrEnum):
    """The access level of an API user."""

    ADMIN = "admin"
    """Full access, which is equivalent to root on every node."""
    READ_ONLY = "read-only"


@dataclass(frozen=True, slots=True)
class User:
    """An API user, identified by one client certificate."""

    name: str
    role: UserRole
    fingerprint: bytes
    """SHA-256 digest of the DER-encoded client certificate."""
    expires_at: float
    """Expiry time of the client certificate, in Unix seconds."""
