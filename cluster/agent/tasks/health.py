"""Judges health checks as Docker does, and says when the next one is due (pure).

Docker makes the first check after a whole interval, 30 s by default, and until then a healthy task
gets no traffic. Here checks begin at once, and their failures count from when Docker's would.

The times are those of the service, else of its image, else Docker's defaults. `health_monitor` runs
the checks; `task_runner` acts on what comes of them.

Source: moby, daemon/health.go; the merging: moby, daemon/commit.go `merge`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from cluster.model.container import HealthCheck
from cluster.model.health import CheckResult, Health, HealthReport

INTERVAL_S = 30.0
TIMEOUT_S = 30.0
RETRIES = 3
START_INTERVAL_S = 5.0
FIRST_S = 0.5
"""From the start of a task to its first check; the next ones follow at growing distances."""
RESULTS_MAX = 5
"""Results that are kept of a task."""
_SHELL = ("/bin/sh", "-c")
_REASON_LENGTH_MAX = 200
"""Characters of a check's output that the managers are told."""
_REASON_HEAD_LENGTH = 60
"""Of longer output; the rest is its end, where curl and tracebacks name the cause."""
_COLOR = re.compile(r"\x1b\[[\d;]*[A-Za-z]")


@dataclass(frozen=True, slots=True)
class Probe:
    """A health check with nothing left to fill in."""

    command: tuple[str, ...]
    interval_s: float = INTERVAL_S
    timeout_s: float = TIMEOUT_S
    retries: int = RETRIES
    """Failures in a row that make a task unhealthy."""
    start_period_s: float = 0.0
    start_interval_s: float = START_INTERVAL_S

    @property
    def lenient_s(self) -> float:
        """For so long after a task's start failures don't count, until it has passed once."""
        return max(self.start_period_s, self.interval_s)


def probe_of(own: HealthCheck, of_image: HealthCheck) -> Probe | None:
    """Return how to check a task whose service and image ask for this; None: there is no check."""
    match own.test or of_image.test:
        case ("CMD", *arguments) if arguments:
            command = tuple(arguments)
        case ("CMD-SHELL", *line) if line:
            command = (*_SHELL, *line)
        case _:
            return None
    return Probe(
        command,
        own.interval_s or of_image.interval_s or INTERVAL_S,
        own.timeout_s or of_image.timeout_s or TIMEOUT_S,
        own.retries or of_image.retries or RETRIES,
        own.start_period_s or of_image.start_period_s,
        own.start_interval_s or of_image.start_interval_s or START_INTERVAL_S,
    )


def pause_s(probe: Probe, health: Health, age_s: float) -> float:
    """Return the time until the next check of a task that started `age_s` ago."""
    if health is Health.STARTING and age_s < probe.lenient_s:
        return min(max(age_s, FIRST_S), probe.start_interval_s, probe.interval_s)
    return probe.interval_s


def judge(probe: Probe, before: HealthReport, result: CheckResult, age_s: float) -> HealthReport:
    """Return what is known after one more check.

    age_s: how long before the check the task started.
    """
    results = (*before.results, result)[-RESULTS_MAX:]
    if result.has_passed:
        return HealthReport(Health.HEALTHY, 0, results)
    if before.health is Health.STARTING and age_s < probe.lenient_s:
        return HealthReport(Health.STARTING, before.failing_streak, results)
    streak = before.failing_streak + 1
    health = Health.UNHEALTHY if streak >= probe.retries else before.health
    return HealthReport(health, streak, results)


def failure_message(report: HealthReport) -> str:
    """Return why a task is not well, for people, in one line; empty: the last check has passed."""
    last = report.results[-1] if report.results else None
    if last is None or last.has_passed:
        return ""
    reason = _summary(last.output) or f"exit code {last.exit_code}"
    is_over = report.health is Health.UNHEALTHY
    return f"{'unhealthy container' if is_over else 'health check failed'}: {reason}"


def _summary(output: str) -> str:
    """Return one short line without control characters: clients print it to terminals."""
    text = " ".join("".join(c if c.isprintable() else " " for c in _COLOR.sub("", output)).split())
    if len(text) <= _REASON_LENGTH_MAX:
        return text
    head = f"{text[:_REASON_HEAD_LENGTH]} ... "
    return head + text[len(head) - _REASON_LENGTH_MAX :]
