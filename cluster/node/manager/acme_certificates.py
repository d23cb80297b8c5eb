"""Orders the certificates that services need for their names on the web, on the leader.

Driven by the replicated state. Each step of an order is committed before the next, so a new leader
goes on in the middle. Before the authority is asked to validate a name, the leader asks every node
that is up for the challenge, as the authority will: a failed validation ends the order, and counts.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

import aiohttp

from cluster.acme.client import REQUEST_S_MAX, AcmeClient
from cluster.acme.crypto import new_key
from cluster.acme.probe import answers_challenge
from cluster.acme.steps import (
    INVALID,
    AcmeAccount,
    AcmeError,
    place_order,
    poll_order,
    request_validation,
)
from cluster.aio.reconcile import reconcile
from cluster.control.certificates import acme_certificates as control
from cluster.model.acme_certificate import AcmeCertificate, Challenge, ChallengeType
from cluster.model.cluster import Cluster
from cluster.model.errors import UnavailableError
from cluster.model.https import REDIRECT_PORT, balancers_of
from cluster.model.node import Node, NodeState, without_zone
from cluster.state.changes import DeleteCertificate, PutCertificate, PutCluster
from cluster.state.snapshot import Snapshot
from cluster.store.proposer import Proposer
from cluster.store.replica import Replica

logger = logging.getLogger(__name__)

PROPAGATION_S_MAX = 60.0
"""So long an order waits for all nodes. Then it goes on: another program may have port 443 on one,
or a firewall may be in between, and the authority needs only those that the name leads to."""
ORDER_S_MAX = 3600.0
"""An order that is still incomplete after this time is abandoned."""
_REQUEST_ERRORS = (aiohttp.ClientError, OSError, TimeoutError, ValueError, LookupError)
"""Nobody answers, or not as RFC 8555 says."""
Probe = Callable[[str, Challenge], Awaitable[bool]]


class AcmeCertificates:
    """The leader's loop for certificates; cancelled when it does not lead any more."""

    def __init__(
        self,
        replica: Replica,
        proposer: Proposer,
        clock: Callable[[], float],
        probe: Probe | None = None,
    ) -> None:
        """Get ready.

        clock: unix time, seconds. probe: tells whether the node at an address answers a challenge.
        """
        self._replica, self._proposer, self._clock = replica, proposer, clock
        self._probe = probe or self._answers
        self._client: AcmeClient | None = None

    async def run(self) -> None:
        """Order and renew until cancelled."""
        timeout = aiohttp.ClientTimeout(total=REQUEST_S_MAX)
        with self._replica.watch() as changed:
            async with aiohttp.ClientSession(timeout=timeout) as http:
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

    def _decide(self, snapshot: Snapshot) -> Sequence[AcmeCertificate | DeleteCertificate]:
        now = self._clock()
        return [*control.obsolete(snapshot, now), *control.due(snapshot, now)]

    async def _perform(
        self, http: aiohttp.ClientSession, actions: Sequence[AcmeCertificate | DeleteCertificate]
    ) -> None:
        for action in actions:
            if isinstance(action, DeleteCertificate):
                await self._proposer.propose([action])
                continue
            cluster = await self._cluster_with_key()
            changed = await self._step(http, cluster, action)
            if changed != action:
                expect = action.meta.version
                await self._proposer.propose([PutCertificate(changed, expect=expect)])
                _log(changed, self._clock())

    async def _cluster_with_key(self) -> Cluster:
        """Return the cluster, with a private key for its accounts."""
        cluster = self._replica.snapshot().cluster
        if cluster is None:
            raise UnavailableError("the cluster is not made yet")
        if not cluster.acme_key:
            cluster = replace(cluster, acme_key=new_key())
            await self._proposer.propose([PutCluster(cluster, expect=cluster.meta.version)])
        return cluster

    async def _step(
        self, http: aiohttp.ClientSession, cluster: Cluster, certificate: AcmeCertificate
    ) -> AcmeCertificate:
        """Return the certificate after its next step, or after trouble with it."""
        now = self._clock()
        client, self._client = self._client, None  # after trouble, the account is looked for again
        try:
            if client is None or client.settings != cluster.spec.acme:
                client = AcmeClient(http, cluster.spec.acme, cluster.acme_key)
            changed = await self.advance(client, certificate, now)
        except AcmeError as error:
            return control.failed(
                certificate,
                str(error),
                now,
                is_refused=not error.is_transient,
                retry_s=error.retry_s,
                is_invalid=error.kind == INVALID,
            )
        except _REQUEST_ERRORS as error:
            reason = f"{cluster.spec.acme.directory}: {str(error) or type(error).__name__}"
            return control.failed(certificate, reason, now, is_refused=False)
        self._client = client
        return changed

    async def advance(
        self, account: AcmeAccount, certificate: AcmeCertificate, now: float
    ) -> AcmeCertificate:
        """Return the certificate after its next step."""
        order = certificate.order
        if order is None:
            types = usable_challenges(self._replica.snapshot())
            return await place_order(account, certificate, now, types)
        if now > order.begun_at + ORDER_S_MAX:
            raise AcmeError("timeout", f"the order did not complete in {ORDER_S_MAX:.0f} seconds")
        if order.is_answered:
            return await poll_order(account, certificate, order, now)
        missing = await self._missing(order.challenges)
        if missing and now < order.begun_at + PROPAGATION_S_MAX:
            return certificate
        if missing:
            names = ",".join(node.description.hostname for node in missing)
            logger.warning("nodes do not answer challenges, going on without: nodes=%s", names)
        return await request_validation(account, certificate, order)

    async def _answers(self, address: str, challenge: Challenge) -> bool:
        services = self._replica.snapshot().services.values()
        balancers = balancers_of(service.spec.https for service in services)
        return await answers_challenge(address, challenge, balancers)

    async def _missing(self, challenges: tuple[Challenge, ...]) -> list[Node]:
        """Return the nodes that are up and do not answer the challenges yet.

        A node has all challenges of an order or none, so one of them is asked for.
        """
        nodes = self._replica.snapshot().nodes.values()
        up = [n for n in nodes if n.address and n.state is not NodeState.DOWN]
        if not challenges:
            return []
        probes = (self._probe(without_zone(n.address), challenges[-1]) for n in up)
        answers = await asyncio.gather(*probes)
        return [node for node, is_there in zip(up, answers, strict=True) if not is_there]


def usable_challenges(snapshot: Snapshot) -> tuple[ChallengeType, ...]:
    """Return how names can be validated, the better way first; port 80 may be a service's."""
    ports = (port for service in snapshot.services.values() for port in service.spec.ports)
    if any((port.protocol, port.published_port) == ("tcp", REDIRECT_PORT) for port in ports):
        return (ChallengeType.TLS_ALPN,)
    return (ChallengeType.TLS_ALPN, ChallengeType.HTTP)


def _log(after: AcmeCertificate, now: float) -> None:
    names = ",".join(after.names)
    if after.error:
        logger.warning(
            "certificate failed, will retry: names=%s retry_s=%.0f error=%s",
            names,
            after.retry_at - now,
            after.error,
        )
    elif after.order is None:
        logger.info("certificate issued: names=%s", names)
    elif after.order.is_answered:
        logger.info("certificate ordered, the authority validates: names=%s", names)
    else:
        logger.info("certificate ordered, nodes get the challenges: names=%s", names)
