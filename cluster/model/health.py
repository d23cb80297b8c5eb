"""The health status of a task, as determined by its health check (pure)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class Health(StrEnum):
    """The health status of a task, with the same values as in Docker."""

    NONE = "none"
    """The task has no health check."""
    STARTING = "starting"
    """The health check has not passed yet."""
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"
    """The health check has reached its limit of consecutive failures."""


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one run of a task's health check command."""

    began_at: float
    """Start time of the check, in Unix seconds."""
    ended_at: float
    exit_code: int
    """The command's exit code: 0 if the task is healthy, or -1 if the check did not finish."""
    output: str = ""
    """The beginning of the command's output, or the reason why the check did not finish."""

    @property
    def has_passed(self) -> bool:
        """Whether the health check command exited with code 0."""
        return self.exit_code == 0


@dataclass(frozen=True, slots=True)
class HealthReport:
    """A task's health status and its recent health check results."""

    health: Health = Health.NONE
    failing_streak: int = 0
    """Number of consecutive failed checks that count toward the retry limit."""
    results: tuple[CheckResult, ...] = ()
    """The most recent check results, oldest first."""
