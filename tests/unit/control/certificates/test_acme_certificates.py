"""Tests of the decisions to order, renew, retry and delete ACME certificates."""

from dataclasses import replace

import pytest

from cluster.control.certificates.acme_certificates import (
    REFUSED_RETRY_S,
    RETRY_S,
    RETRY_S_MAX,
    UNRESOLVED_WAIT_S,
    due,
    failed,
    failing,
    looked_up,
    next_wakeup,
    obsolete,
    renewal_time,
)
from cluster.model.cluster import Acme, Cluster, ClusterSpec, JoinTokens
from cluster.model.https.acme_certificate import AcmeCertificate, Challenge, ChallengeType, Order
from cluster.model.https.settings import Https
from cluster.model.ids import ClusterId, FileId, ServiceId
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.state.apply import apply
from cluster.state.changes import DeleteCertificate, PutCertificate, PutService
from cluster.state.snapshot import Snapshot

ACME = Acme("https://ca/dir", is_agreed=True)
NEW = AcmeCertificate("a.org", "https://ca/dir")
ISSUED = replace(NEW, credential=b"pem", expires_at=300.0, renew_at=200.0)


def state(*certificates: AcmeCertificate, acme: Acme = ACME, names: str = "a.org") -> Snapshot:
    spec = ServiceSpec(
        "web", TaskSpec("host"), https=Https((*names.split(),), 80, is_automatic=True)
    )
    service = Service(ServiceId("s"), spec)
    cluster = Cluster(ClusterId("c"), ClusterSpec(acme=acme), b"", b"", JoinTokens("", ""), ())
    empty = Snapshot(cluster=cluster, services={service.id: service} if names else {})
    return apply(empty, [PutCertificate(it, expect=0) for it in certificates], 1)


def updated(snapshot: Snapshot, now: float) -> Snapshot:
    """Return the state after a user has updated the service."""
    (service,) = snapshot.services.values()
    changed = replace(service, meta=replace(service.meta, updated_at=now))
    return apply(snapshot, [PutService(changed)], snapshot.index + 1)


def storing(snapshot: Snapshot, certificate: AcmeCertificate) -> Snapshot:
    return apply(snapshot, [PutCertificate(certificate)], snapshot.index + 1)


def due_at(now: float, *certificates: AcmeCertificate) -> list[AcmeCertificate]:
    return [replace(it, meta=NEW.meta) for it in due(state(*certificates), now)]


def test_certificate_is_ordered_only_with_a_usable_acme_server() -> None:
    assert due_at(5) == [NEW]
    for acme in (Acme(), Acme("https://ca/dir"), Acme(is_agreed=True)):
        assert due(state(acme=acme), 5) == []
        assert next_wakeup(state(ISSUED, acme=acme), 5) is None


def test_certificate_is_renewed_when_a_third_of_its_lifetime_remains() -> None:
    assert renewal_time(0, 300) == 200
    assert due_at(199, ISSUED) == []
    assert next_wakeup(state(ISSUED), 150) == 50
    assert due_at(200, ISSUED) == [ISSUED]


def test_order_continues_immediately_and_backs_off_after_an_error() -> None:
    in_progress = replace(ISSUED, order=Order("url", "finalize", b"key"))
    assert due_at(5, in_progress) == [in_progress]
    late = failed(in_progress, "no route", 5, is_refused=False)
    assert (late.order, late.retry_at, late.error) == (in_progress.order, 5 + RETRY_S, "no route")
    assert due_at(6, late) == []
    assert due_at(5 + RETRY_S, late) == [late]


def test_rejected_order_restarts_with_exponential_backoff() -> None:
    refused = failed(replace(NEW, order=Order("url", "finalize", b"key")), "no", 0, is_refused=True)
    assert (refused.order, refused.retry_at) == (None, REFUSED_RETRY_S)
    again = failed(refused, "no", 0, is_refused=True)
    assert again.retry_at == 2 * REFUSED_RETRY_S
    for _ in range(10):
        again = failed(again, "no", 0, is_refused=True)
    assert again.retry_at == RETRY_S_MAX
    assert failed(NEW, "rateLimited", 0, is_refused=True, retry_s=9e4).next_attempt_at == 9e4


@pytest.mark.parametrize(("left_h", "wait_h"), [(0, 24), (720, 24), (8, 4), (1, 2)])
def test_hostname_that_keeps_failing_is_ordered_daily_unless_it_is_about_to_expire(
    left_h: int, wait_h: int
) -> None:
    hopeless = replace(NEW, failures=20, expires_at=left_h * 3600.0)
    assert failed(hopeless, "no", 0, is_refused=True).retry_at == wait_h * 3600
    assert failed(hopeless, "no route", 0, is_refused=False).retry_at == RETRY_S_MAX


def test_order_that_may_be_issued_outlives_its_service() -> None:
    answered = replace(NEW, order=Order("url", "finalize", b"key", is_answered=True))
    assert obsolete(state(answered, names=""), 3599) == []
    assert obsolete(state(answered, names=""), 3600) == [DeleteCertificate("a.org")]


def test_challenge_types_alternate_after_failed_validations() -> None:
    by_tls = Challenge("a.org", "url", FileId("f"), b"")
    by_http = replace(by_tls, type=ChallengeType.HTTP)
    certificate = NEW
    for challenge, wait_s in (
        (by_tls, RETRY_S), (by_http, 2 * REFUSED_RETRY_S), (by_tls, 4 * REFUSED_RETRY_S),
    ):  # fmt: skip
        order = Order("url", "finalize", b"key", (challenge,))
        certificate = replace(certificate, order=order)
        certificate = failed(certificate, "no", 0, is_refused=True, is_invalid=True)
        assert (certificate.failed_challenge, certificate.retry_at) == (challenge.type, wait_s)


@pytest.mark.promise("acme-orders")
def test_one_service_update_ends_the_backoff_for_one_whole_order() -> None:
    before = state(failed(NEW, "no", 0, is_refused=True))
    assert due(before, 5) == []
    after = updated(before, 4)
    (tried,) = due(after, 5)
    after = storing(after, replace(tried, order=Order("url", "finalize", b"key")))
    (tried,) = due(after, 6)
    assert due(storing(after, failed(tried, "no", 6, is_refused=True)), 7) == []


def test_service_update_during_an_order_retries_its_failure() -> None:
    during = updated(state(replace(NEW, order=Order("url", "finalize", b"key"))), 4)
    (running,) = due(during, 5)
    assert due(storing(during, failed(running, "no", 5, is_refused=True)), 6)


@pytest.mark.promise("acme-orders")
def test_retry_after_is_never_overridden() -> None:
    limited = failed(replace(NEW, is_unresolved=True), "limit", 0, is_refused=True, retry_s=60)
    for certificate in (limited, looked_up(limited, 1, has_record=True)):
        after = updated(state(certificate), 4)
        assert due(after, 59) == []
        assert due(after, 60)
        assert obsolete(state(certificate, names=""), 59) == []


def test_each_hostname_is_ordered_and_backs_off_alone() -> None:
    both = state(names="a.org b.org")
    first, second = due(both, 5)
    assert (first.name, second.name) == ("a.org", "b.org")
    assert due(storing(both, failed(first, "no", 5, is_refused=True)), 6) == [second]


def test_hostname_that_only_the_leader_cannot_resolve_is_ordered_without_an_error() -> None:
    for certificate, now in ((NEW, 0), (ISSUED, ISSUED.renew_at)):
        unresolved = looked_up(certificate, now, has_record=False)
        assert due_at(now, unresolved) == [unresolved]
        assert unresolved.state(now) is certificate.state(now)


def test_hostname_without_dns_record_is_ordered_again_eventually_or_on_update() -> None:
    assert looked_up(NEW, 0, has_record=None) is looked_up(NEW, 0, has_record=True) is NEW
    waiting = failed(looked_up(NEW, 0, has_record=False), "no", 0, is_refused=True, is_invalid=True)
    assert looked_up(waiting, 9, has_record=False) is waiting
    assert looked_up(waiting, 9, has_record=None) is waiting
    assert due_at(UNRESOLVED_WAIT_S - 1, waiting) == []
    assert due_at(UNRESOLVED_WAIT_S, waiting) == [waiting]
    assert due(updated(state(waiting), 4), 5)


@pytest.mark.parametrize("had_record", [False, None])
def test_new_dns_record_ends_the_backoff(had_record: bool | None) -> None:
    waiting = looked_up(failed(NEW, "no", 0, is_refused=True), 0, has_record=had_record)
    assert due_at(5 + RETRY_S, waiting) == []
    (watched,) = failing(state(waiting))
    assert due_at(5 + RETRY_S, looked_up(watched, 5, has_record=True))
    assert failing(state(waiting, names="")) == failing(state(ISSUED)) == []


def test_new_acme_server_is_used_immediately_and_the_old_certificate_is_kept() -> None:
    old = failed(replace(ISSUED, directory="https://staging/dir"), "no", 0, is_refused=True)
    (fresh,) = due_at(5, old)
    assert fresh == replace(ISSUED, renew_at=0.0)


def test_unused_certificate_is_kept_until_it_expires() -> None:
    assert obsolete(state(ISSUED), 400) == []
    assert obsolete(state(ISSUED, names=""), 299) == []
    forgotten = obsolete(state(ISSUED, names=""), 300)
    assert forgotten == [DeleteCertificate("a.org")]
    assert apply(state(ISSUED, names=""), forgotten, 2).certificates == {}
