"""Runs a cluster member: the agent, certificate renewal and, on a manager, the manager."""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from cluster.aio.local_events import LocalEvents
from cluster.aio.waiting import WatchedEvent, poll_until
from cluster.api.backend.interfaces import Backend
from cluster.api.backend.starting import START_WAIT_S
from cluster.api.http.errors import NO_LEADER
from cluster.ca.tls import TlsContexts, tls_contexts
from cluster.dispatch.http_client import http_session
from cluster.dispatch.manager_client import ManagerClient
from cluster.dispatch.snapshot_view import managers_in
from cluster.formats.pki.certificates import PeerIdentity
from cluster.images.store import ImageStore
from cluster.model.assignment import ClusterInfo
from cluster.model.errors import ClusterError, UnavailableError
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.model.node import NodeDescription, Role
from cluster.node.manager.backup_schedule import keep_backups
from cluster.node.manager.runner import Manager
from cluster.node.manager.supervisor import ManagerSupervisor
from cluster.node.member.agent import Agent
from cluster.node.member.clones import CloneGuard, host_id
from cluster.node.member.host_system import HostSystem
from cluster.node.member.open_requests import OpenRequests
from cluster.node.member.shutdown import ShutdownCoordinator, ShutdownState
from cluster.node.member.trust import TrustManager
from cluster.node.process.boot import boot_id
from cluster.node.process.fd_limits import FdBudget
from cluster.node.storage import state_file
from cluster.node.storage.backup import Backup, encrypt_backup
from cluster.node.storage.bootstrap import delete_manager_state
from cluster.node.storage.config import NodeConfig
from cluster.node.storage.configured_paths import ConfiguredPaths
from cluster.node.storage.keystore import GOSSIP_SECRET, KeyStore
from cluster.node.storage.state_file import Host, MembershipRecord
from cluster.volumes.store import VolumeStore

logger = logging.getLogger(__name__)

LEAVE_RAFT_S = 5.0
"""Timeout for a leaving manager to remove itself from Raft."""
ANNOUNCE_RESTART_S = 5.0
"""How long a stopping daemon waits for the managers to record that it is only restarting.

It is long enough for the managers to elect a new leader first.
"""
RELAY_RESTART_S = 0.3
"""Time that a stopping manager waits so that its connected nodes learn that it is restarting."""
SAVE_RETRY_S = 5.0
"""Delay before a failed write of the membership file is retried."""
FIRST_SESSION_S = 3.0
"""Time after which a worker without a session counts as disconnected rather than as starting."""
_SESSIONS_POLL_S = 0.05
ADMISSION_TIMEOUT_S = 20.0
"""Maximum wait for an accepted host to start, which first completes its current challenge."""
ADMISSION_POLL_S = 0.05
HELD = "this host may be a clone of its node, and starts nothing: run `sudo hivewire doctor` on it"


class ClusterMember:
    """The components that run while this node is in a cluster. `run` creates and starts them."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        fd_budget: FdBudget,
        record: MembershipRecord,
        keystore: KeyStore,
        system: HostSystem,
        images: ImageStore,
        volumes: VolumeStore,
        events: LocalEvents,
        board: FaultBoard,
        backend: Backend,
        guard: CloneGuard,
        shutdown_state: ShutdownState,
        restart_member: Callable[[], None],
        daemon_started_at: float,
    ) -> None:
        """Store the dependencies without starting anything.

        Args:
            config: The daemon's settings.
            fd_budget: Limits on a manager's connections and sessions.
            record: This node's membership.
            keystore: This node's certificates and keys, unlocked.
            system: This node's host.
            images: This node's image store.
            volumes: This node's volume store.
            events: Receives the events of this node's containers.
            board: This node's faults.
            backend: On a manager, serves the API requests that workers forward.
            guard: Decides whether this host may run the node.
            shutdown_state: Has the shutdown that an earlier member began, if any.
            restart_member: Called when this instance must be replaced, because the node's role has
                changed or a root CA is no longer trusted.
            daemon_started_at: Unix time at which this process started.
        """
        self.record = record
        self.agent: Agent | None = None
        self.shutdown: ShutdownCoordinator | None = None
        self.requests = OpenRequests()
        self._supervisor: ManagerSupervisor | None = None
        self._supervisor_task: asyncio.Task[None] | None = None
        self._config = config
        self._fd_budget = fd_budget
        self._keystore = keystore
        self._certificates = keystore.certificates
        self._system = system
        self._images = images
        self._volumes = volumes
        self._events = events
        self.board = board
        self._backend = backend
        self._guard = guard
        self._shutdown_state = shutdown_state
        self._restart_member = restart_member
        self.started = WatchedEvent()
        """Set once `agent` exists and, on a manager, the first attempt to create `manager` is done.

        It is also set while `guard` keeps the components from starting.
        """
        self.error = ""
        """Human-readable reason why this node no longer participates in the cluster, or ""."""
        self.address_error = ""
        """Human-readable description of a problem with this host's addresses, or ""."""
        self._unsaved = asyncio.Event()
        """Set while `record` is newer than the membership file."""
        self._saving: asyncio.Task[None] | None = None
        self._is_leaving = False
        self._boot = boot_id(config.run_root)
        self._daemon_started_at = daemon_started_at
        self._monotonic = asyncio.get_running_loop().time
        self._created_at = self._monotonic()

    async def run(self) -> None:
        """Run the member's components until canceled.

        Raises:
            CertificateError: If this node's certificate or key is unusable.
            OSError: If a required port or file cannot be opened.
        """
        credentials, identity = self._certificates.load_at_any_time()
        contexts = tls_contexts(self._certificates, self.record.cluster)
        async with http_session() as session, asyncio.TaskGroup() as group:
            peers = ManagerClient(session, contexts)
            self._saving = group.create_task(self._save_record())
            host = await self._admit_host(peers)
            if self._is_leaving:  # `leave` found no agent, so nothing would stop its tasks
                return
            describe = partial(self._describe_host, host_id(host, self._config.run_root))
            trust = TrustManager(
                certificates=self._certificates,
                credentials=credentials,
                identity=identity,
                contexts=contexts,
                renew=partial(self._renew, peers, identity),
                announce=self._announce,
                restart_member=partial(self._restart_after_requests, group),
                has_transfers=self.requests.has_transfers,
                clock=self._system.now,
                rng=self._system.rng,
            )
            self.agent = Agent(
                config=self._config,
                keystore=self._keystore,
                record=self.record,
                describe=lambda: shutdown.annotate(trust.annotate(describe())),
                system=self._system,
                images=self._images,
                volumes=self._volumes,
                events=self._events,
                board=self.board,
                contexts=contexts,
                peers=peers,
                on_cluster_info=partial(self._update_cluster_info, trust, host),
                daemon_started_at=self._daemon_started_at,
            )
            if self._keystore.has(GOSSIP_SECRET) and not self._keystore.read(GOSSIP_SECRET):
                self.board.set(GOSSIP_SECRET, [Fault(FaultKind.GOSSIP_KEY_DAMAGED, GOSSIP_SECRET)])
            shutdown: ShutdownCoordinator = ShutdownCoordinator(
                self.record.node, self.agent, lambda: self.manager, self._shutdown_state
            )
            self.shutdown = shutdown
            group.create_task(shutdown.run())
            if identity.role is Role.MANAGER:
                self._supervisor = ManagerSupervisor(
                    partial(self._new_manager, self.agent, contexts, peers),
                    self._config.data_root,
                    self.board,
                )
                self._supervisor_task = group.create_task(self._supervisor.run())
                group.create_task(self._offer_session(self._supervisor, self.agent))
                if plan := self._config.backups:
                    paths = ConfiguredPaths(self._config.data_root, self._volumes.storage)
                    group.create_task(
                        paths.monitor(self.board, "backup-dir", {plan.directory: True})
                    )
                    group.create_task(
                        keep_backups(plan, self.backup, self._system.now, self.board, paths)
                    )
            else:
                delete_manager_state(self._config.data_root)
                self._keystore.lock_with(b"")  # a demoted manager may still have autolock on
            group.create_task(self._restart_when_refused(self.agent))
            group.create_task(self.agent.run())
            group.create_task(self._stop_when_removed(self.agent))
            group.create_task(trust.run())
            if self._supervisor is not None:
                await self._supervisor.started.wait()
            self.started.set()

    @property
    def is_manager(self) -> bool:
        """Whether this node's certificate has the manager role, even if the manager has stopped."""
        return self._supervisor is not None

    @property
    def manager(self) -> Manager | None:
        """The running manager, or None on a worker or while the manager is stopped."""
        return None if self._supervisor is None else self._supervisor.manager

    @property
    def manager_error(self) -> str:
        """The reason why the manager has stopped while the agent keeps running, or ""."""
        return "" if self._supervisor is None else self._supervisor.error

    @property
    def connection_error(self) -> str:
        """The reason why this node lacks a Raft leader or a current assignment, or ""."""
        if self.manager is not None and not self.manager.raft.leader_id:
            return NO_LEADER
        if self.agent is None or self.agent.is_connected:
            return ""
        return self.agent.client.stats().last_error or "connecting to a manager"

    @property
    def is_ready(self) -> bool:
        """Whether the agent has started and the manager, if any, is ready or has failed."""
        if not self.started.is_set() or self.agent is None:
            return False
        if self._supervisor is None or self.manager_error:
            return True
        return self.manager is not None and self.manager.ready.is_set()

    @property
    def is_starting(self) -> bool:
        """Whether the components are about to restart, or are likely to finish loading soon."""
        has_left_raft = self.manager is not None and self.manager.raft.was_removed
        if self.requests.is_finishing or has_left_raft:
            return True
        began_at = self._created_at
        if self._supervisor is not None:
            began_at = max(began_at, self._supervisor.reset_at)
        age_s = self._monotonic() - began_at
        if self.error or age_s >= START_WAIT_S:
            return False
        if self.agent is None or not self.is_ready or self.agent.tasks.is_adopting:
            return True
        expects_session = self.manager is not None or age_s < FIRST_SESSION_S
        return expects_session and not self.agent.has_session.is_set()

    async def wait_until_ready(self) -> None:
        """Wait until this node has received its first task list from a manager.

        On a manager, also wait until it has become a Raft voter.
        """
        await self.started.wait()
        if self._supervisor is not None:
            await self._supervisor.ready.wait()
        if self.agent is not None:
            await self.agent.has_session.wait()

    def update_record(self, record: MembershipRecord) -> None:
        """Replace this node's membership settings, such as its addresses and known managers.

        The change takes effect immediately. It is saved to disk in the background, with retries.
        """
        if record != self.record:
            self.record = record
            self.save_record()

    def save_record(self) -> None:
        """Write `record` to disk in the background."""
        self._unsaved.set()

    async def save_admission(self) -> None:
        """Wait until a host that the operator has accepted starts, and write that to disk.

        Raises:
            UnavailableError: If the member restarts or leaves meanwhile.
            OSError: If the membership file cannot be written.
        """
        await poll_until(lambda: self.agent is not None, ADMISSION_TIMEOUT_S, ADMISSION_POLL_S)
        if self.agent is None or self._is_leaving:
            raise UnavailableError(
                "this host has not started its node: see `sudo hivewire doctor` on it"
            )
        state_file.save(self._config.data_root, self.record)

    async def backup(self) -> bytes:
        """Return an encrypted backup of this manager that includes all committed changes.

        Raises:
            UnavailableError: If this node is not a manager, has no quorum or has not caught up.
        """
        manager = self.manager
        if manager is None:
            raise UnavailableError("this node is not a swarm manager")
        await manager.raft.read_barrier()
        cluster = manager.replica.snapshot().cluster
        if cluster is None:
            raise UnavailableError(
                "this manager has not received the cluster state yet; try again later"
            )
        remains, encode = manager.raft.recovered_state(), manager.replica.dump()
        credentials, _ = self._certificates.load_at_any_time()
        secret = self._keystore.read(GOSSIP_SECRET)

        def make() -> bytes:
            made = Backup(self._system.now(), self.record, credentials, secret, remains, encode())
            return encrypt_backup(made, cluster.backup_key)

        return await asyncio.to_thread(make)

    async def leave(self) -> None:
        """Stop this node's tasks and leave gossip and Raft. The caller must then cancel `run`."""
        self._is_leaving = True
        if self._saving is not None:
            self._saving.cancel()  # the caller deletes the membership file
        if self.agent is not None:
            await self.agent.divert_traffic()
            await self.agent.leave()
        else:  # the node may be running elsewhere, so no other node must be notified
            await self._guard.clear_host()
        if self.manager is not None and len(self.manager.raft.members()) > 1:
            with contextlib.suppress(ClusterError):
                await self.manager.raft.remove_member(self.record.node, timeout_s=LEAVE_RAFT_S)

    async def announce_restart(self) -> None:
        """Announce a daemon restart, so that the cluster does not replace this node's tasks."""
        agent = self.agent
        if agent is not None:
            await agent.divert_traffic()
        if agent is None or self.error or len(agent.info.nodes) <= 1:
            return
        if self._shutdown_state.has_begun:
            return
        try:
            async with asyncio.timeout(ANNOUNCE_RESTART_S):
                await agent.client.announce_restart(self.record.node)
        except TimeoutError:
            logger.warning("failed to announce the restart: no manager confirmed it")
        else:
            logger.info("restart announced")
            if self.is_manager:
                await asyncio.sleep(RELAY_RESTART_S)

    async def close(self) -> None:
        """Release the agent's resources, leaving tasks and networks running."""
        self.board.set(GOSSIP_SECRET, [])
        if self.agent is not None:
            await self.agent.close()

    async def set_address_error(self, reason: str) -> None:
        """Record why this host's addresses make it unreachable, and close its session.

        An empty `reason` clears the problem.
        """
        if reason and reason != self.address_error:
            logger.error("invalid network configuration: error=%s", reason)
        elif self.address_error and not reason:
            logger.info("network configuration is valid again")
        self.address_error = reason
        if self.agent is not None:
            await self.agent.set_address_error(reason)

    async def _admit_host(self, peers: ManagerClient) -> Host:
        """Wait until this host may run the node, and return its attributes."""

        def store(accepted: Host) -> None:
            self.update_record(replace(self.record, host=accepted))

        def hold() -> None:
            if not self.error:
                logger.error(
                    "this host may be a clone, starting nothing: see `sudo hivewire doctor` on it"
                )
            self.error = HELD
            self.started.set()

        host = self._system.identify(self.record)
        await self._guard.admit(self.record, host, peers, store=store, on_hold=hold)
        if host != self.record.host:  # one that looks unchanged may yet get a new address
            self.update_record(replace(self.record, boot=self._boot))
        self.error = ""
        self.started.clear()
        return host

    def _describe_host(self, host: bytes) -> NodeDescription:
        return replace(self._system.describe(is_behind_nat=self.record.is_behind_nat), host_id=host)

    def _restart_after_requests(self, group: asyncio.TaskGroup) -> None:
        async def restart() -> None:
            await self.requests.finish()
            self._restart_member()

        group.create_task(restart())

    async def _offer_session(self, supervisor: ManagerSupervisor, agent: Agent) -> None:
        """Tell the agent when this node's own manager accepts one."""

        def accepts_sessions() -> bool:
            return self.manager is not None and not self.manager.sessions.is_isolated

        await supervisor.ready.wait()
        await poll_until(accepts_sessions, START_WAIT_S, _SESSIONS_POLL_S)
        agent.client.own_manager.set_ready(self.record.node)

    async def _restart_when_refused(self, agent: Agent) -> None:
        await self._guard.watch(self.record, agent.client)
        self._restart_member()

    async def _stop_when_removed(self, agent: Agent) -> None:
        """Stop all tasks and the manager once this node has been removed from the cluster."""
        await agent.client.removed.wait()
        self.error = (
            "this node was removed from the swarm: run `sudo hivewire swarm leave --force` on it, "
            "then join again"
        )
        logger.error("removed from the cluster, stopping all tasks: node=%s", self.record.node)
        await agent.leave()
        if self._supervisor_task is not None:
            self._supervisor_task.cancel()
            await asyncio.wait([self._supervisor_task])
            delete_manager_state(self._config.data_root)

    def _new_manager(self, agent: Agent, contexts: TlsContexts, peers: ManagerClient) -> Manager:

        return Manager(
            keystore=self._keystore,
            record=self.record,
            fd_budget=self._fd_budget,
            contexts=contexts,
            peers=peers,
            dead=agent.dead_nodes,
            unseen=agent.unseen_nodes,
            locate=agent.managers.locate,
            clock=self._system.now,
            rng=self._system.rng,
            backend=self._backend,
            acme_dns_hook=self._config.acme_dns_hook,
        )

    async def _renew(
        self, peers: ManagerClient, identity: PeerIdentity, csr: bytes, role: Role
    ) -> bytes:
        """Return a certificate for the CSR, issued by this node's own manager or by another one."""
        manager = self.manager
        # A manager issues its own certificate, so that a cluster can recover after all certificates
        # have expired. A demoted manager uses another manager, because its own state may be stale.
        if (
            manager is not None
            and manager.replica.snapshot().cluster is not None
            and role is Role.MANAGER
        ):
            return await manager.admission.renew(identity, csr)
        managers = [] if self.agent is None else self.agent.managers.by_preference()
        return await peers.renew([it for it in managers if it.node != self.record.node], csr)

    def _announce(self) -> None:
        if self.agent is not None:
            self.agent.announce()

    def _update_cluster_info(self, trust: TrustManager, host: Host, info: ClusterInfo) -> None:
        managers = tuple((m.node, m.address) for m in managers_in(info))
        record = replace(self.record, managers=managers, host=host, boot=self._boot)
        if managers and record != self.record:
            self.update_record(replace(record, managers_at=self._system.now()))
        trust.update(info)

    async def _save_record(self) -> None:
        """Write the membership file after each change, retrying on errors."""
        while True:
            await self._unsaved.wait()
            self._unsaved.clear()
            try:
                state_file.save(self._config.data_root, self.record)
            except OSError as error:
                logger.warning("failed to save the membership file, retrying: error=%s", error)
                await asyncio.sleep(SAVE_RETRY_S)
                self._unsaved.set()
