"""The settings and process state that only standalone containers (`docker run`) have (pure)."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

RESTARTING = "restarting"
"""Status message of a container whose process has exited and is about to be started again."""
PORTS_MAX = 500
"""Maximum number of ports that one container publishes. Many more would not fit in a request."""


class RestartMode(StrEnum):
    """The values of `docker run --restart`."""

    NO = "no"
    ALWAYS = "always"
    UNLESS_STOPPED = "unless-stopped"
    ON_FAILURE = "on-failure"


class ContainerRestart(Struct, frozen=True, omit_defaults=True):
    """A container's restart policy, which its node enforces without the managers."""

    mode: RestartMode = RestartMode.NO
    retries_max: int = 0
    """The limit of `on-failure:N`, or 0 for no limit."""


class PortRequest(Struct, frozen=True, omit_defaults=True):
    """A port that a container publishes on its node. The number is chosen at each start."""

    protocol: str
    target_port: int
    first: int = 0
    last: int = 0
    """The host port is the first free one from `first` to `last`. Both are 0 for a random port."""
    addresses: tuple[str, ...] = ()
    """The node's addresses at which the port is served, as CIDRs. Empty for all addresses."""


class ContainerSettings(Struct, frozen=True, omit_defaults=True):
    """The options of `docker run` that a service's task spec has no place for."""

    restart: ContainerRestart = ContainerRestart()
    ports: tuple[PortRequest, ...] = ()
    docker: str = "{}"
    """The parts of the create request that `docker inspect` returns verbatim, in JSON."""


class ProcessHistory(Struct, frozen=True, omit_defaults=True):
    """The last start and exit of a task's process. Only the task's node stores it."""

    started_at: float = 0.0
    """Unix time in seconds, or 0 if the process has never been started."""
    finished_at: float = 0.0
    exit_code: int = 0
    retries: int = 0
    """Restarts by the restart policy since the user last started the container (`RestartCount`)."""
    backoff_s: float = 0.0
    """The delay before the last of these restarts."""
