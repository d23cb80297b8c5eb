"""`/hivewire/users`: who may use the API over TCP (`tcp_port`).

The users' root certificate is made with the first user and forgotten with the last one.
"""

from __future__ import annotations

import re
from dataclasses import replace

from aiohttp import web

from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.docker_json.fields import Fields, Json
from cluster.api.docker_json.formats import timestamp
from cluster.api.http.request import (
    Route,
    fresh_snapshot,
    json_response,
    read_body_untrusted,
    require_cluster,
)
from cluster.ca.errors import CertificateError
from cluster.model.cluster import Cluster
from cluster.model.errors import (
    ConflictError,
    FailedPreconditionError,
    InvalidArgumentError,
    NotFoundError,
)
from cluster.model.user import USERS_MAX, User, UserRole
from cluster.state.changes import PutCluster

PATH = "/hivewire/users"
VALIDITY_S_MAX = 10 * 365 * 24 * 3600.0
_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.@-]{0,63}")


class UserRoutes:
    """Adds, lists and removes users."""

    def __init__(self, backend: ClusterStore) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the calls that this object answers."""
        return [
            Route("GET", PATH, self.list),
            Route("POST", f"{PATH}/create", self.create),
            Route("DELETE", f"{PATH}/{{name}}", self.remove),
        ]

    async def list(self, _request: web.Request) -> web.Response:
        """Answer with all users, oldest first."""
        cluster = require_cluster(await fresh_snapshot(self._backend))
        return json_response([_view(user) for user in cluster.users])

    async def create(self, request: web.Request) -> web.Response:
        """Add a user: `Name`, `Role`, `Expiry` (nanoseconds), `CSR`; answer with certificates."""
        from cluster.ca import certificates  # noqa: PLC0415  (only managers need it)

        body = Fields(await read_body_untrusted(request))
        name, role, validity_s = _read_user(body)
        snapshot = await fresh_snapshot(self._backend)
        cluster, now = require_cluster(snapshot), self._backend.now()
        if any(user.name == name for user in cluster.users):
            raise ConflictError(
                f"user {name} exists: for a new certificate, `hivewire user rm` first"
            )
        if len(cluster.users) >= USERS_MAX:
            raise FailedPreconditionError(f"a cluster has at most {USERS_MAX} users")
        root = cluster.user_ca or certificates.new_root_ca(now, "hivewire-user-ca")
        try:
            issued = certificates.issue_for_api(
                root, body.text("CSR").encode(), name=name, now=now, validity_s=validity_s
            )
        except CertificateError as error:
            raise InvalidArgumentError(str(error)) from error
        user = User(name, role, certificates.certificate_digest_untrusted(issued), now + validity_s)
        await self._put(replace(cluster, users=(*cluster.users, user), user_ca=root))
        pems = {"Certificate": issued.decode(), "CACertificate": root.certificate.decode()}
        return json_response(_view(user) | pems, 201)

    async def remove(self, request: web.Request) -> web.Response:
        """Remove a user, which revokes the certificate."""
        cluster = require_cluster(await fresh_snapshot(self._backend))
        name = request.match_info["name"]
        users = tuple(user for user in cluster.users if user.name != name)
        if users == cluster.users:
            raise NotFoundError(f"user {name} not found")
        await self._put(replace(cluster, users=users, user_ca=cluster.user_ca if users else None))
        return web.Response(status=204)

    async def _put(self, cluster: Cluster) -> None:
        await self._backend.propose([PutCluster(cluster, expect=cluster.meta.version)])


def _read_user(body: Fields) -> tuple[str, UserRole, float]:
    name, role, validity_s = body.text("Name"), body.text("Role"), body.seconds("Expiry", 0.0)
    if not _NAME.fullmatch(name):
        raise InvalidArgumentError(f"invalid user name {name!r}: up to 64 letters, digits and _.@-")
    if role not in set(UserRole):
        raise InvalidArgumentError(f"invalid role {role!r}: one of {', '.join(UserRole)}")
    if not 0 < validity_s <= VALIDITY_S_MAX:
        raise InvalidArgumentError("a user's certificate needs an expiry, of ten years at most")
    return name, UserRole(role), validity_s


def _view(user: User) -> Json:
    return {
        "Name": user.name,
        "Role": user.role,
        "Fingerprint": user.fingerprint.hex(),
        "ExpiresAt": timestamp(int(user.expires_at)),
    }
