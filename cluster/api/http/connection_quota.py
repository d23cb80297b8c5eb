"""Limits the connections of authenticated API clients.

Invariant: an admitted connection is never closed for another one. At a limit, the newcomer gets
status 503 with the reason. No client can take all connections, so one that leaks them does not lock
out the administrator who wants to stop it.

Strangers are treated differently, because they could fill any pool (`gossip.connections`).
"""

import logging
from collections import Counter
from collections.abc import Callable, Mapping

from aiohttp import web

from cluster.api.http.request import API_VERSION, error_response
from cluster.model.errors import UnavailableError

logger = logging.getLogger(__name__)

CONNECTIONS_MAX = 2048
"""The limit of each listener. It allows three streams per task, container and exec process."""
CONNECTIONS_MIN = 64
_FILES_PER_CONNECTION = 32
"""The open file limit divided by this is the listeners' limit, within the two bounds above."""


def connections_within(files_max: int) -> int:
    """Return the connection limit of each listener in a process with this open file limit."""
    return max(CONNECTIONS_MIN, min(CONNECTIONS_MAX, files_max // _FILES_PER_CONNECTION))


class ConnectionQuota:
    """Counts the connections of one listener.

    Args:
        connections_max: The limit of all clients together.
        count_refusal: Called for each connection that is refused.
    """

    def __init__(self, connections_max: int, count_refusal: Callable[[], None]) -> None:
        self.connections_max = connections_max
        self.client_max = connections_max * 7 // 8
        """The limit of one process or administrator."""
        self.refused_max = max(1, connections_max // 4)
        """The number of refused connections that may wait to be told so."""
        self._count_refusal = count_refusal
        self._held = Counter[str]()
        self._is_reported = False

    def admit(self, shares: Mapping[str, int]) -> Callable[[], None]:
        """Count a new connection, and return the function to call when it has closed.

        Args:
            shares: The client and any group that it belongs to, each with its limit.

        Raises:
            UnavailableError: If a limit is reached.
        """
        limits = {**shares, "all clients": self.connections_max}
        for holder, limit in limits.items():
            if self._held[holder] >= limit:
                self._count_refusal()
                if not self._is_reported:
                    logger.warning("API connection refused: client=%r limit=%d", holder, limit)
                self._is_reported = True
                raise UnavailableError(
                    f"too many API connections from {holder} (limit: {limit}): close some, such as "
                    "those that follow logs or events, and try again"
                )
        self._held.update(limits.keys())

        def release() -> None:
            for holder in limits:
                self._held[holder] -= 1
                if not self._held[holder]:
                    del self._held[holder]
            if self._held["all clients"] <= min(limits.values()) // 2:
                self._is_reported = False

        return release


def refusing_server(error: UnavailableError) -> web.Server:
    """Return a server that answers one request with the error, and closes the connection."""

    async def refuse(_request: web.BaseRequest) -> web.Response:
        response = error_response(503, str(error))
        response.headers["Api-Version"] = API_VERSION  # else docker reports a version mismatch
        response.force_close()
        return response

    return web.Server(refuse, access_log=None, auto_decompress=False)
