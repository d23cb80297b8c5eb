"""Tests of the decisions to order, renew, retry and delete ACME certificates."""

from __future__ import annotations

from dataclasses import replace

from cluster.control.certificates.acme_certificates import (
    REFUSED_RETRY_S,
    RETRY_S,
    RETRY_S_MAX,
    due,
    failed,
    next_wakeup,
    obsolete,
    renewal_time,
)
from cluster.model.acme_certificate import AcmeCertificate, Challenge, ChallengeType, Order
from cluster.model.cluster import Acme, Cluster, ClusterSpec, JoinTokens
from cluster.model.https import Https
from cluster.model.ids import ClusterId, FileId, ServiceId
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.state.apply import apply
from cluster.state.changes import DeleteCertificate, PutCertificate, PutService
from cluster.state.snapshot import Snapshot

ACME = Acme("https://ca/dir", is_agreed=True)
NEW = AcmeCertificate(("a.org", "b.org"), "https://ca/dir")
ISSUED = replace(NEW, credential=b"pem", expires_at=300.0, renew_at=200.0)


def state(
    *certificates: AcmeCertificate, acme: Acme = ACME, names: str = "b.org a.org"
) -> Snapshot:
    spec = ServiceSpec(
        "web", TaskSpec("host"), https=Https((*names.split(),), 80, is_automatic=True)
    )
    service = Service(ServiceId("s"), spec)
    cluster = Cluster(ClusterId("c"), ClusterSpec(acme=acme), b"", b"", JoinTokens("", ""), ())
    empty = Snapshot(cluster=cluster, services={service.id: service} if names else {})
    return apply(empty, [PutCertificate(it, expect=0) for it in certificates], 1)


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
    for _ in range(20):
        again = failed(again, "no", 0, is_refused=True)
    assert again.retry_at == RETRY_S_MAX
    assert failed(NEW, "rateLimited", 0, is_refused=True, retry_s=9e4).retry_at == 9e4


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


def test_service_update_ends_the_backoff() -> None:
    before = state(failed(NEW, "no", 0, is_refused=True))
    assert due(before, 5) == []
    (service,) = before.services.values()
    (tried,) = due(apply(before, [PutService(service)], 2), 5)
    again = PutCertificate(failed(tried, "no", 5, is_refused=True))
    assert due(apply(before, [PutService(service), again], 2), 5) == []


def test_new_acme_server_is_used_immediately_and_the_old_certificate_is_kept() -> None:
    old = failed(replace(ISSUED, directory="https://staging/dir"), "no", 0, is_refused=True)
    (fresh,) = due_at(5, old)
    assert fresh == replace(ISSUED, renew_at=0.0)


def test_unused_certificate_is_kept_until_it_expires() -> None:
    assert obsolete(state(ISSUED), 400) == []
    assert obsolete(state(ISSUED, names=""), 299) == []
    forgotten = obsolete(state(ISSUED, names=""), 300)
    assert forgotten == [DeleteCertificate("a.org,b.org")]
    assert apply(state(ISSUED, names=""), forgotten, 2).certificates == {}
