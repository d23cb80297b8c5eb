"""The root that is to replace a cluster's: made anew, or somebody's own."""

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
    """Return the root that a user brings (PEM), checked; both empty: a new one.

    now: unix time, seconds.

    Raises:
        Invalid: it cannot sign a cluster's certificates.
    """
    root = RootCa(certificate, key) if certificate else new_root_ca(now)
    try:
        check_root_untrusted(root, now)
        return NextCa(RootCa(canonical_pem_untrusted(root.certificate), root.key))
    except CertificateError as error:
        raise InvalidArgumentError(
            f"this cannot be the cluster's root certificate: {error}"
        ) from error
