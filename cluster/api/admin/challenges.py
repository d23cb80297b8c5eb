"""The `/hivewire/challenges` routes, with which `hivewire machine` verifies a host's node ID.

The command checks that a host that it reaches over SSH really is a given node. It sends a random
string (a nonce) through a manager to that node, which stores it. It then logs in to the host and
reads the stored nonces. If the nonce is among them, the host is that node: the manager
authenticates the node by its key, and no other worker sees the nonce.
"""

from __future__ import annotations

from collections import deque

from aiohttp import web

from cluster.api.http.request import Route, json_response
from cluster.model.errors import InvalidArgumentError

PATH = "/hivewire/challenges"
NONCES_MAX = 16
NONCE_LENGTH_MAX = 64


class ChallengeRoutes:
    """Handlers that store and list nonces, the random strings that verify a host's node ID.

    The latest nonces are kept in memory. Only administrators may add or read them.
    """

    def __init__(self) -> None:
        self._nonces: deque[str] = deque(maxlen=NONCES_MAX)

    def routes(self) -> list[Route]:
        """Return the routes that add and list nonces."""
        return [Route("POST", PATH, self.add), Route("GET", PATH, self.latest)]

    async def add(self, request: web.Request) -> web.Response:
        """Store the query parameter `nonce`, evicting the oldest one beyond `NONCES_MAX`.

        Raises:
            InvalidArgumentError: If the nonce is not alphanumeric or is too long.
        """
        nonce = request.query.get("nonce", "")
        if not nonce.isalnum() or len(nonce) > NONCE_LENGTH_MAX:
            raise InvalidArgumentError(
                f"invalid nonce: expected 1 to {NONCE_LENGTH_MAX} letters and digits"
            )
        self._nonces.append(nonce)
        return json_response({})

    async def latest(self, _request: web.Request) -> web.Response:
        """Return the stored nonces, oldest first."""
        return json_response([{"Nonce": nonce} for nonce in self._nonces])
