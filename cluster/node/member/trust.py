"""Keeps this node's certificate, role and trusted root CAs in sync with the cluster state.

A new role or the removal of a root CA requires new TLS contexts, so the member restarts. Tasks keep
running. That restart would cut an export or restore, so a node that serves one postpones its switch
to the new root, without which the rotation cannot end, for at most `TRANSFER_HOLD_S`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from hashlib import sha256
from random import Random

from cluster.ca.files import CertificateDirectory, Credentials
from cluster.ca.renewal import keep_renewed
from cluster.ca.tls import TlsContexts
from cluster.formats.pki.certificates import PeerIdentity, issuer_digest
from cluster.formats.pki.errors import CertificateError
from cluster.model.assignment import ClusterInfo
from cluster.model.node import NodeDescription, Role
from cluster.node.member.open_requests import TRANSFER_HOLD_S

logger = logging.getLogger(__name__)

RESTART_JITTER_S = 5.0
"""Maximum random delay before restarting after a root CA is removed, so that nodes do not all
restart at once.
"""
SAVE_RETRY_S = 5.0


class TrustManager:
    """Renews a member's certificate and updates its TLS contexts."""

    def __init__(
        self,
        *,
        certificates: CertificateDirectory,
        credentials: Credentials,
        identity: PeerIdentity,
        contexts: TlsContexts,
        renew: Callable[[bytes, Role], Awaitable[bytes]],
        announce: Callable[[], None],
        restart_member: Callable[[], None],
        has_transfers: Callable[[], bool],
        clock: Callable[[], float],
        rng: Random,
    ) -> None:
        """Initialize the manager without starting renewal.

        Args:
            certificates: This node's certificate directory.
            credentials: The current content of `certificates`.
            identity: The identity in the current certificate.
            contexts: The TLS contexts to update.
            renew: Given a PEM CSR and the desired role, returns a PEM certificate.
            announce: Called when the managers should receive the node's new trust state.
            restart_member: Called when new TLS contexts are required.
            has_transfers: Returns whether a CA rotation must wait for this node.
            clock: Returns the Unix time in seconds.
            rng: Provides jitter for renewals and restarts.
        """
        self._certificates = certificates
        self._contexts = contexts
        self._identity = identity
        self._renew = renew
        self._announce = announce
        self._restart_member = restart_member
        self._has_transfers = has_transfers
        self._clock = clock
        self._rng = rng
        self._credentials = credentials
        self._role = identity.role
        """The desired role, according to the managers."""
        self._issuer: bytes = b""
        """Digest of the root CA that should sign this node's certificate; empty until known."""
        self._outdated_at: float | None = None
        """The monotonic time since which that has not been the issuer of its certificate."""
        self._roots = credentials.ca
        """The root CAs that this node should trust. It does so once it has saved them."""
        self._loaded_roots = credentials.ca
        """The root CAs of the TLS contexts, which keep a removed one until the member restarts."""
        self._changed = asyncio.Event()
        self._has_fewer_roots = asyncio.Event()

    async def run(self) -> None:
        """Renew the certificate when due and react to removed root CAs, until canceled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._retry_roots())
            group.create_task(self._drop_roots())
            group.create_task(
                keep_renewed(
                    self._certificates,
                    desired_role=lambda: self._role,
                    is_issuer_current=self._is_issuer_current,
                    changed=self._changed,
                    renew=lambda request: self._renew(request, self._role),
                    on_renewed=self._use,
                    clock=self._clock,
                    rng=self._rng,
                )
            )

    def annotate(self, node: NodeDescription) -> NodeDescription:
        """Return the node description with hashes of the root CA certificates that this node uses.

        One hash covers all trusted root CAs, and the other identifies the CA that signed the node's
        certificate. The managers use them to track the progress of a CA rotation.
        """
        trusted = sha256(self._loaded_roots).digest()
        return replace(node, trusted=trusted, issuer=self._own_issuer())

    def update(self, info: ClusterInfo) -> None:
        """Update the trusted root CAs from the managers' cluster information.

        This also triggers a certificate renewal if the node's role or the cluster's signing CA has
        changed.
        """
        role = next((node.role for node in info.nodes if node.id == self._identity.node), None)
        desired = (role or self._role, info.issuer)
        if desired != (self._role, self._issuer):
            self._role, self._issuer = desired
            self._changed.set()
        self._roots = info.ca or self._roots
        self._update_roots()

    async def _retry_roots(self) -> None:
        while True:
            await asyncio.sleep(SAVE_RETRY_S)
            self._update_roots()

    def _update_roots(self) -> None:
        before, roots = self._credentials.ca, self._roots
        if roots == before:
            return
        following = replace(self._credentials, ca=roots)
        try:
            # A manager that lags behind a rotation may lack the root of this node's certificate.
            issuer_digest(following.certificate, roots)
            self._certificates.save(following)
        except (CertificateError, OSError) as error:
            logger.warning("failed to save the root CA certificates, retrying: error=%s", error)
            return
        self._credentials = following
        if before in roots:
            self._contexts.trust(self._certificates)
            self._loaded_roots = roots
            self._announce()
        else:
            self._has_fewer_roots.set()

    async def _drop_roots(self) -> None:
        await self._has_fewer_roots.wait()
        await asyncio.sleep(self._rng.uniform(0.0, RESTART_JITTER_S))
        logger.info("previous root CA is no longer trusted, reconnecting")
        self._restart_member()

    def _is_issuer_current(self) -> bool:
        if self._issuer in (b"", self._own_issuer()):
            self._outdated_at = None
            return True
        now = asyncio.get_running_loop().time()
        if self._outdated_at is None:
            self._outdated_at = now
        # Without a limit of its own, overlapping transfers could keep the old root valid forever.
        return self._has_transfers() and now - self._outdated_at < TRANSFER_HOLD_S

    def _own_issuer(self) -> bytes:
        return issuer_digest(self._credentials.certificate, self._credentials.ca)

    def _use(self, renewed: PeerIdentity) -> None:
        stored, _ = self._certificates.load_at_any_time()
        # After a save that failed halfway, the file has roots that the TLS contexts lack.
        self._credentials = replace(stored, ca=self._credentials.ca)
        if renewed.role is self._identity.role:
            self._contexts.reload(self._certificates)
            self._announce()
            return
        logger.info("node role changed: role=%s", renewed.role)
        self._restart_member()
