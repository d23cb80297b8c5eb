"""The facts about existing volumes: `volume_survey` reads them for `volume_decision` (pure).

Every name and path in these values has been validated.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

DeclaredVolumes = Mapping[str, Sequence[str] | None]
"""The `VOLUME` paths of each image, by its reference, or None if they could not be read."""
PathsByService = Mapping[str, Sequence[str] | None]
"""The same paths, by the name of the service that gets the image."""


@dataclass(frozen=True, slots=True)
class StartedTask:
    """A task that has had a container, and so may have written to an anonymous volume."""

    id: str
    node: str
    """The node's ID."""
    slot: int
    """The replica number. It is 1 for the tasks of a global service."""


@dataclass(frozen=True, slots=True)
class AnonymousVolume:
    """An existing volume without a name, which holds the data of one replica at one path."""

    name: str
    node: str
    """The node's ID."""
    slot: int
    target: str
    is_retained: bool = False
    """Whether it outlives its task."""


@dataclass(frozen=True, slots=True)
class LabeledVolume:
    """A volume whose labels name the service and the path for which it was created."""

    service: str
    target: str
    created_at: str
    """An RFC 3339 timestamp, by the clock of its node."""
    retained: AnonymousVolume | None
    """The volume itself, if it is an anonymous one that its node has kept after its task."""


@dataclass(frozen=True, slots=True)
class VolumeListing:
    """The volumes of one node."""

    names: frozenset[str]
    labeled: Sequence[LabeledVolume]


@dataclass(frozen=True, slots=True)
class AnonymousMount:
    """A container's mount of an anonymous volume."""

    task_id: str
    volume: str
    target: str


@dataclass(frozen=True, slots=True)
class NodeQuestions:
    """The IDs of the nodes that must list their volumes, and those that must list their mounts."""

    volumes: frozenset[str]
    mounts: frozenset[str]


@dataclass(frozen=True, slots=True)
class NodeVolumes:
    """The answers to `NodeQuestions`, by node ID. A node that did not respond has no entry."""

    listings: Mapping[str, VolumeListing] = field(default_factory=dict[str, VolumeListing])
    mounts: Mapping[str, Sequence[AnonymousMount]] = field(
        default_factory=dict[str, Sequence[AnonymousMount]]
    )
