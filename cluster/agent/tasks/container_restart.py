"""Decides whether and when a standalone container's restart policy starts it again (pure).

The node alone enforces the policy. The container keeps its addresses and ports meanwhile, because
the managers are not told that it has ended.

Source: moby, `restartmanager/restartmanager.go`.
"""

from __future__ import annotations

from cluster.model.standalone import ContainerRestart, ProcessHistory, RestartMode

BACKOFF_FIRST_S = 0.1
BACKOFF_S_MAX = 60.0
STABLE_AFTER_S = 10.0
"""A process that ran for this long resets the backoff."""


def backoff_s(policy: ContainerRestart, history: ProcessHistory) -> float | None:
    """Return the delay before a container is restarted, or None if it stays stopped.

    Args:
        policy: The container's restart policy.
        history: The run that has just ended, other than by `docker stop` or `docker kill`.
    """
    if policy.mode is RestartMode.NO:
        return None
    is_exhausted = 0 < policy.retries_max <= history.retries
    if policy.mode is RestartMode.ON_FAILURE and (not history.exit_code or is_exhausted):
        return None
    if history.finished_at - history.started_at >= STABLE_AFTER_S:
        return BACKOFF_FIRST_S
    return min(max(2 * history.backoff_s, BACKOFF_FIRST_S), BACKOFF_S_MAX)
