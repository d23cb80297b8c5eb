"""People and programs that use the API over TCP (pure)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

USERS_MAX = 256
"""They are part of the cluster object, which every change of it writes whole."""


class UserRole(StrEnum):
    """What a user may do."""

    ADMIN = "admin"
    """Everything, which is as much as root on every node."""
    READ_ONLY = "read-only"


@dataclass(frozen=True, slots=True)
class User:
    """The holder of one client certificate."""

    name: str
    role: UserRole
    fingerprint: bytes
    """SHA-256 of the certificate (DER), 32 bytes."""
    expires_at: float
    """Unix time, seconds."""
