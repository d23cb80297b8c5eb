"""Publishes and withdraws this node's records in gossip until they are as wanted.

`difference` is the pure part; `Publisher` performs it on the gossip peer, whose methods only queue
packets.

Invariants: nothing is published in a scope before it is attached to; a scope that is left takes
its records along; what gossip refuses hinders nothing else.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Protocol

from cluster.allocation.records import RecordKey
from gossip.messages import InvalidError
from gossip.views import LogView, MemberView, RecordView

logger = logging.getLogger(__name__)


class Gossip(Protocol):
    """What the agent needs of `gossip.peer.Peer`."""

    def attach(self, scope: str) -> None:
        """Take part in a scope; raises InvalidError."""
        ...

    def detach(self, scope: str) -> None:
        """Leave a scope, with all records in it."""
        ...

    def publish(self, scope: str, key: str, value: bytes) -> None:
        """Say something in an attached scope; raises InvalidError."""
        ...

    def withdraw(self, scope: str, key: str) -> None:
        """Take it back."""
        ...

    def members(self) -> Sequence[MemberView]:
        """Return what is believed of every known node, this one included."""
        ...

    def records(self, scope: str) -> Sequence[RecordView]:
        """Return the visible records of an attached scope, own ones included."""
        ...

    def logs(self) -> Sequence[LogView]:
        """Return how much is known of what each owner has said in each scope."""
        ...

    def watch(self) -> AbstractContextManager[asyncio.Event]:
        """Lend an event that every change of members or records sets."""
        ...


@dataclass(frozen=True, slots=True)
class Publication:
    """Everything that this node says."""

    scopes: frozenset[str] = frozenset()
    records: Mapping[RecordKey, bytes] = field(default_factory=dict[RecordKey, bytes])
    """All in one of `scopes`."""


@dataclass(frozen=True, slots=True)
class PublicationDiff:
    """What leads from one publication to another, in this order."""

    attach: tuple[str, ...]
    withdraw: tuple[RecordKey, ...]
    publish: tuple[tuple[RecordKey, bytes], ...]
    detach: tuple[str, ...]


def difference(published: Publication, desired: Publication) -> PublicationDiff:
    """Return what leads from `published` to `desired`. Withdrawals come first: they are urgent."""
    return PublicationDiff(
        attach=tuple(sorted(desired.scopes - published.scopes)),
        withdraw=tuple(
            sorted(
                record_key
                for record_key in published.records.keys() - desired.records.keys()
                if record_key.scope in desired.scopes
            )
        ),
        publish=tuple(
            (record_key, value)
            for record_key, value in sorted(desired.records.items())
            if published.records.get(record_key) != value
            or record_key.scope not in published.scopes
        ),
        detach=tuple(sorted(published.scopes - desired.scopes)),
    )


class Publisher:
    """Says what this node has to say."""

    def __init__(self, gossip: Gossip) -> None:
        self._gossip = gossip
        self._published = Publication()
        self.refused = 0
        """How often gossip would not take something."""

    @property
    def published(self) -> Publication:
        """What was said last, refused parts included: they are not tried again unchanged."""
        return self._published

    def sync(self, desired: Publication) -> None:
        """Make gossip say `desired`, and nothing else."""
        todo = difference(self._published, desired)
        self._published = desired
        for scope in todo.attach:
            self._try(scope, "")
        for record_key in todo.withdraw:
            self._gossip.withdraw(record_key.scope, record_key.key)
        for record_key, value in todo.publish:
            self._try(record_key.scope, record_key.key, value)
        for scope in todo.detach:
            self._gossip.detach(scope)

    def _try(self, scope: str, key: str, value: bytes = b"") -> None:
        try:
            if key:
                self._gossip.publish(scope, key, value)
            else:
                self._gossip.attach(scope)
        except InvalidError as error:
            self.refused += 1
            logger.warning("gossip refused: scope=%s key=%s error=%s", scope, key, error)
