"""Lets nodes join, renews their certificates, and stores what they register.

A manager proposes the node object before it hands out the certificate, so a certificate is never
without a node. Whoever has a node's certificate is that node while its object exists; deleting the
object shuts it out.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from ipaddress import IPv4Network
from random import Random

from cluster.ca.authority import CertificateAuthority, authority_of, node_id_of_request_untrusted
from cluster.ca.certificates import PeerIdentity
from cluster.dispatch.assignments import cluster_info, managers_in
from cluster.dispatch.messages import Registration
from cluster.dispatch.requests import JoinRequest, JoinResponse
from cluster.model.cluster import Cluster
from cluster.model.errors import (
    ConflictError,
    FailedPreconditionError,
    ForbiddenError,
    UnavailableError,
)
from cluster.model.ids import NodeId
from cluster.model.meta import Meta
from cluster.model.node import Feature, Node, NodeSpec, Role, check_release
from cluster.state.changes import ABSENT, Change, DescribeNode, PutNode
from cluster.state.snapshot import Snapshot
from cluster.store.replica import Replica
from dataplane.addressing import GATEWAY_POOL_PREFIX_LENGTH, conflicting_network
from gossip.timers import TokenBuckets

logger = logging.getLogger(__name__)

INDEX_MAX = 4094
"""Largest node index (see `dataplane.addressing`)."""
ATTEMPTS_MAX = 10
"""Other managers may take the same index at the same time."""
INDEX_SPREAD = 32
"""From how many free indexes the second and later attempts choose."""
JOINS_PER_ADDRESS, JOINS_PER_ADDRESS_S = 64, 0.2
"""New nodes that may join from one address at once, and for each second that passes."""
JOIN_VISIBLE_TIMEOUT_S = 2.0
"""How long a manager waits to see a node that another has just let in."""


def new_node(
    snapshot: Snapshot,
    request: JoinRequest,
    *,
    node: NodeId,
    role: Role,
    seen_address: str,
    now: float,
    choose: Callable[[Sequence[int]], int],
) -> Node:
    """Return the node object of a node that may join (pure).

    choose: picks one of some free indexes (never empty, ascending).

    Raises:
        FailedPrecondition: the cluster is full.
    """
    taken = {n.index for n in snapshot.nodes.values()}
    free = [i for i in range(1, INDEX_MAX + 1) if i not in taken][:INDEX_SPREAD]
    if not free:
        raise FailedPreconditionError(f"the cluster is full: it has {INDEX_MAX} nodes")
    registration = request.registration
    address = registration.address or seen_address
    return Node(
        id=node,
        spec=NodeSpec(role=role, availability=request.availability),
        description=registration.description,
        index=choose(free),
        address=address,
        gossip_port=registration.gossip_port,
        data_address=registration.data_address or address,
        manager_address=_manager_address(role, address, registration),
        meta=Meta(created_at=now, updated_at=now),
    )


def check_networks(pool: str, in_use: Iterable[str]) -> None:
    """Find out whether a machine that uses these networks (CIDRs) can be in the cluster.

    pool: the cluster's gateway pool.

    Raises:
        FailedPrecondition: it uses a part of the pool itself.
    """
    if other := conflicting_network(IPv4Network(pool), map(IPv4Network, in_use)):
        raise FailedPreconditionError(
            f"this machine uses {other} itself, a part of the cluster's gateway pool {pool}: "
            "make the cluster with a range that none of its machines uses, by `hivewire swarm init "
            f"--gateway-addr-pool`, a /{GATEWAY_POOL_PREFIX_LENGTH}"
        )


def check_ingress(snapshot: Snapshot, features: Collection[Feature]) -> None:
    """Find out whether a machine can be in the cluster's ingress network, as every node is.

    Raises:
        FailedPrecondition: it can be in encrypted networks only, and that is not one.
    """
    networks = (network.spec for network in snapshot.networks.values())
    if Feature.CLEAR_NETWORKS not in features and any(
        spec.ingress and not spec.is_encrypted for spec in networks
    ):
        raise FailedPreconditionError(
            "this node runs without root, or behind address translation, and so can be in "
            "encrypted networks only: make the cluster with `hivewire swarm init --encrypt`"
        )


def describe_change(
    node: Node, registration: Registration, seen_address: str
) -> DescribeNode | None:
    """Return the change that makes `node` what it says of itself; None: it is that (pure)."""
    address = registration.address or seen_address
    change = DescribeNode(
        id=node.id,
        description=registration.description,
        address=address,
        gossip_port=registration.gossip_port,
        data_address=registration.data_address or address,
        manager_address=_manager_address(node.spec.role, address, registration),
    )
    is_known = (
        node.description == change.description
        and node.address == change.address
        and node.gossip_port == change.gossip_port
        and node.data_address == change.data_address
        and node.manager_address == change.manager_address
    )
    return None if is_known else change


class Admission:
    """Lets nodes in, on any manager."""

    def __init__(
        self,
        *,
        replica: Replica,
        propose: Callable[[Sequence[Change]], Awaitable[object]],
        has_vote: Callable[[NodeId], bool],
        clock: Callable[[], float],
        rng: Random,
    ) -> None:
        """has_vote: whether a node is a member of Raft. clock: unix time, seconds."""
        self._replica = replica
        self._propose = propose
        self._has_vote = has_vote
        self._clock = clock
        self._rng = rng
        self._join_lock = asyncio.Lock()
        self._joins = TokenBuckets(rate=JOINS_PER_ADDRESS_S, burst=JOINS_PER_ADDRESS)
        """By address."""

    def authority(self) -> CertificateAuthority:
        """Return the cluster's certificate authority.

        Raises:
            Unavailable: this manager has not yet learnt the cluster's state.
        """
        return authority_of(self._cluster())

    async def join(self, request: JoinRequest, seen_address: str) -> JoinResponse:
        """Let a node in that has a valid token.

        Joining again with the same key leads to the same node, until that is removed.

        Raises:
            Invalid: wrong token, or malformed request.
            Forbidden: the node was removed.
            Conflict, FailedPrecondition, Unavailable: not now, or not like this.
        """
        authority, cluster = self.authority(), self._cluster()
        role = authority.role_of_token_untrusted(request.token)
        node_id = node_id_of_request_untrusted(request.csr)
        check_release(request.registration.description)
        check_networks(cluster.gateway_pool, request.registration.description.networks)
        check_ingress(self._replica.snapshot(), request.registration.description.features)
        async with self._join_lock:
            node = await self._put(request, node_id, role, seen_address)
        certificate = authority.issue_untrusted(
            request.csr, node=node_id, role=role, now=self._clock()
        )
        logger.info("node let in: node=%s role=%s address=%s", node_id, role, node.address)
        info = cluster_info(self._replica.snapshot())
        return JoinResponse(
            node=node_id,
            role=role,
            cluster=authority.cluster,
            certificate=certificate,
            ca=authority.root.certificate,
            address=node.address,
            managers=tuple(m for m in managers_in(info) if m.node != node_id),
            data_path_port=cluster.data_path_port,
            encrypted_path_port=cluster.encrypted_path_port,
            is_ingress_encrypted=info.is_ingress_encrypted,
        )

    async def renew(self, identity: PeerIdentity, csr: bytes) -> bytes:
        """Return a certificate (PEM) for a node's new key, with the role that it is to have.

        Raises:
            Forbidden: the node is not a member (any more).
            Invalid: malformed request.
            Unavailable: it is no manager any more, but has its vote yet.
        """
        node = self.member(identity)
        if node.spec.role is Role.WORKER and self._has_vote(node.id):
            raise UnavailableError(f"the vote of node {node.id} is being taken back, try again")
        return self.authority().issue_untrusted(
            csr, node=node.id, role=node.spec.role, now=self._clock()
        )

    def check_grace(self, identity: PeerIdentity) -> None:
        """Raise Forbidden if a certificate expired too long ago to be renewed."""
        expired_s = self._clock() - identity.not_after
        if expired_s > self._cluster().spec.renewal_grace_s:
            raise ForbiddenError(
                f"the certificate of node {identity.node} expired {expired_s / 3600:.1f} hours "
                "ago: allow that by `hivewire swarm update --cert-renewal-grace`, or let the node "
                "`hivewire swarm leave --force` and join again"
            )

    def member(self, identity: PeerIdentity) -> Node:
        """Return the node object of whoever has this certificate.

        Raises:
            Forbidden: there is none.
            Unavailable: this manager has not yet learnt the cluster's state.
        """
        self.authority()
        snapshot = self._replica.snapshot()
        node = snapshot.nodes.get(identity.node)
        if node is None:
            removed = snapshot.removed.get(identity.node)
            if removed is not None:
                raise ForbiddenError(removed.error_message)
            raise ForbiddenError(f"node {identity.node} is not a member of this cluster (any more)")
        return node

    def manager(self, identity: PeerIdentity) -> Node:
        """Return the node object of a manager.

        Raises:
            Forbidden: it is none, by its certificate or by the cluster's wish.
            Unavailable: this manager has not yet learnt the cluster's state.
        """
        node = self.member(identity)
        if identity.role is not Role.MANAGER or node.spec.role is not Role.MANAGER:
            raise ForbiddenError(f"node {identity.node} is not a manager")
        return node

    def _cluster(self) -> Cluster:
        cluster = self._replica.snapshot().cluster
        if cluster is None:
            raise UnavailableError("this manager has not caught up with the others yet, try again")
        return cluster

    async def _put(
        self, request: JoinRequest, node_id: NodeId, role: Role, seen_address: str
    ) -> Node:
        for attempt in range(ATTEMPTS_MAX):
            snapshot = self._replica.snapshot()
            known = snapshot.nodes.get(node_id)
            if known is not None:
                if known.spec.role is not role:
                    raise ConflictError(f"node {node_id} has joined already, as {known.spec.role}")
                return known
            if not attempt and not self._joins.take(seen_address, now=self._clock()):
                raise UnavailableError(
                    f"too many nodes have joined from {seen_address}, try again in a minute"
                )
            node = new_node(
                snapshot,
                request,
                node=node_id,
                role=role,
                seen_address=seen_address,
                now=self._clock(),
                choose=self._rng.choice if attempt else min,
            )
            try:
                await self._propose([PutNode(node, expect=ABSENT)])
            except ConflictError as error:
                logger.debug("join conflicts: attempt=%d error=%s", attempt, error)
                continue
            await self._until_seen(node_id)
            return node
        raise UnavailableError("many nodes are joining at this moment, try again")

    async def _until_seen(self, node_id: NodeId) -> None:
        """Wait until this manager knows the node: it will come here first with its certificate."""
        with self._replica.watch() as changed:
            try:
                async with asyncio.timeout(JOIN_VISIBLE_TIMEOUT_S):
                    while node_id not in self._replica.snapshot().nodes:
                        changed.clear()
                        await changed.wait()
            except TimeoutError:
                logger.debug("joined node not seen yet: node=%s", node_id)


def host_port(host: str, port: int) -> str:
    """Return `host:port`, an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _manager_address(role: Role, address: str, registration: Registration) -> str:
    return host_port(address, registration.control_port) if role is Role.MANAGER else ""
