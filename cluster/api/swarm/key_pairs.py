"""Checks the secrets that a service brings for its names on the web (pure).

A module of its own, for `cryptography` takes long to import, and most daemons never need it here.
"""

from __future__ import annotations

from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
)

from cluster.model.errors import InvalidArgumentError
from cluster.model.https import Https
from cluster.state.https import certificate_names, covers, missing_secret, secrets_by_name
from cluster.state.snapshot import Snapshot

_UNREADABLE = (ValueError, TypeError, UnsupportedAlgorithm)


def check_key_pair(https: Https, snapshot: Snapshot, now: float) -> None:
    """Check the secrets that a service names; now: Unix time.

    Raises:
        Invalid: one is missing, is no key pair, has expired, or is for other names.
    """
    files = secrets_by_name(snapshot)
    if problem := missing_secret(https, files):
        raise InvalidArgumentError(problem)
    secrets = {name: file.data for name, file in files.items()}
    if https.client_ca:
        _certificates(https.client_ca, secrets[https.client_ca])
    if not https.secret:
        return
    certificate = _certificates(https.secret, secrets[https.secret])[0]
    try:
        key = load_pem_private_key(secrets[https.secret], password=None).public_key()
    except _UNREADABLE as error:
        raise InvalidArgumentError(
            f"secret {https.secret} has no private key (PEM, no password)"
        ) from error
    if _encoded(key) != _encoded(certificate.public_key()):
        raise InvalidArgumentError(
            f"secret {https.secret}: the private key is not that of its first certificate"
        )
    if datetime.fromtimestamp(now, UTC) > certificate.not_valid_after_utc:
        raise InvalidArgumentError(f"the certificate in secret {https.secret} expired on "
                      f"{certificate.not_valid_after_utc:%Y-%m-%d}")  # fmt: skip
    covered = certificate_names(secrets[https.secret])
    missing = [name for name in https.names if not covers(covered, name)]
    if missing:
        raise InvalidArgumentError(
            f"the certificate in secret {https.secret} is for {', '.join(sorted(covered))}, "
            f"not for {', '.join(missing)}"
        )


def _certificates(name: str, data: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(data)
    except ValueError as error:
        raise InvalidArgumentError(f"secret {name} has no certificate (PEM)") from error


def _encoded(key: PublicKeyTypes) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
