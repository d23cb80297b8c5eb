"""Results of the host and connectivity checks of `hivewire doctor` (pure)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class Severity(StrEnum):
    """The severity of a `hivewire doctor` finding."""

    OK = "ok"
    WARNING = "warning"
    """The node works, but with reduced functionality or performance."""
    ERROR = "error"
    """The check failed, and an operator must fix the problem."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one `hivewire doctor` check."""

    node: str
    """Hostname of the local node or, for a connectivity check, of the remote node."""
    check: str
    severity: Severity
    text: str
    """A description of the result, including the remedy if there is a problem."""
