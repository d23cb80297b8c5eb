"""The leader's certificate loops against a server that answers as Let's Encrypt does."""

from collections.abc import AsyncGenerator
from dataclasses import replace
from itertools import pairwise

import aiohttp
import pytest

from cluster.acme.client import AcmeClient
from cluster.acme.crypto import base64url, new_key
from cluster.control.certificates import acme_certificates as control
from cluster.model.cluster import Acme, Cluster, ClusterSpec, JoinTokens
from cluster.model.errors import OutOfSequenceError
from cluster.model.https.acme_certificate import AcmeCertificate
from cluster.model.https.settings import Https
from cluster.model.ids import ClusterId, ServiceId
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.model.version import VERSION
from cluster.node.manager.acme_certificates import AcmeCertificates
from cluster.node.manager.acme_contact import RETRY_S, AcmeContact
from cluster.node.manager.acme_renewals import AcmeRenewals
from cluster.state.changes import PutCertificate, PutCluster, PutService
from cluster.store.proposer import Proposer
from cluster.store.replica import Replica
from tests.fakes.consensus import LocalConsensus
from tests.unit.acme.boulder import DAY_S, FIRST_ID, HOUR_S, Boulder, ProblemError, not_found
from tests.unit.acme.directory import resolves

NAME = "a.org"
HMAC_KEY = bytes(range(224, 256))
STEPS_MAX = 200


class Leader:
    """A cluster with one hostname, whose loops run one iteration at a time on the CA's clock."""

    def __init__(self, ca: Boulder, http: aiohttp.ClientSession) -> None:
        self.ca, self._http = ca, http
        self.replica = Replica()
        self.proposer = Proposer(LocalConsensus(self.replica), self.replica)
        self._key = new_key()
        self._settings = Acme()
        self._orders = AcmeCertificates(
            self.replica, self.proposer, lambda: ca.now, has_record=resolves
        )
        self.renewals = AcmeRenewals(self.replica, self.proposer, lambda: ca.now, self._client)
        self._contact = AcmeContact(lambda: ca.now, self._client)

    @property
    def stored(self) -> AcmeCertificate:
        return self.replica.snapshot().certificates.get(NAME) or AcmeCertificate(NAME)

    async def _client(self) -> AcmeClient:
        return AcmeClient(self._http, self._settings, self._key)

    async def configure(self, **settings: str) -> None:
        self._settings = Acme(self.ca.url("directory"), is_agreed=True, **settings)
        spec = ClusterSpec(acme=self._settings)
        cluster = Cluster(ClusterId("c"), spec, b"", b"", JoinTokens("", ""), acme_key=self._key)
        web = ServiceSpec("web", TaskSpec("host"), https=Https((NAME,), 80, is_automatic=True))
        await self.proposer.propose([PutCluster(cluster), PutService(Service(ServiceId("s"), web))])

    async def step(self) -> None:
        """Wait until the next step of an order is due, and run it."""
        if not control.due(self.replica.snapshot(), self.ca.now):
            self.ca.now += control.next_wakeup(self.replica.snapshot(), self.ca.now) or 0
        await self._orders._perform(self._http, control.due(self.replica.snapshot(), self.ca.now))
        self.ca.now += control.POLL_S

    async def finalize(self) -> None:
        for _ in range(3):
            await self.step()
        assert self.ca.orders[-1].status == "processing"

    async def obtain(self) -> float:
        """Run until a new certificate is stored, and return the seconds that this took."""
        before, start = self.stored.file, self.ca.now
        for _ in range(STEPS_MAX):
            await self.step()
            if self.stored.file != before:
                assert self.stored.credential.endswith(self.ca.orders[-1].chain)
                return self.ca.now - start
        raise AssertionError(self.stored.error)

    async def send_contact(self) -> None:
        if due := self._contact.due(self.replica.snapshot()):
            await self._contact.send(due)

    async def check(self, after_s: float = 0.0) -> None:
        self.ca.now += after_s
        await self.renewals.check(self.renewals.due(self.replica.snapshot()))


@pytest.fixture
async def leader() -> AsyncGenerator[Leader]:
    ca = Boulder()
    async with ca.http, aiohttp.ClientSession() as http:
        made = Leader(ca, http)
        await made.configure()
        yield made


async def test_requests_name_the_product(leader: Leader) -> None:
    assert await leader.obtain() < 10
    assert {it.user_agent.split()[0] for it in leader.ca.requests} == {f"hivewire/{VERSION}"}


@pytest.mark.promise("acme-orders")
@pytest.mark.parametrize(
    ("endpoint", "fault"),
    [
        ("new_order", ProblemError(400, "accountDoesNotExist", "Account not found")),
        ("authorization", not_found("No such authorization")),
        ("challenge", not_found("No such challenge")),
        ("order", not_found("No order for ID")),
        ("finalize", not_found("No order for ID")),
        ("finalize", ProblemError(403, "orderNotReady", "Order's status is pending")),
        ("certificate", not_found("Certificate not found")),
        ("certificate", ProblemError(429, "rateLimited", "Too many requests", retry_s=5)),
        ("certificate", ProblemError(403, "403", "a CDN's error page")),
        ("certificate", ProblemError(500, "serverInternal", "Failed to retrieve certificate")),
    ],
    ids=str,
)
async def test_momentary_refusal_costs_seconds_and_no_certificate(
    leader: Leader, endpoint: str, fault: ProblemError
) -> None:
    leader.ca.faults[endpoint].append(fault)
    assert await leader.obtain() < 30
    assert not leader.ca.faults[endpoint]
    assert len(leader.ca.orders) == 1


@pytest.mark.promise("acme-orders")
@pytest.mark.parametrize("fault", [not_found(), ProblemError(503, "serverInternal", "busy")])
async def test_issued_certificate_is_fetched_after_an_outage(
    leader: Leader, fault: ProblemError
) -> None:
    await leader.finalize()
    leader.ca.now += 2 * DAY_S
    leader.ca.faults["order"] += [fault] * 3
    await leader.obtain()
    assert len(leader.ca.orders) == 1


async def test_issued_certificate_is_kept_while_the_clock_is_behind(leader: Leader) -> None:
    await leader.finalize()
    leader.ca.orders[0].status = "valid"
    leader.ca.now -= 5 * HOUR_S
    await leader._orders._perform(leader._http, [leader.stored])
    assert "check the clock" in leader.stored.error
    await leader.obtain()
    assert len(leader.ca.orders) == 1


async def test_order_that_stays_missing_is_replaced(leader: Leader) -> None:
    await leader.finalize()
    leader.ca.faults["order"] += [not_found()] * 8
    await leader.obtain()
    first, *_, last = leader.ca.times("order")[1:9]
    assert last - first >= control.REFUSALS_S_MAX
    assert len(leader.ca.orders) == 2


async def test_slow_issuance_is_polled_as_the_server_asks(leader: Leader) -> None:
    leader.ca.issuance_s = 20
    await leader.obtain()
    assert {later - at for at, later in pairwise(leader.ca.times("order"))} == {3}


async def test_slow_validation_is_polled_less_and_less(leader: Leader) -> None:
    await leader.step()
    await leader.step()
    leader.ca.orders[0].status = "pending"
    for _ in range(STEPS_MAX):
        if leader.stored.order:
            await leader.step()
    assert leader.stored.error.startswith("timeout")


async def test_renewal_follows_the_window_and_names_the_old_certificate(leader: Leader) -> None:
    await leader.configure(profile="shortlived")
    await leader.obtain()
    await leader.check()
    assert 78 * HOUR_S < leader.stored.expires_at - leader.stored.renew_at < 82 * HOUR_S
    await leader.obtain()
    assert [it.replaces for it in leader.ca.orders] == ["", FIRST_ID]


async def test_checks_follow_retry_after_and_write_only_news(leader: Leader) -> None:
    await leader.obtain()
    await leader.check()
    before = leader.stored
    for _ in range(12):
        await leader.check(after_s=HOUR_S)
    assert [b - a for a, b in pairwise(leader.ca.times("renewal_info"))] == [5 * HOUR_S] * 2
    assert leader.stored == before


@pytest.mark.promise("certificate-renewal")
async def test_revoked_certificate_is_replaced_at_the_next_check(leader: Leader) -> None:
    await leader.obtain()
    await leader.check()
    leader.ca.window = leader.ca.now - HOUR_S, leader.ca.now - HOUR_S / 2
    await leader.check(after_s=5 * HOUR_S)
    assert await leader.obtain() < 10
    await leader.check()  # the same window must not cause a loop of orders
    assert leader.stored.renew_at > leader.ca.now + DAY_S


async def test_window_cannot_postpone_a_renewal_until_expiry(leader: Leader) -> None:
    await leader.obtain()
    leader.ca.window = leader.stored.expires_at, leader.stored.expires_at + DAY_S
    await leader.check()
    assert leader.stored.expires_at - leader.stored.renew_at == 15 * DAY_S


async def test_window_cannot_postpone_a_key_rotation(leader: Leader) -> None:
    await leader.obtain()
    being_checked = leader.renewals.due(leader.replica.snapshot())
    await leader.proposer.propose([PutCertificate(replace(leader.stored, renew_at=0.0))])
    with pytest.raises(OutOfSequenceError):
        await leader.renewals.check(being_checked)
    await leader.check()
    assert leader.stored.renew_at == 0.0


@pytest.mark.parametrize(
    ("fault", "wait_s"),
    [
        (ProblemError(500, "serverInternal", "failed"), 60),
        (ProblemError(503, "serverInternal", "busy", retry_s=600), 600),
        (not_found(), 6 * HOUR_S),
        (None, 60),
    ],
)
async def test_failed_check_is_repeated_and_is_no_problem_of_the_certificate(
    leader: Leader, fault: ProblemError | None, wait_s: float
) -> None:
    await leader.obtain()
    before = leader.stored
    if fault:
        leader.ca.faults["renewal_info"].append(fault)
    else:
        leader.ca.window = leader.ca.now, leader.ca.now  # invalid
    for after_s in (0, wait_s - 1):
        await leader.check(after_s)
    assert (leader.stored, len(leader.ca.times("renewal_info"))) == (before, 1)
    await leader.check(after_s=1)
    assert len(leader.ca.times("renewal_info")) == 2


async def test_server_without_renewal_information_gets_no_replaces(leader: Leader) -> None:
    leader.ca.offers_renewal_info = False
    await leader.obtain()
    await leader.check()
    assert await leader.obtain() == pytest.approx(60 * DAY_S, abs=2 * HOUR_S)
    assert [it.replaces for it in leader.ca.orders] == ["", ""]


async def test_renewal_succeeds_after_a_failed_order_has_named_the_certificate(
    leader: Leader,
) -> None:
    await leader.obtain()
    await leader.step()
    leader.ca.orders[1].status = "invalid"
    await leader.obtain()
    assert [it.replaces for it in leader.ca.orders] == ["", FIRST_ID, ""]


async def test_external_account_binding_is_used_only_once(
    leader: Leader, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    leader.ca.external_accounts = {"kid-1": HMAC_KEY}
    await leader.configure(eab_key_id="kid-1", eab_hmac_key=base64url(HMAC_KEY))
    leader.ca.faults["order"].append(not_found())  # the leader then looks its account up again
    assert await leader.obtain() < 30
    assert leader.ca.external_accounts == {}
    assert base64url(HMAC_KEY) not in caplog.text + repr(leader.replica.snapshot())


@pytest.mark.parametrize(
    ("settings", "option"),
    [
        ({}, "--acme-eab-kid"),
        ({"mail": "you@example.com"}, "--acme-mail"),
        ({"profile": "other"}, "--acme-profile"),
    ],
)
async def test_refused_setting_names_its_option(
    leader: Leader, settings: dict[str, str], option: str
) -> None:
    leader.ca.external_accounts = None if settings else {}
    await leader.configure(**settings)
    await leader.step()
    assert f"Run `hivewire swarm update {option}" in leader.stored.error


async def test_changed_mail_reaches_the_account_without_an_order(leader: Leader) -> None:
    await leader.send_contact()
    assert not leader.ca.requests
    await leader.obtain()
    for mail, contact in (("a@a.org", ["mailto:a@a.org"]), ("", [])):
        await leader.configure(mail=mail)
        await leader.send_contact()
        assert leader.ca.contacts == [contact]
    leader.ca.requests.clear()
    await leader.send_contact()
    assert (leader.ca.requests, len(leader.ca.orders)) == ([], 1)


async def test_mail_is_sent_again_after_a_server_error(leader: Leader) -> None:
    await leader.obtain()
    await leader.configure(mail="a@a.org")
    leader.ca.faults["account"].append(ProblemError(500, "serverInternal", "try again"))
    await leader.send_contact()
    await leader.send_contact()
    assert leader.ca.contacts == [[]]
    leader.ca.now += RETRY_S
    await leader.send_contact()
    assert leader.ca.contacts == [["mailto:a@a.org"]]


async def test_refused_mail_is_logged_once_and_stops_no_renewal(
    leader: Leader, caplog: pytest.LogCaptureFixture
) -> None:
    await leader.obtain()
    await leader.configure(mail="you@example.com")
    for _ in range(2):
        await leader.send_contact()
        leader.ca.now += RETRY_S
    assert caplog.text.count("--acme-mail") == 1
    await leader.obtain()
