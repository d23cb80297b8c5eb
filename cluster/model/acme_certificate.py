"""Certificates for HTTPS hostnames that the cluster obtains automatically through ACME (pure).

The private keys in these objects are stored only on managers; other nodes hold them in memory. They
are excluded from `repr` and never displayed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from cluster.model.ids import FileId, Meta


class ChallengeType(StrEnum):
    """The method by which an ACME server validates control of a hostname."""

    TLS_ALPN = "tls-alpn-01"
    """Validation on port 443, which the HTTPS proxy always owns (RFC 8737)."""
    HTTP = "http-01"
    """Validation on port 80, which a service may have published instead (RFC 8555, 8.3)."""


@dataclass(frozen=True, slots=True)
class Challenge:
    """An ACME challenge that proves the cluster's control of one hostname."""

    name: str
    url: str
    """The URL to which the client posts to start the validation."""
    file: FileId
    """The ID of the internal secret in which the managers send `credential` to the nodes."""
    credential: bytes = field(repr=False)
    """The data with which every node responds to the ACME server's validation request.

    For tls-alpn-01, this is a PEM private key and certificate. For http-01, it is the ASCII key
    authorization.
    """
    type: ChallengeType = ChallengeType.TLS_ALPN


@dataclass(frozen=True, slots=True)
class Order:
    """An ACME order that is in progress (RFC 8555, 7.1.3)."""

    url: str
    finalize: str
    key: bytes = field(repr=False)
    """PEM private key of the requested certificate."""
    challenges: tuple[Challenge, ...] = ()
    """The challenges to complete. Empty if the ACME server has recently validated all hostnames."""
    begun_at: float = 0.0
    """Creation time of the order, in Unix seconds."""
    is_answered: bool = False
    """Whether validation of the challenges has been requested from the ACME server."""


@dataclass(frozen=True, slots=True)
class AcmeCertificate:
    """The certificate for one set of hostnames, and the state of its issuance or renewal.

    All times are Unix seconds.
    """

    names: tuple[str, ...]
    """The hostnames that the certificate covers, sorted."""
    directory: str = ""
    """Directory URL of the most recently used ACME server."""
    file: FileId = FileId("")
    """The ID of the internal secret in which the managers send the key and certificate to nodes."""
    credential: bytes = field(default=b"", repr=False)
    """PEM private key, certificate and issuer chain. Empty until the first issuance."""
    expires_at: float = 0.0
    renew_at: float = 0.0
    order: Order | None = None
    failures: int = 0
    """Number of consecutive failed attempts."""
    retry_at: float = 0.0
    failed_challenge: ChallengeType | None = None
    """The challenge type that last failed validation. The next order tries the other type."""
    error: str = ""
    """Error message of the last step, or empty if it succeeded."""
    meta: Meta = Meta()

    @property
    def key(self) -> str:
        """The key of this certificate in `Snapshot.certificates`."""
        return certificate_key(self.names)


def certificate_key(names: Iterable[str]) -> str:
    """Return the lookup key of a certificate: its hostnames, sorted and joined with commas."""
    return ",".join(sorted(names))
