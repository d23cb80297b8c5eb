"""One node as its API sees it: in a cluster or not, coming and going.

`lives` holds the membership that is on disk, makes one and ends it. All else answers from what
there is.

Half of a daemon's code is for members of a cluster only. The functions that need it import it, so
that a daemon answers at once where there is no cluster yet.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import time
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random

from cluster.api.backend.agent_view import AgentView
from cluster.api.backend.cluster_store import RaftView
from cluster.api.backend.exposition import MetricFamily
from cluster.api.backend.local_node import LocalGossip, LocalTasks, LocalTunnels
from cluster.api.backend.membership import InitRequest, JoinRequest, RestoreRequest
from cluster.api.backend.node_context import EngineInfo, Membership
from cluster.ca.tokens import new_token
from cluster.control.standalone import ContainerRequest, decide
from cluster.control.volume_removal import RemovalPermit, VolumeRemoval, decide_removal
from cluster.dispatch.http_client import Reply
from cluster.images.registry import Registry
from cluster.images.relay import Relay
from cluster.images.store import ImageStore
from cluster.model.cluster import Cluster
from cluster.model.conditions import Condition, describe_conditions
from cluster.model.errors import UnavailableError
from cluster.model.finding import Finding
from cluster.model.ids import NodeId
from cluster.node.doctor.connectivity_checks import check_cluster
from cluster.node.doctor.host_checks import check_before_joining, check_host
from cluster.node.member import conditions, description
from cluster.node.member.cluster_member import ClusterMember
from cluster.node.member.lifecycle import MembershipLifecycle
from cluster.node.metrics.catalog import families
from cluster.node.metrics.process import read_process
from cluster.node.process.fd_limits import divide_fd_limit
from cluster.node.storage.backup import format_key
from cluster.node.storage.config import NodeConfig
from cluster.node.storage.keystore import KeyStore
from cluster.node.storage.state_file import MembershipRecord
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.features import find_features, missing_programs
from cluster.state.changes import Change
from cluster.state.snapshot import Snapshot
from cluster.volumes.store import VolumeStore
from dataplane.kernel import firewalls
from dataplane.kernel.netns import run_in_namespace


class Node:
    """Implements `cluster.api.backend.interfaces.Backend`."""

    def __init__(self, config: NodeConfig, files_max: int) -> None:
        """`files_max`: how many files and sockets this process may open."""
        self._config = config
        self._files_max = files_max
        self._cgroups = Cgroups.detect()
        features = find_features(self._cgroups, is_rootless=config.node_namespace is not None)
        self._engine_info = description.describe(config, features=features)
        self.images = ImageStore(config.image_root, _registry(config.registry_relay))
        """See `Backend`."""
        self._rng = secrets.SystemRandom()
        self.volumes = VolumeStore(config.data_root, self.now)
        self._lifecycle = MembershipLifecycle(
            config, self._engine_info, self._new_member, self.now, self._rng
        )

    async def run(self) -> None:
        """Hold whatever membership there is, until cancelled.

        Raises:
            CorruptMembershipError, CertificateError: this node cannot go on.
        """
        await self._lifecycle.run()

    async def announce_restart(self) -> None:
        """See `ClusterMember.announce_restart`."""
        if self._member is not None:
            await self._member.announce_restart()

    # What the API asks (see `Backend`).

    def membership(self) -> Membership:
        """See `Backend`."""
        return self._lifecycle.membership()

    async def wait_until_ready(self) -> None:
        """See `Backend`."""
        await self._lifecycle.wait_for_restart()

    def engine_info(self) -> EngineInfo:
        """See `Backend`."""
        return self._engine_info

    async def warnings(self) -> Sequence[str]:
        """See `Backend`."""
        node = self._config.node_namespace
        dropping = await asyncio.to_thread(run_in_namespace, node, firewalls.dropping)
        warnings = [*missing_programs(), *dropping]
        if shortages := describe_conditions(self._conditions):
            warnings.append(f"this node {shortages}: see `hivewire doctor`")
        return warnings

    def snapshot(self) -> Snapshot:
        """See `Backend`."""
        member = self._member
        return member.manager.replica.snapshot() if member and member.manager else Snapshot()

    async def fresh_snapshot(self) -> Snapshot:
        """See `Backend`."""
        member = self._member
        manager = None if member is None else member.manager
        if manager is None:
            return Snapshot()
        await manager.raft.read_barrier()
        return manager.replica.snapshot()  # of the same: another life may have begun

    @contextmanager
    def watch(self) -> Generator[asyncio.Event]:
        """See `Backend`."""
        member = self._member
        if member is None:
            yield self._lifecycle.present
            return
        if member.manager is None:
            yield asyncio.Event() if member.started.is_set() else member.started
            return
        with member.manager.replica.watch() as changed:
            yield changed

    async def propose(self, changes: Sequence[Change]) -> int:
        """See `Backend`."""
        member = self._member
        if member is None or member.manager is None:
            raise UnavailableError("this node is not a swarm manager")
        return await member.manager.proposer.propose(changes)

    @contextlib.asynccontextmanager
    async def ask_managers(self, path: str) -> AsyncGenerator[Reply]:
        """See `Backend`."""
        member = self._member
        if member is None or member.agent is None:
            raise UnavailableError("this node has no managers yet")
        async with member.agent.managers.get(path) as reply:
            yield reply

    async def connect_node(self, node: NodeId) -> socket.socket:
        """See `Backend`."""
        member = self._member
        if member is None or member.manager is None:
            raise UnavailableError("this node is not a swarm manager")
        return await member.manager.nodes.connect(node)

    def local_tasks(self) -> LocalTasks | None:
        """See `Backend`."""
        member = self._member
        return None if member is None or member.agent is None else member.agent.local_tasks()

    async def change_container(self, request: ContainerRequest) -> None:
        """See `Backend`."""
        member = self._member
        if member is None or member.agent is None:
            raise UnavailableError(
                "containers need a cluster: use `docker swarm init` or `docker swarm join` first"
            )
        if member.manager is None:
            await member.agent.managers.change_container(request)
            return

        snapshot = await self.fresh_snapshot()
        await self.propose(decide(snapshot, member.record.node, request, self.now()))

    async def request_removal(self, removal: VolumeRemoval) -> RemovalPermit:
        """See `Backend`."""
        member = self._member
        if member is None or member.agent is None:
            raise UnavailableError("this node is locked or still starting")
        if member.manager is None:
            return await member.agent.managers.request_removal(removal)
        permit, changes = decide_removal(await self.fresh_snapshot(), member.record.node, removal)
        if changes:
            await self.propose(changes)
        return permit

    def raft_view(self) -> RaftView:
        """See `Backend`."""
        member = self._member
        return member.manager.raft_view() if member and member.manager else RaftView()

    def gossip(self) -> LocalGossip | None:
        """See `Backend`."""
        member = self._member
        return None if member is None or member.agent is None else member.agent.gossip()

    def agent_view(self) -> AgentView | None:
        """See `Backend`."""
        member = self._member
        return None if member is None or member.agent is None else member.agent.view()

    async def tunnels(self) -> LocalTunnels | None:
        """See `Backend`."""
        member = self._member
        return None if member is None or member.agent is None else await member.agent.tunnels()

    async def run_diagnostics(self) -> list[Finding]:
        """See `Backend`."""
        found = await asyncio.to_thread(
            check_host, self._engine_info.hostname, self._config.node_namespace
        )
        found += await asyncio.to_thread(
            check_before_joining, self._engine_info.hostname, self._config
        )
        samples = await asyncio.to_thread(
            conditions.measure, self._config.data_root, self._config.node_namespace
        )
        found += conditions.diagnose_samples(self._engine_info.hostname, samples, self._conditions)
        member = self._member
        if member is not None:
            nodes = self.snapshot().nodes.values()
            found += conditions.diagnose_nodes(it for it in nodes if it.id != member.record.node)
            device = member.record.data_device
            found += await check_cluster(
                member, self._engine_info.hostname, device, self.now, self._config.node_namespace
            )
        return found

    async def prepare_shutdown(self, move_timeout_s: float) -> None:
        """See `Backend`."""
        if self._member is not None and self._member.shutdown is not None:
            await self._member.shutdown.prepare(move_timeout_s)

    async def cancel_shutdown(self) -> None:
        """See `Backend`."""
        if self._member is not None and self._member.shutdown is not None:
            await self._member.shutdown.cancel()

    async def metrics(self) -> list[MetricFamily]:
        """See `Backend`."""
        member = self._member
        agent = None if member is None or member.agent is None else member.agent.stats()
        manager = None if member is None or member.manager is None else member.manager.stats()
        return families(read_process(), agent, manager, await self.tunnels())

    async def swarm_init(self, request: InitRequest) -> NodeId:
        """See `Backend`."""
        return await self._lifecycle.init(request)

    async def swarm_join(self, request: JoinRequest) -> None:
        """See `Backend`."""
        await self._lifecycle.join(request)

    async def swarm_leave(self, *, force: bool) -> None:
        """See `Backend`."""
        del force  # the API has asked for it where it matters
        await self._lifecycle.leave()

    async def swarm_unlock(self, key: str) -> None:
        """See `Backend`."""
        await self._lifecycle.unlock(key)

    def backup_key(self) -> str:
        """See `Backend`."""
        cluster = self.snapshot().cluster
        if cluster is None:
            raise UnavailableError("this node does not have the cluster's state")
        return format_key(cluster.effective_backup_key)

    async def backup(self) -> bytes:
        """See `Backend`."""
        member = self._member
        if member is None:
            raise UnavailableError("this node is in no cluster")
        return await member.backup()

    async def restore(self, request: RestoreRequest) -> NodeId:
        """See `Backend`."""
        return await self._lifecycle.restore(request)

    def new_join_token(self, cluster: Cluster) -> str:
        """See `Backend`."""
        return new_token(cluster.signer.certificate)

    def now(self) -> float:
        """See `Backend`."""
        return time.time()  # noqa: TID251  (the one place where the wall clock is read)

    @property
    def rng(self) -> Random:
        """See `Backend`."""
        return self._rng

    # Inside.

    @property
    def _member(self) -> ClusterMember | None:
        return self._lifecycle.member

    @property
    def _conditions(self) -> frozenset[Condition]:
        agent = None if self._member is None else self._member.agent
        return frozenset() if agent is None else agent.monitor.stats.conditions

    def _new_member(
        self, record: MembershipRecord, keystore: KeyStore, restart_member: Callable[[], None]
    ) -> ClusterMember:

        return ClusterMember(
            config=self._config,
            fd_budget=divide_fd_limit(self._files_max),
            record=record,
            keystore=keystore,
            describe=partial(
                description.describe_node, self._engine_info, self._config.run_root, record.address
            ),
            cgroups=self._cgroups,
            images=self.images,
            volumes=self.volumes,
            clock=self.now,
            rng=self._rng,
            backend=self,
            restart_member=restart_member,
        )


def _registry(relay: Path | None) -> Registry:
    return Registry() if relay is None else Registry(Relay(relay))
