"""`/swarm`: making, joining, leaving and changing the cluster."""

from __future__ import annotations

from dataclasses import replace

from aiohttp import web

from cluster.api.backend.cluster_store import RaftView, Reachability
from cluster.api.backend.interfaces import StoreAndMembership
from cluster.api.backend.node_context import LocalState
from cluster.api.docker_json.canonical import warnings_field
from cluster.api.docker_json.cluster import (
    cluster_view,
    read_ca_rotation,
    read_cluster_spec,
    read_init,
    read_join,
    tokens_view,
)
from cluster.api.docker_json.fields import Fields
from cluster.api.docker_json.request_keys import SWARM_SPEC
from cluster.api.http.errors import ALREADY_IN_SWARM, NOT_PART_OF_SWARM, NodeRoleError
from cluster.api.http.request import (
    Route,
    check_version,
    fresh_snapshot,
    json_response,
    query_flag,
    query_version,
    read_body_untrusted,
    require_cluster,
    require_manager,
)
from cluster.api.swarm.hostnames import check_acme
from cluster.api.swarm.tls_info import desired_tls_info
from cluster.api.swarm.tls_keys import check_tls_node_remains
from cluster.ca.rotation import next_root
from cluster.ca.unlock_keys import KEY_BYTES, format_unlock_key
from cluster.model.cluster import JoinTokens
from cluster.model.errors import ConflictError, FailedPreconditionError
from cluster.state.changes import PutCluster

LEAVE_WARNING = (
    "The only way to restore a swarm that has lost consensus is to reinitialize it with "
    "`--force-new-cluster`. Use `--force` to suppress this message."
)


class SwarmRoutes:
    """This node's membership, and the cluster's settings."""

    def __init__(self, backend: StoreAndMembership) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the calls that this object answers."""
        return [
            Route("GET", "/swarm", self.inspect),
            Route("POST", "/swarm/init", self.init),
            Route("POST", "/swarm/join", self.join),
            Route("POST", "/swarm/leave", self.leave),
            Route("POST", "/swarm/update", self.update),
            Route("GET", "/swarm/unlockkey", self.unlock_key),
            Route("POST", "/swarm/unlock", self.unlock),
        ]

    async def inspect(self, _request: web.Request) -> web.Response:
        """Answer with the cluster and its join tokens."""
        cluster = require_cluster(await fresh_snapshot(self._backend))
        view = cluster_view(cluster, desired_tls_info(cluster))
        # `info` leaves the default pool out; this call, as Swarm answers it, does not.
        pools = list(cluster.address_pool)
        tokens = tokens_view(cluster.join_tokens)
        return json_response({**view, "DefaultAddrPool": pools, "JoinTokens": tokens})

    async def init(self, request: web.Request) -> web.Response:
        """Make a new cluster."""
        parsed = read_init(await read_body_untrusted(request))
        if not parsed.is_forced:
            self._require_inactive()
        try:
            return json_response(await self._backend.swarm_init(parsed))
        except FailedPreconditionError as error:
            raise NodeRoleError(str(error)) from None

    async def join(self, request: web.Request) -> web.Response:
        """Join a cluster."""
        parsed = read_join(await read_body_untrusted(request))
        self._require_inactive()
        try:
            await self._backend.swarm_join(parsed)
        except FailedPreconditionError as error:
            raise NodeRoleError(str(error)) from None
        return web.Response()

    async def leave(self, request: web.Request) -> web.Response:
        """Leave the cluster; a manager must insist."""
        force = query_flag(request, "force")
        membership = self._backend.membership()
        if membership.state is LocalState.INACTIVE:
            raise NodeRoleError(NOT_PART_OF_SWARM)
        if membership.is_manager and not force:
            raise NodeRoleError(leave_warning(self._backend.raft_view()))
        await self._backend.swarm_leave(force=force)
        return web.Response()

    async def update(self, request: web.Request) -> web.Response:
        """Change the settings, or replace join tokens."""
        require_manager(self._backend.membership())
        version = query_version(request, "swarm")
        body = await read_body_untrusted(request)
        snapshot = await fresh_snapshot(self._backend)
        cluster = require_cluster(snapshot)
        check_version(cluster.meta, version)
        spec = read_cluster_spec(body, cluster.spec)
        check_acme(spec, snapshot)
        if spec.tls_constraints != cluster.spec.tls_constraints:
            check_tls_node_remains(snapshot, replace(snapshot, cluster=replace(cluster, spec=spec)))
        tokens = cluster.join_tokens
        if query_flag(request, "rotateWorkerToken"):
            tokens = JoinTokens(self._backend.new_join_token(cluster), tokens.manager)
        if query_flag(request, "rotateManagerToken"):
            tokens = JoinTokens(tokens.worker, self._backend.new_join_token(cluster))
        next_ca = cluster.next_ca
        if (parsed := read_ca_rotation(body)) is not None:
            if next_ca is not None:
                raise FailedPreconditionError(
                    "the root certificate is being replaced already; a node that is down holds it "
                    "up: wait for it, or remove it by `docker node rm --force`"
                )
            next_ca = next_root(parsed.certificate, parsed.key, self._backend.now())
        unlock_key = cluster.unlock_key
        if not unlock_key or query_flag(request, "rotateManagerUnlockKey"):
            unlock_key = self._backend.rng.randbytes(KEY_BYTES)
        changed = replace(
            cluster,
            spec=spec,
            unlock_key=unlock_key if spec.autolock else b"",
            join_tokens=tokens,
            next_ca=next_ca,
            meta=replace(cluster.meta, updated_at=self._backend.now()),
        )
        await self._backend.propose([PutCluster(changed, expect=version)])
        warnings = warnings_field(body, SWARM_SPEC)
        return json_response(warnings) if warnings else web.Response()

    async def unlock_key(self, _request: web.Request) -> web.Response:
        """Answer with what opens a manager after a restart; empty: nothing is locked."""
        key = require_cluster(await fresh_snapshot(self._backend)).unlock_key
        return json_response({"UnlockKey": format_unlock_key(key) if key else ""})

    async def unlock(self, request: web.Request) -> web.Response:
        """Open a manager that was locked when it started."""
        key = Fields(await read_body_untrusted(request)).text("UnlockKey")
        match self._backend.membership().state:
            case LocalState.INACTIVE:
                raise NodeRoleError(NOT_PART_OF_SWARM)
            case LocalState.LOCKED:
                await self._backend.swarm_unlock(key)
                return web.Response()
            case _:
                raise ConflictError("swarm is not locked")

    def _require_inactive(self) -> None:
        if self._backend.membership().state is not LocalState.INACTIVE:
            raise NodeRoleError(ALREADY_IN_SWARM)


def leave_warning(raft: RaftView) -> str:
    """Return Swarm's words for a manager that leaves without `--force`."""
    text = "You are attempting to leave the swarm on a node that is participating as a manager. "
    members = len(raft.reachability)
    reachable = sum(r is Reachability.REACHABLE for r in raft.reachability.values())
    if members <= 1:
        return (
            f"{text}Removing the last manager erases all current state of the swarm. Use "
            "`--force` to ignore this message. "
        )
    if reachable - 1 < members // 2 + 1:
        text += (
            f"Removing this node leaves {reachable - 1} managers out of {members}. Without a Raft "
            "quorum your swarm will be inaccessible. "
        )
    return text + LEAVE_WARNING
