"""Secrets and configs: what the cluster keeps, and gives to tasks as files (pure).

The data never changes: an update makes a new object under the same name, and renames the old one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from cluster.model.errors import InvalidArgumentError, UnimplementedError
from cluster.model.ids import FileId
from cluster.model.meta import Meta
from cluster.model.templates import check

SECRET_BYTES_MAX = 500 * 1024
CONFIG_BYTES_MAX = 1000 * 1024
"""Swarm's limits; data must be smaller (swarmkit manager/controlapi)."""
FILES_BYTES_MAX = 64 * 1024 * 1024
"""All secrets and configs together: every manager has them in memory and in its snapshots."""

TEMPLATE_FUNCTIONS = ("secret", "config", "env")
"""What the data of a template may call, with one name."""


class FileKind(StrEnum):
    """Whether people may read it again."""

    SECRET = "secret"  # noqa: S105  (Docker's word, no password)
    CONFIG = "config"

    @property
    def bytes_max(self) -> int:
        """Return the size that its data must stay below."""
        return SECRET_BYTES_MAX if self is FileKind.SECRET else CONFIG_BYTES_MAX


@dataclass(frozen=True, slots=True)
class SecretOrConfig:
    """A secret or config."""

    id: FileId
    kind: FileKind
    name: str
    """Unique among those of its kind."""
    data: bytes = field(repr=False)
    labels: dict[str, str] = field(default_factory=dict[str, str])
    is_template: bool = False
    """Each task gets it with Go's `{{…}}` filled in."""
    revision: int = 1
    """1, 2, …: which update of its name has made it."""
    replaced: str = ""
    """The name that it had until an update or rollback; empty: it has it."""
    meta: Meta = Meta()


def template_text(data: bytes) -> str:
    """Return data as text in which placeholders can be filled; `template_data` undoes it."""
    return data.decode(errors="surrogateescape")


def template_data(text: str) -> bytes:
    """Return the data whose text it is."""
    return text.encode(errors="surrogateescape")


def check_template(kind: FileKind, data: bytes) -> None:
    """Refuse data that no node could fill.

    Raises:
        Invalid, Unimplemented: of a config it quotes the placeholder, of a secret nothing.
    """
    try:
        check("Data", template_text(data), TEMPLATE_FUNCTIONS)
    except (InvalidArgumentError, UnimplementedError) as error:
        if kind is FileKind.CONFIG:
            raise
        text = "Data: a placeholder of the secret is not offered, or has no end"
        raise type(error)(text) from None
