"""The version and timestamps of a replicated object (pure)."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Meta:
    """The version, creation time and modification time of a replicated object."""

    version: int = 0
    """Raft index of the object's last change (Docker's `Version.Index`). Set by `state.apply`."""
    created_at: float = 0.0
    """Creation time in Unix seconds, by the clock of the manager that proposed the object."""
    updated_at: float = 0.0
