"""Decides whether a service is a server or a one-off task (pure).

This is the only definition. Managers reach it through `ServiceSpec.purpose`, and clients through
`cluster.formats.engine_api.spec_fields.purpose_of_spec`.

Invariants:
- Only the spec decides. The image, the exit status and the task history do not.
- Exit status 0 is a success only for `ONE_OFF`, and only a `SERVER` that has exited with it gets a
  new task as a side effect, such as of a rollback. `UNKNOWN` therefore hides no outage, and repeats
  no seed.

Source: `docs/design/deployments.md`.
"""

from collections.abc import Mapping
from enum import StrEnum

from cluster.model.label_names import HTTPS_LABEL
from cluster.model.stack.compose_defaults import has_compose_defaults

PURPOSE_LABEL = "com.docker.stack.purpose"
"""Service label in which `stack deploy` records what only the Compose file shows.

It is not part of the task spec, so changing it replaces no task.
"""
FINAL_CONDITIONS = ("none", "on-failure")
"""The restart conditions under which a task that exits with status 0 is not replaced."""


class Purpose(StrEnum):
    """Whether a service is meant to keep running."""

    SERVER = "server"
    ONE_OFF = "one-off"
    UNKNOWN = "unknown"
    """Release 0.5 deployed it, and did not record whether its restart condition is a default."""


def purpose_of(
    labels: Mapping[str, object], condition: str, *, is_job: bool, has_ports: bool
) -> Purpose:
    """Return the purpose of a service.

    Args:
        labels: Its service labels.
        condition: Its restart condition in Docker's spelling, or "" for the default `any`.
        is_job: Whether its mode is that of a job.
        has_ports: Whether it publishes a port.
    """
    if is_job:
        return Purpose.ONE_OFF
    recorded = labels.get(PURPOSE_LABEL)
    has_clients = has_ports or bool(labels.get(HTTPS_LABEL))
    if condition not in FINAL_CONDITIONS or has_clients or recorded == Purpose.SERVER:
        return Purpose.SERVER
    may_be_default = condition == "on-failure" and has_compose_defaults(labels)
    if may_be_default and recorded != Purpose.ONE_OFF:
        return Purpose.UNKNOWN
    return Purpose.ONE_OFF
