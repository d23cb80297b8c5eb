"""The leader's loop that gives the ACME account the contact address of `--acme-mail`.

A server ignores the address in a request for an account that exists (RFC 8555, section 7.3.1). The
address that was last sent is kept in memory, so each new leader compares it once. Orders do not
depend on this loop, so an address that the server refuses stops no renewal.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from cluster.acme.client import REQUEST_ERRORS, AcmeClient, as_acme_error
from cluster.acme.steps import AcmeError
from cluster.aio.reconcile import reconcile
from cluster.control.certificates.acme_certificates import RETRY_AFTER_S_MAX, sanitized
from cluster.model.cluster import Acme
from cluster.state.snapshot import Snapshot

logger = logging.getLogger(__name__)

RETRY_S = 900.0


class AcmeContact:
    """Updates the contact address of the cluster's account (RFC 8555, section 7.3.2)."""

    def __init__(
        self, clock: Callable[[], float], new_client: Callable[[], Awaitable[AcmeClient]]
    ) -> None:
        """Initialize the loop without starting it. `clock` returns the Unix time in seconds."""
        self._clock = clock
        self._new_client = new_client
        self._sent: Acme | None = None
        self._retry_at = 0.0

    async def run(self, observe: Callable[[], Snapshot]) -> None:
        """Follow the cluster's settings until canceled."""
        timer_only = asyncio.Event()
        await reconcile("acme-contact", timer_only, observe, self.due, self.send)

    def due(self, snapshot: Snapshot) -> list[Acme]:
        """Return the settings to send, once a certificate shows that the account exists."""
        if snapshot.cluster is None or self._clock() < self._retry_at:
            return []
        settings = snapshot.cluster.spec.acme
        issued = (it for it in snapshot.certificates.values() if it.credential and it.renew_at)
        has_account = any(it.directory == settings.directory for it in issued)
        return [settings] if has_account and settings.is_usable and settings != self._sent else []

    async def send(self, _due: Sequence[Acme]) -> None:
        """Send the current address. A refused one is not sent again."""
        client = await self._new_client()
        try:
            await client.update_contact()
        except (AcmeError, *REQUEST_ERRORS) as cause:
            error = as_acme_error(cause, client.settings)
            text = sanitized(str(error))
            if error.is_transient or error.retry_s:
                logger.warning("failed to update the ACME contact, retrying: error=%s", text)
                self._retry_at = self._clock() + min(error.retry_s or RETRY_S, RETRY_AFTER_S_MAX)
                return
            logger.error("failed to update the ACME contact: error=%s", text)  # noqa: TRY400
        self._sent = client.settings
