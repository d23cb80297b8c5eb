"""The response in which a manager sends an export to the client (pure).

It is a sequence of events, each a `HEADER` and a payload. The last is `DONE` or `FAILED`, so that
the client learns the cause of a late failure. Only the client writes the file, so the manager
neither buffers nor hashes the data.
"""

import struct
from enum import IntEnum

import msgspec

HEADER = struct.Struct(">BHI")
"""The `Event`, the number of its image or volume in the manifest, and the size of its payload."""


class Event(IntEnum):
    """The kinds of events."""

    MANIFEST = 1
    """The `StackManifest` as JSON. Only the export of a stack has it, as its first event."""
    IMAGE = 2
    """The next bytes of an image's archive. An empty payload ends it."""
    VOLUME = 3
    """The next bytes of a volume's archive. An empty payload ends a pass."""
    DONE = 4
    """The `Summary` as JSON."""
    FAILED = 5
    """The cause as text."""


class Summary(msgspec.Struct, frozen=True):
    """The result of a complete export."""

    exported_at: float
    """The Unix time at which the last pass began."""
    paused_tasks: int = 0
    pause_s: float = 0.0
    """An upper bound for the time during which any of these tasks was frozen."""
    read_only: tuple[str, ...] = ()
    """The volumes that are left out because the stack only reads them."""


class Receipt(msgspec.Struct, frozen=True):
    """The client's confirmation that it has written an export."""

    exported_at: float
    copies: tuple[tuple[str, str], ...]
    """The name or host path of each volume, and the ID or name of its node."""


def encode_event(event: Event, payload: bytes = b"", number: int = 0) -> bytes:
    """Return an event as it is sent."""
    return HEADER.pack(event, number, len(payload)) + payload
