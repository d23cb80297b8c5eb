"""Certificates for names on the web that the cluster orders by itself, by ACME (pure).

The private keys in here are for managers, and for nodes' memory; nothing shows them.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from cluster.model.ids import FileId
from cluster.model.meta import Meta


class ChallengeType(StrEnum):
    """How an authority validates a name."""

    TLS_ALPN = "tls-alpn-01"
    """By port 443, which the edge always has (RFC 8737)."""
    HTTP = "http-01"
    """By port 80, which may be a service's (RFC 8555, 8.3)."""


@dataclass(frozen=True, slots=True)
class Challenge:
    """What proves to the authority that one name is ours."""

    name: str
    url: str
    """Where the authority is asked to validate it."""
    file: FileId
    """What nodes call `credential`."""
    credential: bytes = field(repr=False)
    """What every node answers the authority with.

    tls-alpn-01: private key and certificate, PEM. http-01: the key authorization, ASCII.
    """
    type: ChallengeType = ChallengeType.TLS_ALPN


@dataclass(frozen=True, slots=True)
class Order:
    """An order under way (RFC 8555, 7.1.3)."""

    url: str
    finalize: str
    key: bytes = field(repr=False)
    """PEM: the private key of the certificate to come."""
    challenges: tuple[Challenge, ...] = ()
    """Empty: the authority remembers that the names are ours."""
    begun_at: float = 0.0
    """Unix time, seconds; as all times here."""
    is_answered: bool = False
    """The authority was asked to validate the challenges."""


@dataclass(frozen=True, slots=True)
class AcmeCertificate:
    """The certificate for one set of names, and how the cluster gets the next one."""

    names: tuple[str, ...]
    """Sorted."""
    directory: str = ""
    """The authority that was asked last."""
    file: FileId = FileId("")
    """What nodes call `credential`."""
    credential: bytes = field(default=b"", repr=False)
    """PEM: private key, certificate, its issuers; empty: there is none yet."""
    expires_at: float = 0.0
    renew_at: float = 0.0
    order: Order | None = None
    failures: int = 0
    """In a row."""
    retry_at: float = 0.0
    failed_challenge: ChallengeType | None = None
    """By which the authority could not validate a name: the next order tries another one."""
    error: str = ""
    """Why the last step failed; empty: it did not."""
    meta: Meta = Meta()

    @property
    def key(self) -> str:
        """Return what it is found by."""
        return certificate_key(self.names)


def certificate_key(names: Iterable[str]) -> str:
    """Return what the certificate for these names is found by."""
    return ",".join(sorted(names))
