"""What `hivewire doctor` finds out about a machine and its ways to the others (pure)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class Severity(StrEnum):
    """How much a finding matters."""

    OK = "ok"
    WARNING = "warning"
    """The node works, with less than it could have."""
    ERROR = "trouble"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check."""

    node: str
    """Hostname: this machine's, or that of the node at the other end."""
    check: str
    verdict: Severity
    text: str
    """What was found; where something is wrong, also how to mend it."""
