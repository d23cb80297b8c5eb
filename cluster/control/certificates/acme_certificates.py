"""Decides which certificates the cluster orders, renews, retries and forgets (pure).

A certificate belongs to its names, not to a service: who removes a service and makes it again gets
the same one, and the authority's limits are not spent.

Source: Let's Encrypt's integration guide (renew when a third of the life is left), and its rate
limits: five failed validations of a name in an hour.
"""

from __future__ import annotations

from dataclasses import replace

from cluster.model.acme_certificate import AcmeCertificate, certificate_key
from cluster.state.changes import DeleteCertificate
from cluster.state.snapshot import Snapshot

RENEWAL_FRACTION = 1 / 3
"""Of a certificate's life, when it is renewed."""
POLL_S = 1.0
"""Between two steps of an order."""
RETRY_S = 10.0
"""After the first trouble on the way to the authority; twice as long after each further one."""
REFUSED_RETRY_S = 900.0
"""Likewise after the authority refused or could not validate: four times in the first two hours."""
RETRY_S_MAX = 2 * 3600.0
RETRY_AFTER_S_MAX = 7 * 86400.0
"""Longest `Retry-After` that is honored: the period of Let's Encrypt's rate limits."""
ERROR_CHARS_MAX = 500
_DOUBLINGS_MAX = 12


def due(snapshot: Snapshot, now: float) -> list[AcmeCertificate]:
    """Return the certificates whose next step may be taken now."""
    settings = snapshot.cluster.spec.acme if snapshot.cluster else None
    if settings is None or not settings.is_usable:
        return []
    found: list[AcmeCertificate] = []
    for key, changed_at in sorted(_required(snapshot).items()):
        current = snapshot.certificates.get(key, AcmeCertificate(tuple(key.split(","))))
        if current.directory != settings.directory:
            current = _reset_for_directory(current, settings.directory)
        is_due = current.order is not None or current.renew_at <= now
        # Whoever updates the service has perhaps mended what was wrong.
        if is_due and (current.retry_at <= now or changed_at > current.meta.version):
            found.append(current)
    return found


def obsolete(snapshot: Snapshot, now: float) -> list[DeleteCertificate]:
    """Return what forgets the certificates that no service needs any more.

    Those that are valid stay, and failures until the next try: a service may come back.
    """
    required = _required(snapshot)
    return [
        DeleteCertificate(key)
        for key, certificate in sorted(snapshot.certificates.items())
        if key not in required and max(certificate.expires_at, certificate.retry_at) <= now
    ]


def next_wakeup(snapshot: Snapshot, now: float) -> float | None:
    """Return the seconds until a step is due; None: none is within sight."""
    if snapshot.cluster is None or not snapshot.cluster.spec.acme.is_usable:
        return None
    times = [
        max(current.retry_at, 0.0 if current.order else current.renew_at)
        for key in _required(snapshot)
        if (current := snapshot.certificates.get(key)) is not None
    ]
    return max(min(times) - now, POLL_S) if times else None


def failed(
    certificate: AcmeCertificate,
    error: str,
    now: float,
    *,
    is_refused: bool,
    retry_s: float = 0.0,
    is_invalid: bool = False,
) -> AcmeCertificate:
    """Return the certificate after a step that failed.

    is_refused: by the authority, so that the order is over; else the same step is tried again.
    retry_s: how long the authority wants to be left alone. is_invalid: it could not validate a
    name; another type of challenge is tried soon, and then the two by turns.
    """
    order, failed_challenge = certificate.order, certificate.failed_challenge
    is_first = is_invalid and failed_challenge is None
    if is_invalid and order is not None and order.challenges:
        failed_challenge = order.challenges[0].type
    first_s = REFUSED_RETRY_S if is_refused and not is_first else RETRY_S
    wait_s = min(first_s * 2.0 ** min(certificate.failures, _DOUBLINGS_MAX), RETRY_S_MAX)
    return replace(
        certificate,
        order=None if is_refused else order,
        failures=certificate.failures + 1,
        retry_at=now + max(wait_s, min(retry_s, RETRY_AFTER_S_MAX)),
        failed_challenge=failed_challenge,
        # The text comes from the server, and ends up in logs and terminals.
        error="".join(char if char.isprintable() else " " for char in error[:ERROR_CHARS_MAX]),
    )


def renewal_time(begins_at: float, expires_at: float) -> float:
    """Return when a certificate is to be renewed."""
    return expires_at - (expires_at - begins_at) * RENEWAL_FRACTION


def _required(snapshot: Snapshot) -> dict[str, int]:
    """Return the keys of the certificates that services need, with the service's version."""
    return {
        certificate_key(https.names): service.meta.version
        for service in snapshot.services.values()
        if (https := service.spec.https) is not None and https.is_automatic
    }


def _reset_for_directory(certificate: AcmeCertificate, directory: str) -> AcmeCertificate:
    """Return what begins at another authority; what the last one issued is served meanwhile."""
    return replace(
        certificate,
        directory=directory,
        renew_at=0.0,
        order=None,
        failures=0,
        retry_at=0.0,
        failed_challenge=None,
        error="",
    )
