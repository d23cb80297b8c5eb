"""Decides which ACME certificates to order, renew, retry and delete (pure).

Each hostname has its own certificate, so that it succeeds or fails alone. A service that is removed
and created again reuses its certificates, and does not consume the ACME server's rate limits.

Invariants:
- No certificate is due before the time that the ACME server has set with `Retry-After`.
- A certificate is neither ordered again nor deleted until its TXT record has been cleaned up.

Source: Let's Encrypt's integration guide (renew when a third of the lifetime remains) and its rate
limits (five failed validations per hostname per hour); RFC 9773, section 4.2.
"""

from dataclasses import dataclass, replace
from math import inf
from zlib import crc32

from cluster.model.https.acme_certificate import AcmeCertificate
from cluster.model.node import Role, node_name
from cluster.state.changes import DeleteCertificate
from cluster.state.https import https_services
from cluster.state.snapshot import Snapshot

RENEWAL_FRACTION = 1 / 3
"""A certificate is renewed when this fraction of its lifetime remains, or as its CA asks."""
POLL_S = 1.0
"""Minimum interval between two steps of an ACME order."""
PROMPT_POLLS_S = 60.0
"""Age up to which an order is polled every `POLL_S`. After that, the pause grows with its age."""
POLL_S_MAX = 60.0
ORDER_S_MAX = 3600.0
"""Time after which an order that has not been validated is abandoned."""
ORDER_LIFETIME_S = 7 * 86400.0
"""Time for which Let's Encrypt keeps an order. No order is retried for longer."""
REFUSALS_S_MAX = 900.0
"""Time for which the requests of an order are repeated although the ACME server refuses them."""
RETRY_S = 10.0
"""Initial retry delay after a transient error. It doubles with each consecutive failure."""
REFUSED_RETRY_S = 900.0
"""Initial retry delay after the ACME server rejects an order or fails to validate a hostname.

The delay doubles with each failure, which allows about four attempts in two hours.
"""
RETRY_S_MAX = 2 * 3600.0
PERSISTENT_FAILURES = 16
"""Number of failures, about a day's worth, after which a refused hostname is ordered daily.

Let's Encrypt asks for that, and eventually pauses a hostname that fails more often.
"""
PERSISTENT_RETRY_S = 86400.0
RETRY_AFTER_S_MAX = 7 * 86400.0
"""Longest `Retry-After` that is honored: the period of Let's Encrypt's rate limits."""
UNRESOLVED_WAIT_S = 180.0
"""Delay after the first failed validation of a hostname that the leader cannot resolve either.

The first order is not delayed, because with split-horizon DNS only the ACME server sees the record.
"""
ERROR_CHARS_MAX = 500
_DOUBLINGS_MAX = 12


def due(snapshot: Snapshot, now: float) -> list[AcmeCertificate]:
    """Return the ACME certificates that need work at Unix time `now`.

    Such a certificate has not been ordered yet, is due for renewal, or has an unfinished order.
    """
    settings = snapshot.cluster.spec.acme if snapshot.cluster else None
    if settings is None or not settings.is_usable:
        return []
    found: list[AcmeCertificate] = []
    for name, updated_at in sorted(_required(snapshot).items()):
        current = snapshot.certificates.get(name) or AcmeCertificate(name)
        if current.txt_value and current.order is None:
            continue  # see `leftover`
        if current.directory != settings.directory:
            current = _reset_for_directory(current, settings.directory)
        # A service update may have fixed the problem, so it ends the backoff. If an order is
        # running, the update is saved for the case that it fails.
        is_running = current.order is not None and current.retry_at <= now
        if updated_at != current.service_updated_at and not is_running:
            current = replace(current, service_updated_at=updated_at, retry_at=0.0)
        is_due = current.order is not None or current.renew_at <= now
        if is_due and current.next_attempt_at <= now:
            found.append(current)
    return found


def awaiting_renewal(snapshot: Snapshot, now: float) -> list[AcmeCertificate]:
    """Return the required certificates from the current CA whose renewal is not due yet."""
    if snapshot.cluster is None or not snapshot.cluster.spec.acme.is_usable:
        return []
    directory = snapshot.cluster.spec.acme.directory
    stored = (snapshot.certificates.get(name) for name in sorted(_required(snapshot)))
    idle = (it for it in stored if it and it.order is None)
    return [it for it in idle if it.directory == directory and now < it.renew_at]


@dataclass(frozen=True, slots=True)
class Cleanup:
    """The removal of a certificate's TXT record."""

    certificate: AcmeCertificate


def leftover(snapshot: Snapshot) -> list[Cleanup]:
    """Return the removals of the TXT records that no required order needs any more.

    An order that has not requested validation ends with its record. Any other may be issued, and
    holds the only copy of its key, so it stays until `obsolete` deletes it.
    """
    published = [it for it in snapshot.certificates.values() if it.txt_value]
    required = _required(snapshot) if published else {}
    return [
        Cleanup(stale if stale.order and stale.order.is_answered else replace(stale, order=None))
        for stale in published
        if not (stale.order and stale.name in required)
    ]


def needs_dns(snapshot: Snapshot, name: str) -> bool:
    """Return whether a hostname must be validated with a TXT record."""
    return any(name in https.dns_validated_names for _, https in https_services(snapshot))


def is_record_in_use(snapshot: Snapshot, certificate: AcmeCertificate) -> bool:
    """Return whether a TXT record may exist under the name that `certificate` would use."""
    certificates = snapshot.certificates.values()
    return any(it.txt_value and it.txt_name == certificate.txt_name for it in certificates)


def managers_without_dns_hook(snapshot: Snapshot) -> list[str]:
    """Return the sorted names of the managers that could not publish TXT records as the leader."""
    managers = (it for it in snapshot.nodes.values() if it.spec.role is Role.MANAGER)
    return sorted(node_name(it) for it in managers if not it.description.has_acme_dns_hook)


def obsolete(snapshot: Snapshot, now: float) -> list[DeleteCertificate]:
    """Return the changes that delete certificates which no service uses, at Unix time `now`.

    In case the service is created again, a certificate is kept until it expires, a failed order
    until its next retry is due, and an order that may have been issued for `ORDER_S_MAX`.
    """
    required = _required(snapshot)
    return [
        DeleteCertificate(key)
        for key, certificate in sorted(snapshot.certificates.items())
        if key not in required
        and max(certificate.expires_at, certificate.next_attempt_at) <= now
        and not certificate.txt_value
        and not ((it := certificate.order) and it.is_answered and now < it.begun_at + ORDER_S_MAX)
    ]


def next_wakeup(snapshot: Snapshot, now: float) -> float | None:
    """Return the seconds from Unix time `now` until a renewal or retry is due, or None."""
    if leftover(snapshot):
        return POLL_S
    if snapshot.cluster is None or not snapshot.cluster.spec.acme.is_usable:
        return None
    times = [
        max(current.next_attempt_at, 0.0 if current.order else current.renew_at)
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
    """Return a copy of the certificate that records a failed step and schedules the retry.

    Args:
        certificate: The certificate whose order failed.
        error: The error message, which is truncated and sanitized.
        now: Unix time in seconds.
        is_refused: Whether the ACME server rejected the order, so that a new order is needed.
            Otherwise, the same step is retried.
        retry_s: The delay that the server requested with `Retry-After`.
        is_invalid: Whether hostname validation failed. The other challenge type is then tried after
            a short delay, and later attempts alternate between the two.
    """
    order, failed_challenge = certificate.order, certificate.failed_challenge
    is_first = is_invalid and failed_challenge is None
    if is_invalid and order is not None and order.challenges:
        failed_challenge = order.challenges[0].type
    first_s = REFUSED_RETRY_S if is_refused and not is_first else RETRY_S
    if is_first and certificate.is_unresolved:
        first_s = UNRESOLVED_WAIT_S
    wait_s = min(first_s * 2.0 ** min(certificate.failures, _DOUBLINGS_MAX), RETRY_S_MAX)
    if is_refused and certificate.failures >= PERSISTENT_FAILURES:
        left_s = certificate.expires_at - now  # a certificate must not expire during the pause
        wait_s = min(PERSISTENT_RETRY_S, max(wait_s, left_s / 2) if left_s > 0 else inf)
    return replace(
        certificate,
        order=None if is_refused else order,
        failures=certificate.failures + 1,
        retry_at=now + wait_s,
        not_before=now + min(retry_s, RETRY_AFTER_S_MAX) if retry_s else 0.0,
        failed_challenge=failed_challenge,
        error=sanitized(error),
    )


def sanitized(text: str) -> str:
    """Return a text from the ACME server in a form that is safe for logs and terminals."""
    return "".join(char if char.isprintable() else " " for char in text[:ERROR_CHARS_MAX])


def paused(certificate: AcmeCertificate, now: float, retry_s: float) -> AcmeCertificate:
    """Return the certificate with the time of its order's next poll, unless that is at once.

    Args:
        certificate: A certificate whose order is in progress.
        now: Unix time in seconds.
        retry_s: The delay that the server requested with `Retry-After`, or 0.
    """
    age_s = now - certificate.order.begun_at if certificate.order else 0.0
    backoff_s = min(age_s - PROMPT_POLLS_S, POLL_S_MAX)
    wait_s = min(retry_s, ORDER_S_MAX) if retry_s else backoff_s
    return replace(certificate, not_before=now + wait_s) if wait_s > POLL_S else certificate


def failing(snapshot: Snapshot) -> list[AcmeCertificate]:
    """Return the required certificates that wait for another order after a failure."""
    waiting = [it for it in snapshot.certificates.values() if it.error and it.order is None]
    required = _required(snapshot) if waiting else {}
    return [it for it in waiting if it.name in required]


def looked_up(
    certificate: AcmeCertificate, now: float, *, has_record: bool | None
) -> AcmeCertificate:
    """Return the certificate after a DNS lookup of its hostname, or the same object if no news.

    Args:
        certificate: A certificate without an order in progress.
        now: Unix time in seconds.
        has_record: Whether the hostname has an address, or None if the resolver failed.
    """
    # The resolver also fails for a domain that is not delegated yet.
    is_missing = has_record is False or (has_record is None and certificate.error)
    if is_missing and not certificate.is_unresolved:
        return replace(certificate, is_unresolved=True)
    if has_record and certificate.is_unresolved:  # the delay lets the record reach all name servers
        return replace(
            certificate,
            is_unresolved=False,
            retry_at=now + RETRY_S,
            failures=0,
            failed_challenge=None,
        )
    return certificate


def renewal_time(begins_at: float, expires_at: float) -> float:
    """Return the Unix time at which to renew a certificate with the given validity period."""
    return expires_at - (expires_at - begins_at) * RENEWAL_FRACTION


def suggested_time(key: str, window: tuple[float, float], validity: tuple[float, float]) -> float:
    """Return the Unix time at which to renew a certificate, given the window that its CA suggests.

    Certificates spread evenly over the window, and each gets the same time at every check. Half of
    `RENEWAL_FRACTION` always remains for retries, however late the window is.

    Args:
        key: Any text that identifies the certificate.
        window: The start and the end of the window.
        validity: The start and the end of the certificate's validity period.
    """
    (start, end), (begins_at, expires_at) = window, validity
    chosen = start + (end - start) * crc32(key.encode()) / 2**32
    latest = (renewal_time(begins_at, expires_at) + expires_at) / 2
    return max(begins_at, min(chosen, latest))


def _required(snapshot: Snapshot) -> dict[str, float]:
    """Return the hostnames that need a certificate, each with its services' latest update time."""
    found: dict[str, float] = {}
    for service, https in https_services(snapshot):
        for name in https.names if https.is_automatic else ():
            found[name] = max(found.get(name, 0.0), service.meta.updated_at)
    return found


def _reset_for_directory(certificate: AcmeCertificate, directory: str) -> AcmeCertificate:
    """Reset the order state for a different ACME server. The existing certificate stays in use."""
    return replace(
        certificate,
        directory=directory,
        renew_at=0.0,
        order=None,
        failures=0,
        retry_at=0.0,
        not_before=0.0,
        failed_challenge=None,
        error="",
    )
