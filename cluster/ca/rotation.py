"""Generates or validates the new root CA for a CA rotation."""

from __future__ import annotations

from cluster.ca.certificates import (
    canonical_pem_untrusted,
    check_root_untrusted,
    new_root_ca,
)
from cluster.ca.errors import CertificateError
from cluster.model.cluster import NextCa, RootCa
from cluster.model.errors import InvalidArgumentError


def next_root(certificate: bytes, key: bytes, now: float) -> NextCa:
    """Return the validated root CA to rotate to.

    Args:
        certificate: A user-supplied root certificate in PEM format, or empty to generate a root.
        key: The private key of `certificate`, in PEM format.
        now: Unix time in seconds.

    Raises:
        InvalidArgumentError: If the certificate and key cannot serve as a root CA.
    """
    root = RootCa(certificate, key) if certificate else new_root_ca(now)
    try:
        check_root_untrusted(root, now)
        return NextCa(RootCa(canonical_pem_untrusted(root.certificate), root.key))
    except CertificateError as error:
        raise InvalidArgumentError(f"invalid root CA certificate: {error}") from error
