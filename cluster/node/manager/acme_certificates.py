"""The leader's loop that orders and renews ACME certificates for HTTPS hostnames.

Each step of an order is committed before the next, so a new leader can resume it. Before it
requests validation, the leader probes the challenge on every node that is up, because a failed
validation ends the order and counts against the CA's rate limits. For the same reason, it
watches for the DNS record of a hostname whose order has failed, instead of ordering again soon.

With DNS validation, the TXT record's value is committed before the hook adds it, so that any later
leader removes it. Orders that share a TXT name take turns, because many providers' tools replace or
delete all values of a name.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path

import aiohttp

from cluster.acme.client import REQUEST_ERRORS, REQUEST_S_MAX, AcmeClient, as_acme_error
from cluster.acme.crypto import new_key
from cluster.acme.dns_hook import MISSING, DnsHook
from cluster.acme.probe import answers_challenge, has_dns_record
from cluster.acme.steps import (
    INVALID,
    RATE_LIMITED,
    TIMEOUT,
    AcmeAccount,
    AcmeError,
    check_age,
    place_order,
    poll_order,
    request_validation,
)
from cluster.aio.reconcile import reconcile
from cluster.aio.storage import StorageGuard
from cluster.control.certificates import acme_certificates as control
from cluster.linux.trusted_certificates import read_trusted
from cluster.model.cluster import Cluster
from cluster.model.errors import UnavailableError
from cluster.model.https.acme_certificate import AcmeCertificate, Challenge, ChallengeType, Order
from cluster.model.https.settings import REDIRECT_PORT, balancers_of, trusted_proxies_of
from cluster.model.node import Node, NodeState
from cluster.node.manager.acme_contact import AcmeContact
from cluster.node.manager.acme_renewals import AcmeRenewals
from cluster.state.changes import DeleteCertificate, PutCertificate, PutCluster
from cluster.state.snapshot import Snapshot
from cluster.store.proposer import Proposer
from cluster.store.replica import Replica

logger = logging.getLogger(__name__)

PROPAGATION_S_MAX = 60.0
"""Maximum wait for all nodes to serve an ACME challenge before the CA is asked to validate it.

The leader checks each node by connecting to it. After this time it requests validation anyway,
because validation can succeed even if the check fails. A firewall or another program on port 443
may block the check on some nodes, and the CA contacts only the nodes that the hostname resolves to.
"""
LOOKUP_INTERVAL_S = 10.0
"""Pause between DNS lookups of the hostnames whose last attempt failed."""
TOLERATED_LOOKUP_FAILURES = 3
"""A hostname that resolved is still taken to resolve after this many lookups fail in a row.

Each recovery of an unreliable resolver would otherwise look like a new record, and end the backoff.
"""
Probe = Callable[[str, Challenge], Awaitable[bool]]
type _Action = AcmeCertificate | DeleteCertificate | control.Cleanup


class AcmeCertificates:
    """Orders and renews ACME certificates while this manager is the leader."""

    def __init__(
        self,
        replica: Replica,
        proposer: Proposer,
        clock: Callable[[], float],
        probe: Probe | None = None,
        has_record: Callable[[str], Awaitable[bool | None]] = has_dns_record,
        *,
        dns_hook: Path | None = None,
        storage: StorageGuard | None = None,
    ) -> None:
        """Initialize the loop without starting it.

        Args:
            replica: This manager's copy of the cluster state.
            proposer: Commits changes through Raft.
            clock: Returns the Unix time in seconds.
            probe: Returns whether the node at an address serves a challenge. Defaults to a network
                probe.
            has_record: Returns whether a hostname resolves, or None if that is unknown.
            dns_hook: The daemon's `--acme-dns-hook`.
            storage: Probes the file systems of the CA certificates that the environment names.
        """
        self._storage = storage
        self._replica = replica
        self._proposer = proposer
        self._clock = clock
        self._probe = probe or self._answers
        self._has_record = has_record
        self._group = asyncio.TaskGroup()
        self._hook = DnsHook(dns_hook, self._group)
        self._client: AcmeClient | None = None
        self._tolerated: dict[str, int] = {}
        """The remainder of `TOLERATED_LOOKUP_FAILURES`, by hostname."""
        self._refused_since: dict[str, float] = {}
        """Unix time of the first of an order's consecutive refusals, by hostname."""

    async def run(self) -> None:
        """Order, renew and delete certificates until canceled."""
        timeout = aiohttp.ClientTimeout(total=REQUEST_S_MAX)
        async with aiohttp.ClientSession(timeout=timeout) as http, self._group:

            async def new_client() -> AcmeClient:
                return await self._new_client(http, await self._cluster_with_key())

            renewals = AcmeRenewals(self._replica, self._proposer, self._clock, new_client)
            self._group.create_task(renewals.run())
            contact = AcmeContact(self._clock, new_client)
            self._group.create_task(contact.run(self._replica.snapshot))
            self._group.create_task(self._order(http))
            await reconcile(
                "certificate-dns",
                asyncio.Event(),  # only the timer repeats the lookups
                self._replica.snapshot,
                control.failing,
                self._look_up,
                next_wakeup_s=lambda _: LOOKUP_INTERVAL_S,
                retry_after_s=LOOKUP_INTERVAL_S,
            )

    async def _order(self, http: aiohttp.ClientSession) -> None:
        with self._replica.watch() as changed:
            await reconcile(
                "certificates",
                changed,
                self._replica.snapshot,
                self._decide,
                lambda actions: self._perform(http, actions),
                next_wakeup_s=lambda seen: control.next_wakeup(seen, self._clock()),
                retry_after_s=control.RETRY_S,
                cooldown_s=lambda: control.POLL_S,
            )

    def _decide(self, snapshot: Snapshot) -> Sequence[_Action]:
        now = self._clock()
        return [
            *control.obsolete(snapshot, now),
            *control.leftover(snapshot),
            *control.due(snapshot, now),
        ]

    async def _perform(self, http: aiohttp.ClientSession, actions: Sequence[_Action]) -> None:
        # A lookup before the order reveals a record that appears while the order is failing.
        # After a failure, the other loop does the lookups.
        due = (it for it in actions if isinstance(it, AcmeCertificate))
        first = [it for it in due if not (it.order or it.error or it.is_unresolved)]
        unresolved = await self._look_up(first)
        for action in actions:
            if isinstance(action, DeleteCertificate):
                self._refused_since.pop(action.key, None)
                await self._proposer.propose([action])
            elif isinstance(action, control.Cleanup):
                await self._store(self._clean_up(action.certificate))
            elif action.name not in unresolved:
                await self._store(await self._step(http, await self._cluster_with_key(), action))

    def _clean_up(self, certificate: AcmeCertificate) -> AcmeCertificate:
        """Return the certificate without its TXT record once the hook has run or failed."""
        error = self._hook.poll("cleanup", certificate)
        if error is None:
            return certificate
        if error:
            logger.error("failed to remove TXT record: name=%s error=%s", certificate.name, error)
        return replace(certificate, txt_value="", cleanup_error=error)

    async def _look_up(self, certificates: Sequence[AcmeCertificate]) -> set[str]:
        """Look up the hostnames concurrently, and store and return those whose state changes."""
        answers = await asyncio.gather(*(self._has_record(it.name) for it in certificates))
        names = set[str]()
        for certificate, has_record in zip(certificates, answers, strict=True):
            left = self._tolerated.pop(certificate.name, 0)
            if has_record:
                self._tolerated[certificate.name] = TOLERATED_LOOKUP_FAILURES
            elif has_record is None and left:
                self._tolerated[certificate.name] = left - 1
                continue
            changed = control.looked_up(certificate, self._clock(), has_record=has_record)
            if changed is not certificate:
                await self._store(changed)
                names.add(changed.name)
        return names

    async def _store(self, changed: AcmeCertificate) -> None:
        stored = self._replica.snapshot().certificates.get(changed.name)
        if changed != stored:
            await self._proposer.propose([PutCertificate(changed, expect=changed.meta.version)])
            _log(stored or AcmeCertificate(changed.name), changed, self._clock())

    async def _cluster_with_key(self) -> Cluster:
        """Return the cluster object, after creating its ACME account key if it has none."""
        cluster = self._replica.snapshot().cluster
        if cluster is None:
            raise UnavailableError("the cluster is not initialized yet")
        if not cluster.acme_key:
            cluster = replace(cluster, acme_key=new_key())
            await self._proposer.propose([PutCluster(cluster, expect=cluster.meta.version)])
        return cluster

    async def _read_foreign_cas(self) -> str:
        """Return the host's CA certificates if OpenSSL would read them from a disk that may hang.

        Raises:
            StorageTimeoutError: If that disk hangs.
        """
        if self._storage is None:
            return ""
        file = os.environ.get("SSL_CERT_FILE")
        directories = os.environ.get("SSL_CERT_DIR")
        paths = list(filter(None, [file, *(directories or "").split(":")]))
        if not any([await self._storage.check(it) for it in paths]):
            return ""
        return await self._storage.call_for(paths, read_trusted, file, directories)

    async def _new_client(self, http: aiohttp.ClientSession, cluster: Cluster) -> AcmeClient:
        trusted = "" if cluster.spec.acme.ca_certificate else await self._read_foreign_cas()
        return AcmeClient(http, cluster.spec.acme, cluster.acme_key, trusted)

    async def _step(
        self, http: aiohttp.ClientSession, cluster: Cluster, certificate: AcmeCertificate
    ) -> AcmeCertificate:
        """Run an order's next step, and return the certificate with the result or error."""
        now = self._clock()
        client, self._client = self._client, None  # after an error, look up the account again
        try:
            if client is None or client.settings != cluster.spec.acme:
                client = await self._new_client(http, cluster)
            changed = await self.advance(client, certificate, now)
        except (AcmeError, *REQUEST_ERRORS) as cause:
            error = as_acme_error(cause, cluster.spec.acme)
            return control.failed(
                certificate,
                str(error),
                self._clock(),
                is_refused=self._needs_new_order(certificate, error, now),
                retry_s=error.retry_s,
                is_invalid=error.kind == INVALID,
            )
        self._refused_since.pop(certificate.name, None)
        self._client = client
        return changed

    def _needs_new_order(self, certificate: AcmeCertificate, error: AcmeError, now: float) -> bool:
        """Return whether an error ends the attempt. Otherwise, the same step is retried soon.

        An order holds the key of a certificate that may be issued, so one refusal does not end it.
        """
        since = self._refused_since.pop(certificate.name, now)
        order = certificate.order
        if order is None:
            return not (error.is_transient or error.is_missing)
        if error.kind in (INVALID, TIMEOUT):
            return True
        if error.is_transient or error.kind == RATE_LIMITED:
            return now > order.begun_at + control.ORDER_LIFETIME_S
        if now >= since + control.REFUSALS_S_MAX:
            return True
        self._refused_since[certificate.name] = since
        return False

    async def advance(
        self, account: AcmeAccount, certificate: AcmeCertificate, now: float
    ) -> AcmeCertificate:
        """Run the next step of a certificate's order, and return the updated certificate.

        Args:
            account: The cluster's ACME account.
            certificate: The stored certificate, with or without an order in progress.
            now: Unix time in seconds.

        Raises:
            AcmeError: If the server rejects a request, validation fails or the order times out.
            ValueError: If a response is malformed.
        """
        order = certificate.order
        if order is None:
            return await self._place_order(account, certificate, now)
        if order.is_answered:
            return await poll_order(account, certificate, order, now)
        check_age(order, now, control.ORDER_S_MAX)
        if certificate.txt_value:
            return await self._present(account, certificate, order, now)
        missing = await self._missing(order.challenges)
        if missing and now < order.begun_at + PROPAGATION_S_MAX:
            return certificate
        if missing:
            names = ",".join(node.description.hostname for node in missing)
            logger.warning(
                "some nodes do not serve the ACME challenge, validating anyway: nodes=%s", names
            )
        return await request_validation(account, certificate, order, now)

    async def _place_order(
        self, account: AcmeAccount, certificate: AcmeCertificate, now: float
    ) -> AcmeCertificate:
        snapshot = self._replica.snapshot()
        if not control.needs_dns(snapshot, certificate.name):
            return await place_order(account, certificate, now, usable_challenges(snapshot))
        if self._hook.program is None:
            return control.failed(certificate, MISSING, now, is_refused=False)
        if control.is_record_in_use(snapshot, certificate):
            return certificate
        return await place_order(account, certificate, now, [ChallengeType.DNS])

    async def _present(
        self, account: AcmeAccount, certificate: AcmeCertificate, order: Order, now: float
    ) -> AcmeCertificate:
        """Request validation once the hook has added the TXT record. A failure ends the order."""
        error = self._hook.poll("present", certificate)
        if error is None:
            return certificate
        if error:
            return control.failed(replace(certificate, order=None), error, now, is_refused=False)
        return await request_validation(account, certificate, order, now)

    async def _answers(self, address: str, challenge: Challenge) -> bool:
        services = self._replica.snapshot().services.values()
        balancers = balancers_of(service.spec.https for service in services)
        return await answers_challenge(address, challenge, balancers)

    async def _missing(self, challenges: tuple[Challenge, ...]) -> list[Node]:
        """Return the nodes that are up but do not serve the challenges yet.

        A node receives all challenges of an order together, so only one of them is probed.
        """
        nodes = self._replica.snapshot().nodes.values()
        up = [n for n in nodes if n.address and n.state is not NodeState.DOWN]
        if not challenges:
            return []
        probes = (self._probe(n.address, challenges[-1]) for n in up)
        answers = await asyncio.gather(*probes)
        return [node for node, is_there in zip(up, answers, strict=True) if not is_there]


def usable_challenges(snapshot: Snapshot) -> tuple[ChallengeType, ...]:
    """Return the usable ACME challenge types, preferred first.

    HTTP-01 is omitted if a service publishes port 80. It comes first behind an HTTP proxy, whose
    own TLS handshake would fail TLS-ALPN-01.
    """
    ports = (port for service in snapshot.services.values() for port in service.spec.ports)
    if any(port.has("tcp", REDIRECT_PORT) for port in ports):
        return (ChallengeType.TLS_ALPN,)
    if trusted_proxies_of(service.spec.https for service in snapshot.services.values()):
        return (ChallengeType.HTTP, ChallengeType.TLS_ALPN)
    return (ChallengeType.TLS_ALPN, ChallengeType.HTTP)


def _log(before: AcmeCertificate, after: AcmeCertificate, now: float) -> None:
    name = after.name
    if after.has_failed_since(before):
        logger.warning(
            "failed to obtain certificate, retrying: name=%s retry_s=%.0f error=%s",
            name,
            after.next_attempt_at - now,
            after.error,
        )
    elif after.file != before.file:
        logger.info("certificate issued: name=%s", name)
    elif before.txt_value and not after.txt_value:
        logger.info("TXT record cleanup finished: name=%s", name)
    elif after.order is None:
        logger.info("hostname looked up: name=%s resolves=%s", name, not after.is_unresolved)
    elif after.order == before.order:
        logger.debug("certificate order is still in progress: name=%s", name)
    elif after.order.is_answered:
        logger.info("certificate ordered, waiting for ACME validation: name=%s", name)
    else:
        logger.info("certificate ordered, distributing challenges to nodes: name=%s", name)
