"""Implements the API's `Backend` by delegating to the components that are currently running.

`member.lifecycle` starts and stops the agent and the manager as the node joins, leaves or changes
its role. Code here must therefore expect either one to be missing, or to be replaced during any
`await`. The protocols in `cluster.api.backend` document each method in full.
"""

import asyncio
import contextlib
import socket
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from random import Random

from cluster.aio.local_events import LocalEvents
from cluster.aio.storage import StorageGuard
from cluster.api.backend.cluster_store import RaftView
from cluster.api.backend.exposition import MetricFamily, collect
from cluster.api.backend.membership import InitRequest, JoinRequest, RestoreRequest
from cluster.api.backend.node_context import EngineInfo, Membership
from cluster.api.dashboard.overview import ClusterView
from cluster.control.standalone.guests import StandaloneRequest, decide
from cluster.control.volumes.removal import RemovalPermit, VolumeRemoval, decide_removal
from cluster.dispatch.http_client import StreamedResponse
from cluster.formats.pki.tokens import new_token
from cluster.images import relay as registry_relay
from cluster.images.distribution import channel
from cluster.images.eviction import evict_unused
from cluster.images.registry import Registry
from cluster.images.store import ImageStore
from cluster.model.cluster import Cluster
from cluster.model.errors import UnavailableError
from cluster.model.faults import FaultBoard
from cluster.model.ids import NodeId
from cluster.model.node import Condition, describe_conditions, node_name
from cluster.model.problems import Problem
from cluster.model.protocol_level import check_features
from cluster.model.task import replica_name
from cluster.node.doctor.connectivity_checks import check_cluster
from cluster.node.doctor.service_checks import diagnose_policies
from cluster.node.manager.runner import Manager
from cluster.node.member import conditions
from cluster.node.member.agent import Agent
from cluster.node.member.clones import CloneGuard
from cluster.node.member.cluster_member import ClusterMember
from cluster.node.member.host_system import HostSystem
from cluster.node.member.lifecycle import MembershipLifecycle
from cluster.node.member.shutdown import ShutdownState
from cluster.node.metrics.catalog import families
from cluster.node.metrics.process import read_process
from cluster.node.metrics.tasks import TASKS
from cluster.node.process.fd_limits import divide_fd_limit
from cluster.node.storage.backup import format_key
from cluster.node.storage.config import NodeConfig
from cluster.node.storage.keystore import KeyStore
from cluster.node.storage.state_file import MembershipRecord
from cluster.state.snapshot import Snapshot
from cluster.store.committer import Decision
from cluster.volumes.store import VolumeStore
from gossip.peer import MemberView


class Node:
    """The API backend of a daemon, whether or not it is in a cluster."""

    def __init__(self, config: NodeConfig, system: HostSystem, files_max: int) -> None:
        """Open the image and volume stores.

        Args:
            config: The daemon's settings.
            system: The host that the node runs on.
            files_max: Number of file descriptors that the node may use.
        """
        self._config = config
        self._system = system
        self._started_at = system.now()
        self.board = FaultBoard()
        self._files_max = files_max
        self.local_events = LocalEvents()
        self.storage = StorageGuard(config.data_root)
        self.images = ImageStore(
            config.image_root,
            _registry(config.registry_relay, self.storage),
            partial(evict_unused, self.now),
            self.storage,
        )
        self.volumes = VolumeStore(config.data_root, self.now, self.local_events, self.storage)
        self._guard = CloneGuard(config, system, self.board)
        self._shutdown_state = ShutdownState()
        self._lifecycle = MembershipLifecycle(config, system, self._new_member, board=self.board)

    async def run(self) -> None:
        """Run the node's cluster components whenever it is in a cluster, until canceled."""
        await self._lifecycle.run()

    async def announce_restart(self) -> None:
        """Announce a daemon restart, so that the cluster does not replace this node's tasks."""
        if self._member is not None:
            await self._member.announce_restart()

    def membership(self) -> Membership:
        """Return this node's swarm state, as shown by `docker info`."""
        return self._lifecycle.membership()

    async def wait_until_ready(self) -> None:
        """If the node's cluster components are starting, wait a few seconds at most for them."""
        await self._lifecycle.wait_for_restart()

    def engine_info(self) -> EngineInfo:
        """Return the host information, which is constant while the daemon runs."""
        return self._system.engine

    async def warnings(self) -> Sequence[str]:
        """Return warnings about missing programs, firewall rules and resource pressure."""
        warnings = await asyncio.to_thread(self._system.warnings)
        if shortages := describe_conditions(self._conditions):
            warnings.append(f"this node {shortages}: see `sudo hivewire doctor` on it")
        return warnings

    def snapshot(self) -> Snapshot:
        """Return the local, possibly stale cluster state, which is empty on a worker."""
        return Snapshot() if self._manager is None else self._manager.replica.snapshot()

    async def fresh_snapshot(self) -> Snapshot:
        """Return the cluster state with all committed changes, or an empty one on a worker.

        Raises:
            UnavailableError: If there is no quorum.
        """
        if (manager := self._manager) is None:
            return Snapshot()
        with self._open_request():
            await manager.raft.read_barrier()
        return manager.replica.snapshot()  # not `self.snapshot()`: the member may have restarted

    @contextmanager
    def watch(self) -> Generator[asyncio.Event]:
        """Yield an event that is set when the cluster state changes.

        It is also set when this node starts its cluster components, for example after joining.
        The event is the caller's own, which may clear it.
        """
        member = self._member
        if member is None:
            watching = self._lifecycle.present.watch()
        elif member.manager is None:
            watching = member.started.watch()
        else:
            watching = member.manager.replica.watch()
        with watching as changed:
            yield changed

    async def transact[T](self, decide: Callable[[Snapshot], Decision[T]]) -> T:
        """Commit the changes that `decide` returns, and return its result.

        Raises:
            UnavailableError: If this node is not a manager or there is no quorum.
            ClusterError: If the request is refused. See `Committer.transact`.
        """
        with self._open_request():
            return await self._require_manager().committer.transact(decide)

    @contextlib.asynccontextmanager
    async def ask_managers(self, path: str) -> AsyncGenerator[StreamedResponse]:
        """Forward a read-only API request to a manager and yield the response.

        Raises:
            UnavailableError: If no manager is known or reachable.
        """
        if self._agent is None:
            raise UnavailableError("this node is not connected to a manager yet")
        async with self._agent.managers.get(path) as reply:
            yield reply

    async def connect_node(self, node: NodeId) -> socket.socket:
        """Return a socket that is connected to another node's API through a reverse tunnel.

        Raises:
            UnavailableError: If this node is not a manager or the other node is unreachable.
        """
        known = self.snapshot().nodes.get(node)
        name = node if known is None else node_name(known)
        return await self._require_manager().nodes.connect(node, name)

    async def connect_own_api(self) -> socket.socket:
        """Return a socket that is connected to this manager's API socket.

        Raises:
            UnavailableError: If this node is not a manager, or the connection fails.
        """
        self._require_manager()
        path = str(self._config.api_socket)
        try:
            with contextlib.ExitStack() as stack:
                api = stack.enter_context(socket.socket(socket.AF_UNIX))
                api.setblocking(False)
                await asyncio.get_running_loop().sock_connect(api, path)
                stack.pop_all()
        except OSError as error:
            raise UnavailableError(f"failed to connect to {path}: {error}") from error
        return api

    def open_transfer(self) -> AbstractContextManager[None]:
        """Return a context during which a CA rotation waits for this node."""
        return nullcontext() if self._member is None else self._member.requests.transfer()

    def agent(self) -> Agent | None:
        """Return the agent, or None unless it is running and has the cluster information."""
        agent = self._agent
        return agent if agent is not None and agent.is_started else None

    def absent_since(self, members: Sequence[MemberView], nodes: Iterable[str]) -> dict[str, float]:
        """Return the Unix time since which gossip has missed each node. Omit the live ones."""
        if (agent := self.agent()) is None:
            return {}
        absent = self._lifecycle.absences.since(members, nodes)
        return {node: agent.peer.unix_s(since) for node, since in absent.items()}

    async def change_container(self, request: StandaloneRequest) -> None:
        """Commit a change to a standalone container of this node, through a manager if necessary.

        Raises:
            UnavailableError: If this node is not in a cluster or no quorum is reachable.
        """
        member = self._member
        if member is None or member.agent is None:
            raise UnavailableError(
                "containers need a cluster: use `docker swarm init` or `docker swarm join` first"
            )
        if member.manager is None:
            # An older manager would drop new fields instead of rejecting them.
            check_features(request, member.agent.info.level)
            await member.agent.managers.change_container(request)
            return

        node = member.record.node
        await self.fresh_snapshot()
        await self.transact(lambda snapshot: (decide(snapshot, node, request, self.now()), None))

    async def request_removal(self, removal: VolumeRemoval) -> RemovalPermit:
        """Return the cluster's decision on whether this node may delete one of its volumes.

        Raises:
            UnavailableError: If this node is locked or starting, or no quorum is reachable.
        """
        member = self._member
        if member is None or member.agent is None:
            raise UnavailableError("this node is locked or still starting")
        if member.manager is None:
            return await member.agent.managers.request_removal(removal)
        node = member.record.node

        def decide_permit(snapshot: Snapshot) -> Decision[RemovalPermit]:
            permit, changes = decide_removal(snapshot, node, removal)
            return changes, permit

        await self.fresh_snapshot()
        return await self.transact(decide_permit)

    def raft_view(self) -> RaftView:
        """Return the Raft leader and each voter's reachability; empty on a worker."""
        return RaftView() if self._manager is None else self._manager.raft_view()

    async def run_diagnostics(self) -> list[Problem]:
        """Run the checks of `hivewire doctor` and return their findings."""
        hostname = self._system.engine.hostname
        found = await asyncio.to_thread(self._system.diagnose)
        samples = await asyncio.to_thread(self._system.measure)
        task_bytes = await self._task_memory()
        found += conditions.diagnose_samples(hostname, samples, self._conditions, task_bytes)
        if (member := self._member) is not None:
            found += diagnose_policies(hostname, self.snapshot())
            found += await check_cluster(member, self._system)
        return found

    async def _task_memory(self) -> list[tuple[str, int]]:
        """Return the name and the memory in bytes of each running task."""
        if self._agent is None:
            return []
        names: dict[str, str] = {
            local.task.id: replica_name(local.task) for local in self._agent.tasks.local_tasks()
        }
        usages = await self._agent.tasks.runtime.usage(list(names))
        return [(names[task], usage.working_set_bytes) for task, usage in usages.items()]

    async def prepare_shutdown(self, move_timeout_s: float) -> None:
        """Stop this node's tasks in an orderly way before the host shuts down.

        Args:
            move_timeout_s: Maximum wait for a service's last replica to move to another node.
        """
        while (member := self._member) is not None and member.shutdown is not None:
            try:
                await member.shutdown.prepare(move_timeout_s)
            except UnavailableError:
                if self._member is member:
                    raise
            if self._member is member:
                return
            await self.wait_until_ready()  # a new role or root CA has restarted the member

    async def cancel_shutdown(self) -> None:
        """Cancel a prepared shutdown, so that this node accepts tasks again."""
        if self._member is not None and self._member.shutdown is not None:
            await self._member.shutdown.cancel()
        else:
            self._shutdown_state.clear()

    async def accept_host(self) -> None:
        """Let a host that may be a clone run this node.

        Raises:
            ConflictError: If this host is not waiting for that, or another host runs the node.
        """
        member = self._member
        await self._guard.accept()
        if member is not None:
            await member.save_admission()

    async def metrics(self) -> list[MetricFamily]:
        """Return the current metrics of all running components."""
        agent = None if self._agent is None else self._agent.stats()
        manager = None if self._manager is None else self._manager.stats()
        running = self.agent()
        filtered = None if running is None else await running.view().meter.filtered()
        tunnels = None if self._agent is None else await self._agent.tunnels()
        process = read_process(asyncio.get_running_loop())
        problems = ClusterView(self).problems()
        found = families(process, agent, manager, tunnels, filtered, problems=problems)
        if running := self.agent():
            local = running.local_tasks()
            usage = await local.runtime.usage(list(local.assignment.tasks))
            found += collect(TASKS, [(t, usage.get(t.id)) for t in local.assignment.tasks.values()])
        return found

    async def swarm_init(self, request: InitRequest) -> NodeId:
        """Create a cluster with this node as its manager, and return the node ID."""
        return await self._lifecycle.init(request)

    async def swarm_join(self, request: JoinRequest) -> None:
        """Join an existing cluster and wait until this node is ready."""
        await self._lifecycle.join(request)

    async def swarm_leave(self) -> None:
        """Stop all tasks and leave the cluster."""
        await self._lifecycle.leave()
        self._shutdown_state.clear()

    async def swarm_unlock(self, key: str) -> None:
        """Unlock a locked manager with the cluster's unlock key (`SWMKEY-1-...`)."""
        await self._lifecycle.unlock(key)

    def apply_autolock(self) -> None:
        """Make this manager's keys on disk match the committed autolock setting."""
        self._require_manager().apply_autolock()

    def backup_key(self) -> str:
        """Return the key that encrypts the cluster's backups, formatted as `HWKEY-1-...`.

        Raises:
            UnavailableError: If this node does not have the cluster state.
        """
        cluster = self.snapshot().cluster
        if cluster is None:
            raise UnavailableError("this node does not have the cluster state: use a manager")
        return format_key(cluster.backup_key)

    async def backup(self) -> bytes:
        """Return an encrypted backup of this manager.

        Raises:
            UnavailableError: If this node is not a manager or there is no quorum.
        """
        member = self._member
        if member is None:
            raise UnavailableError("this node is not part of a swarm")
        with member.requests.counted():
            return await member.backup()

    async def restore(self, request: RestoreRequest) -> NodeId:
        """Restore a manager from a backup, and return its node ID."""
        return await self._lifecycle.restore(request)

    def new_join_token(self, cluster: Cluster) -> str:
        """Return a random join token that includes a hash of the cluster's current CA certificate.

        A joining node uses the hash to verify the manager.
        """
        return new_token(cluster.signer.certificate)

    def now(self) -> float:
        """Return the Unix time in seconds."""
        return self._system.now()

    @property
    def rng(self) -> Random:
        """The node's cryptographically secure random number generator."""
        return self._system.rng

    @property
    def _member(self) -> ClusterMember | None:
        return self._lifecycle.member

    @property
    def _agent(self) -> Agent | None:
        """The agent, even if only its session runs so far."""
        return None if self._member is None else self._member.agent

    @property
    def _manager(self) -> Manager | None:
        return None if self._member is None else self._member.manager

    def _open_request(self) -> AbstractContextManager[None]:
        return nullcontext() if self._member is None else self._member.requests.counted()

    def _require_manager(self) -> Manager:
        if self._manager is None:
            raise UnavailableError("this node is not a swarm manager")
        return self._manager

    @property
    def _conditions(self) -> frozenset[Condition]:
        return frozenset() if self._agent is None else self._agent.monitor.stats.conditions

    def _new_member(
        self, record: MembershipRecord, keystore: KeyStore, restart_member: Callable[[], None]
    ) -> ClusterMember:

        return ClusterMember(
            config=self._config,
            fd_budget=divide_fd_limit(self._files_max),
            record=record,
            keystore=keystore,
            system=self._system,
            images=self.images,
            volumes=self.volumes,
            events=self.local_events,
            board=self.board,
            backend=self,
            guard=self._guard,
            shutdown_state=self._shutdown_state,
            restart_member=restart_member,
            daemon_started_at=self._started_at,
        )


def _registry(relay: Path | None, storage: StorageGuard) -> Registry:
    if relay is None:
        return Registry(partial(channel.connect, storage=storage))
    return Registry(partial(registry_relay.connect, relay))
