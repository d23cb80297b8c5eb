"""Finds ports that other programs of this machine listen on: no service takes them.

Invariant: a port is free once nobody has listened there for FREE_AFTER_S, so that a program which
is restarted gets its port back.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from collections.abc import Set as AbstractSet

Port = tuple[str, int]
"""Protocol and number."""

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 1.0
FREE_AFTER_S = 5.0


class HostPortMonitor:
    """Looks at the node's own ports, again and again."""

    def __init__(
        self, list_ports: Callable[[], AbstractSet[Port]], on_change: Callable[[], None]
    ) -> None:
        """look: returns the ports that somebody listens on; at once; raises OSError."""
        self._list_ports = list_ports
        self._on_change = on_change
        self._seen_at: dict[Port, float] = {}
        self._error = ""

    @property
    def ports(self) -> AbstractSet[Port]:
        """The ports that are taken."""
        return self._seen_at.keys()

    def poll(self) -> None:
        """Bring `ports` up to date."""
        now = asyncio.get_running_loop().time()
        try:
            found = self._list_ports()
        except OSError as error:
            if str(error) != self._error:
                self._error = str(error)
                logger.warning("cannot tell which ports are taken: error=%s", error)
            return
        before = frozenset(self._seen_at)
        kept = {port: at for port, at in self._seen_at.items() if now - at < FREE_AFTER_S}
        self._seen_at = {**kept, **dict.fromkeys(found, now)}
        if self._seen_at.keys() != before:
            self._on_change()

    async def run(self) -> None:
        """Look until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            self.poll()
