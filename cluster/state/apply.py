"""Applies a transaction to a snapshot and produces the next snapshot (pure, deterministic).

Invariants:
- Names of services, networks, secrets and configs are unique within their kind.
- A task's state and desired state never decrease, except when a container begins a new run.
- A removed node cannot be added again.
- The protocol level never decreases, and no node is below it.
- A rejected transaction changes nothing.

Status messages that this module writes into objects are replicated state, and must be identical in
all releases that can share a cluster. Exception messages are only returned to the proposer and
cached for its retries. They are never compared, so their wording may change.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Network
from typing import Protocol, assert_never

from cluster.migrations import raft_log
from cluster.model.access import with_access_of
from cluster.model.cluster import NODE_CERTIFICATE_VALIDITY_S, Cluster
from cluster.model.errors import (
    ClusterError,
    ConflictError,
    FailedPreconditionError,
    ForbiddenError,
    NotFoundError,
    OutOfSequenceError,
)
from cluster.model.ids import Meta, NetworkId, NodeId, ServiceId, TaskId, is_same_name
from cluster.model.network import Network
from cluster.model.node import (
    REMOVED_NODES_MAX,
    Node,
    NodeDescription,
    RemovedNode,
    node_name,
    with_status,
)
from cluster.model.protocol_level import check_node_level
from cluster.model.service import Endpoint, PublishMode, Service, host_ports
from cluster.model.task import Reason, Task, TaskState, TaskStatus, is_ended
from cluster.state import changes as c
from cluster.state.containers import with_container_change
from cluster.state.guests import guest_ports, merged_guest
from cluster.state.https import routing_conflict
from cluster.state.local_images import changed_copies
from cluster.state.peers import earlier_hostnames, with_locations
from cluster.state.ports import (
    can_roll_back,
    check_encrypted_path_port,
    check_guest_ports,
    check_service_ports,
    has_lost_port,
)
from cluster.state.premises import check_premises, writes_specs
from cluster.state.released_vips import with_released_vips
from cluster.state.restores import apply_restore, without_completion, without_released_data
from cluster.state.secrets_configs import changed_files, check_references
from cluster.state.snapshot import Snapshot
from cluster.state.task_networks import with_network_change
from cluster.state.tasks import NO_TASKS, TasksDraft
from cluster.state.volume_moves import apply_move


class _Versioned(Protocol):
    @property
    def meta(self) -> Meta: ...


CERTIFICATE_MARGIN_S = 3600.0
"""Extra seconds for which a removed node stays barred, beyond its certificate's lifetime.

The node may hold a certificate that is dated after its removal: the managers' clocks may differ, or
another manager may have been signing one at that moment.
"""


def apply(snapshot: Snapshot, changes: Iterable[c.Change], index: int) -> Snapshot:
    """Apply a transaction atomically and return the resulting snapshot.

    Args:
        snapshot: The current state, which is not modified.
        changes: The changes of the transaction, in order.
        index: Raft index of the transaction, which becomes the version of changed objects.

    Raises:
        ClusterError: If any change is rejected, for example because of a version or name conflict.
    """
    draft = SnapshotDraft(snapshot, index)
    for change in changes:
        draft.apply(change)
    return draft.snapshot()


class SnapshotDraft:
    """A mutable working copy of the cluster state, from which the next snapshot is built.

    Each table is copied before its first modification, so the original snapshot is unaffected.

    Invariant: a rejected change leaves the draft unmodified. No rollback is needed, so one draft
    can accumulate many single-change transactions (see `apply_next`).
    """

    def __init__(self, base: Snapshot, index: int) -> None:
        self.level = base.level
        """The protocol level after the changes so far."""
        self._index = index
        self._cluster = base.cluster
        self._nodes = base.nodes
        self._networks = base.networks
        self._services = base.services
        self._tasks = TasksDraft(base.tasks)
        self._files = base.files
        self._removed = base.removed
        self._certificates = base.certificates
        self._volumes = base.volumes
        self._moves = base.moves
        self._restores = base.restores
        self._stale_copies = base.stale_copies
        self._volume_versions = base.volume_versions
        self._image_tags = base.image_tags
        self._image_copies = base.image_copies
        self._specs_version = base.specs_version
        self._client_peers = base.client_peers
        self._turns = base.turns
        self._released_vips = base.released_vips

    def snapshot(self) -> Snapshot:
        """Return the resulting snapshot. Do not modify the draft while that snapshot is in use."""
        return Snapshot(
            index=self._index,
            level=self.level,
            cluster=self._cluster,
            nodes=self._nodes,
            networks=self._networks,
            services=self._services,
            tasks=self._tasks.tasks(),
            files=self._files,
            removed=self._removed,
            certificates=self._certificates,
            volumes=self._volumes,
            moves=self._moves,
            restores=self._restores,
            stale_copies=self._stale_copies,
            volume_versions=self._volume_versions,
            image_tags=self._image_tags,
            image_copies=self._image_copies,
            specs_version=self._specs_version,
            client_peers=self._client_peers,
            turns=self._turns,
            released_vips=self._released_vips,
        )

    def apply_next(self, change: c.Change, index: int) -> None:
        """Apply a transaction that consists of a single change and has Raft index `index`.

        Raises:
            ClusterError: If the change is rejected. The draft is then unmodified.
        """
        last_index, self._index = self._index, index
        try:
            self.apply(change)
        except ClusterError:
            self._index = last_index
            raise

    def apply(self, change: c.Change) -> None:  # noqa: C901, PLR0912, PLR0915  (one match)
        """Apply one change of the draft's current transaction.

        Raises:
            ClusterError: If the change is rejected. The draft is then unmodified.
        """
        match change:
            case c.ExpectUser() | c.ExpectVolume() | c.ExpectSpecs():
                check_premises(self.snapshot(), [change])
            case c.SetTurn():
                self._set_turn(change)
            case c.PutCluster():
                self._put_cluster(change)
            case c.PutNode():
                self._check_level(change.node.description)
                self._put_node(change)
                self._raise_level()
            case c.DescribeNode():
                self._check_level(change.description)
                self._merge_node(change)
                self._raise_level()
            case c.DeleteNode():
                self._delete_node(change)
                self._raise_level()
            case c.PutNetwork():
                self._put_network(change)
            case c.DeleteNetwork():
                self._delete_network(change.id, frozenset(change.ignored_tasks))
            case c.PutService():
                self._put_service(change)
            case c.DeleteService():
                if change.id not in self._services:
                    raise NotFoundError(f"service {change.id} not found")
                self._release_vips(self._services[change.id], Endpoint(), change.released_at)
                self._services = _without(self._services, change.id)
            case c.SetUpdateStatus() | c.RollBackService():
                self._merge_service(change)
            case c.SetJobRuns():
                self._set_job_runs(change)
            case c.SetOutage():
                self._set_outage(change)
            case c.PutTask():
                if self._tasks.get(change.task.id) is None:
                    task = replace(change.task, meta=self._stamp(change.task.meta))
                    self._tasks.put(task)
            case c.PutGuest():
                if raft_log.CHECK_PORTS.applies_at(self.level):
                    check_guest_ports(self.snapshot(), change.task, guest_ports(change.task))
                task = merged_guest(self.snapshot(), change.task, self._index)
                self._tasks.put(replace(task, meta=self._stamp(task.meta)))
            case c.DeleteTask():
                if (gone := self._tasks.get(change.id)) is not None:
                    self._tasks.remove(gone)
            case c.AllocateNetwork():
                self._allocate_network(change)
            case c.AllocateService():
                self._allocate_service(change)
            case c.AllocateTask() | c.AssignTask() | c.SetDesiredState() | c.ReportStatus():
                self._merge_task(change)
            case c.SetPlacement():
                self._set_placement(change)
            case c.SetTaskData():
                self._set_task_data(change)
            case c.ConnectTask() | c.AttachTask() | c.DisconnectTask():
                self._change_networks(change)
            case c.ChangeContainer() | c.RequestRun() | c.BeginRun():
                self._change_container(change)
            case c.SetNodeState():
                self._merge_node(change)
            case c.PutFile() | c.RelabelFile() | c.DeleteFile():
                self._files = changed_files(self._files, change, self._services, self._index)
            case c.PutCertificate():
                new = change.certificate
                _check_version(
                    change.expect, self._certificates.get(new.name), f"certificate {new.name}"
                )
                new = replace(new, meta=self._stamp(new.meta))
                self._certificates = {**self._certificates, new.name: new}
            case c.DeleteCertificate():
                self._certificates = _without(self._certificates, change.key)
            case c.PutVolumeBinding(binding=binding):
                owners = {**self._volumes.get(binding.volume, {}), binding.owner: binding}
                self._volumes = {**self._volumes, binding.volume: owners}
            case c.ReleaseVolume():
                self._release_volume(change)
            case c.RecordExport():
                self._record_export(change)
            case c.BeginMove() | c.AdvanceMove():
                self._take_volumes(apply_move(self.snapshot(), change))
            case c.BeginRestore() | c.AdvanceRestore():
                self._take_volumes(apply_restore(self.snapshot(), change))
            case c.ForgetStaleCopy():
                nodes = _without(self._stale_copies.get(change.volume, {}), change.node)
                others = _without(self._stale_copies, change.volume)
                self._stale_copies = {**others, change.volume: nodes} if nodes else others
            case c.SetImageTag():
                tag = self._image_tags.get(change.name)
                if change.replaces in (None, tag.digest if tag else ""):
                    self._image_tags = _with(self._image_tags, change.name, change.tag)
            case c.SetImageCopies() | c.GrantImage():
                copies = changed_copies(self._image_copies.get(change.digest), change)
                self._image_copies = _with(self._image_copies, change.digest, copies)
            case _:
                assert_never(change)
        # Older managers do not count, and their snapshots must give the same state as their log.
        if writes_specs(change) and raft_log.COUNT_SPEC_WRITES.applies_at(self.level):
            self._specs_version += 1

    def _take_volumes(self, after: Snapshot) -> None:
        self._moves = after.moves
        self._restores = after.restores
        self._volumes = after.volumes
        self._stale_copies = after.stale_copies
        self._volume_versions = after.volume_versions

    def _set_turn(self, change: c.SetTurn) -> None:
        if not change.is_waiting:
            self._turns = tuple(it for it in self._turns if it != change.manager)
        elif change.manager not in self._turns:
            self._turns = (*self._turns, change.manager)

    def _stamp(self, meta: Meta) -> Meta:
        return Meta(self._index, meta.created_at, meta.updated_at)

    def _check_level(self, description: NodeDescription) -> None:
        check_node_level(description.hostname, description.protocol_level, self.level)

    def _raise_level(self) -> None:
        levels = (node.description.protocol_level for node in self._nodes.values())
        old_level = self.level
        self.level = max(old_level, min(levels, default=0))
        if old_level < raft_log.RECORD_CLIENT_PEERS.first_level <= self.level:
            self._client_peers = earlier_hostnames(self._services.values())
        if self._cluster is not None and 0 < old_level < c.SERIAL_REQUESTS.level <= self.level:
            # A transaction from before this moment can rely on the cluster's version, which later
            # requests no longer change. It must not commit after one of them.
            self._cluster = replace(self._cluster, meta=self._stamp(self._cluster.meta))

    def _release_volume(self, change: c.ReleaseVolume) -> None:
        """Mark the bindings as released; delete those of services that no longer exist."""
        services = {service.spec.name for service in self._services.values()}
        owners = {
            owner: replace(binding, is_released=True) if binding.node == change.node else binding
            for owner, binding in self._volumes.get(change.volume, {}).items()
            if binding.node != change.node or binding.service in services
        }
        others = _without(self._volumes, change.volume)
        self._volumes = {**others, change.volume: owners} if owners else others
        if any(it.completed for it in self._restores.values()):
            self._restores = without_released_data(self.snapshot())

    def _record_export(self, change: c.RecordExport) -> None:
        owners = self._volumes.get(change.volume, {})
        recorded = {
            owner: replace(binding, exported_at=max(binding.exported_at, change.exported_at))
            for owner, binding in owners.items()
            if binding.node == change.node and not binding.is_released
        }
        if recorded:
            self._volumes = {**self._volumes, change.volume: owners | recorded}

    def _put_cluster(self, change: c.PutCluster) -> None:
        old, cluster = self._cluster, change.cluster
        _check_version(change.expect, old, "cluster")
        if old is not None and _validity_s(old) > _validity_s(cluster):
            cluster = replace(cluster, past_validity_s=_validity_s(old))
        self._cluster = replace(cluster, meta=self._stamp(cluster.meta))

    def _put_node(self, change: c.PutNode) -> None:
        node = change.node
        _check_version(change.expect, self._nodes.get(node.id), f"node {node.id}")
        if node.id in self._removed:
            raise ForbiddenError(self._removed[node.id].error_message)
        if any(n.index == node.index and n.id != node.id for n in self._nodes.values()):
            raise ConflictError(
                f"node index {node.index} is already in use by another node: each node needs a "
                "unique index, from which its internal IP addresses are derived"
            )
        self._nodes = {**self._nodes, node.id: replace(node, meta=self._stamp(node.meta))}

    def _delete_node(self, change: c.DeleteNode) -> None:
        node = self._nodes.get(change.id)
        if node is None:
            raise NotFoundError(f"node {change.id} not found")
        _check_version(change.expect, node, f"node {change.id}")
        self._nodes = _without(self._nodes, change.id)
        if change.timestamp:
            self._record_removal(node, change.timestamp)
        by_node = self._tasks.tasks().by_node
        groups = (by_node.get(group, NO_TASKS) for group in (change.id, None))
        for task in [t for group in groups for t in group.values() if t.node == change.id]:
            if task.status.state < TaskState.ORPHANED and not self._is_completion(task):
                status = replace(
                    task.status,
                    state=TaskState.ORPHANED,
                    error="the node was removed",
                    reason=Reason.NONE,
                )
                self._tasks.put(replace(task, status=status, meta=self._stamp(task.meta)))

    def _is_completion(self, task: Task) -> bool:
        """Return whether a task is the record that keeps its replica from running again."""
        is_kept = raft_log.KEEP_COMPLETIONS.applies_at(self.level)
        if task.status.state is not TaskState.COMPLETE or not is_kept:
            return False
        service = self._services.get(task.service)
        if service is None or service.spec.mode.is_global or service.spec.is_scheduled:
            return False
        return service.spec.may_complete

    def _record_removal(self, node: Node, now: float) -> None:
        """Record a node as removed, and drop older records whose certificates have expired."""
        longest_s = NODE_CERTIFICATE_VALIDITY_S
        if self._cluster is not None:
            longest_s = max(longest_s, _validity_s(self._cluster))
        until = now + longest_s + CERTIFICATE_MARGIN_S
        kept = [r for r in self._removed.values() if r.until > now][1 - REMOVED_NODES_MAX :]
        tasks = (it for it in self._tasks.tasks().values() if it.node == node.id)
        services = {it.service for it in tasks if it.status.state >= TaskState.STARTING}
        known = tuple(sorted(services & self._services.keys()))
        fresh = RemovedNode(node.id, until, node_name(node), now, known)
        self._removed = {removed.id: removed for removed in [*kept, fresh]}

    def _put_network(self, change: c.PutNetwork) -> None:
        network = change.network
        _check_version(change.expect, self._networks.get(network.id), f"network {network.id}")
        for other in self._networks.values():
            if other.id != network.id and is_same_name(other.spec.name, network.spec.name):
                raise ConflictError(f"network with name {other.spec.name} already exists")
            if other.id != network.id and other.spec.ingress and network.spec.ingress:
                raise ConflictError(f"ingress network ({other.id}) is already present")
        if network.spec.is_encrypted:
            check_encrypted_path_port(self.snapshot())
        stamped = replace(network, meta=self._stamp(network.meta))
        self._networks = {**self._networks, network.id: stamped}

    def _delete_network(self, network_id: NetworkId, ignored: frozenset[TaskId]) -> None:
        network = self._networks.get(network_id)
        if network is None:
            raise NotFoundError(f"network {network_id} not found")
        for service in self._services.values():
            if any(a.target == network_id for a in service.spec.task.networks):
                raise FailedPreconditionError(
                    f"network {network_id} is in use by service {service.id}"
                )
            if network.spec.ingress and _publishes(service):
                raise FailedPreconditionError(
                    f"ingress network cannot be removed because service {service.id} depends on it"
                )
        for task in self._tasks.tasks().values():
            attached = any(a.network == network_id for a in task.attachments)
            if attached and task.status.state <= TaskState.RUNNING and task.id not in ignored:
                hint = "" if task.guest is None else f": detach {task.service_name} first"
                raise FailedPreconditionError(
                    f"network {network_id} is in use by task {task.id}{hint}"
                )
        for task in filter(None, map(self._tasks.get, sorted(ignored))):
            self._tasks.put(replace(task, reserved_vnis=(*task.reserved_vnis, network.vni)))
        self._networks = _without(self._networks, network_id)

    def _put_service(self, change: c.PutService) -> None:
        service = change.service
        old = self._services.get(service.id)
        _check_version(change.expect, old, f"service {service.id}")
        is_new_name = old is None or old.spec.name != service.spec.name
        for other in self._services.values() if is_new_name else ():
            if other.id != service.id and is_same_name(other.spec.name, service.spec.name):
                raise ConflictError(
                    "rpc error: code = AlreadyExists desc = name conflicts with an existing "
                    f"object: service {other.spec.name} already exists"
                )
        check_service_ports(self.snapshot(), service)
        if conflict := routing_conflict(service.spec, self.snapshot()):
            raise FailedPreconditionError(conflict)
        for attachment in service.spec.task.networks:
            if attachment.target not in self._networks:
                raise NotFoundError(f"network {attachment.target} not found")
        check_references(service.spec.task, self._files)
        if old is None and any(it.completed for it in self._restores.values()):
            self._restores = without_completion(self._restores, service.spec.name)
        has_changed = old is None or service.update_status != old.update_status
        self._services = {
            **self._services,
            service.id: replace(
                service,
                meta=self._stamp(service.meta),
                spec_version=(
                    old.spec_version
                    if old is not None and old.spec.task == service.spec.task
                    else self._index
                ),
                endpoint=old.endpoint if old is not None else None,
                runs=old.runs if old is not None else service.runs,
                outage=old.outage if old is not None else None,
                # The status of the previous update does not apply to the next one.
                update_status=service.update_status if has_changed else None,
            ),
        }
        self._update_access(service.id)
        if raft_log.RECORD_CLIENT_PEERS.applies_at(self.level):
            self._client_peers = with_locations(
                self._client_peers,
                None if old is None else old.spec.https,
                service.spec.https,
                self._services.values(),
            )

    def _update_access(self, service_id: ServiceId) -> None:
        """Apply the restrictions in a service's spec to the ports that are already allocated.

        They must not wait for the allocator, which may fail, or for a task to be replaced.
        """
        service = self._services[service_id]
        if (endpoint := service.endpoint) is None:
            return
        if (ports := with_access_of(endpoint.ports, service.spec)) != endpoint.ports:
            changed = replace(endpoint, ports=ports, allocation=self._index)
            self._services = {**self._services, service_id: replace(service, endpoint=changed)}
        for task in list(self._tasks.tasks().by_service.get(service_id, NO_TASKS).values()):
            held = task.host_ports
            if held and (ports := with_access_of(held, service.spec)) != held:
                self._tasks.put(replace(task, host_ports=ports, meta=self._stamp(task.meta)))

    def _merge_service(self, change: c.SetUpdateStatus | c.RollBackService) -> None:
        service = self._services.get(change.id)
        if service is None or service.update_status != change.expect:
            return
        if isinstance(change, c.RollBackService):
            if service.previous_spec is None or not can_roll_back(self.snapshot(), service):
                return
            service = replace(
                service,
                spec=service.previous_spec,
                previous_spec=None,
                spec_version=service.spec_version + 1,
                meta=self._stamp(service.meta),
            )
        merged = replace(service, update_status=change.status)
        self._services = {**self._services, change.id: merged}
        if isinstance(change, c.RollBackService):
            self._update_access(change.id)

    def _set_job_runs(self, change: c.SetJobRuns) -> None:
        service = self._services.get(change.id)
        if service is not None and service.runs == change.expect:
            self._services = {**self._services, change.id: replace(service, runs=change.runs)}
            if change.task is not None:
                self.apply(c.PutTask(change.task))

    def _set_outage(self, change: c.SetOutage) -> None:
        if (service := self._services.get(change.id)) is not None:
            self._services = {**self._services, change.id: replace(service, outage=change.outage)}

    def _allocate_network(self, change: c.AllocateNetwork) -> None:
        network = self._networks.get(change.id)
        if network is not None and not network.vni:
            if raft_log.CHECK_SUBNETS.applies_at(self.level) and not network.spec.subnets:
                _check_subnet_is_free(change.subnet, self._networks.values())
            self._networks = {
                **self._networks,
                change.id: replace(
                    network,
                    vni=change.vni,
                    subnet=change.subnet,
                    gateway=change.gateway,
                    subnet6=change.subnet6,
                    meta=self._stamp(network.meta),
                ),
            }

    def _allocate_service(self, change: c.AllocateService) -> None:
        service = self._services.get(change.id)
        if service is not None and service.meta.version == change.version:
            if has_lost_port(self.snapshot(), change):
                return
            endpoint = replace(change.endpoint, allocation=self._index)
            self._release_vips(service, endpoint, change.released_at)
            self._services = {
                **self._services,
                change.id: replace(service, endpoint=endpoint, meta=self._stamp(service.meta)),
            }

    def _release_vips(self, service: Service, kept: Endpoint, released_at: float) -> None:
        self._released_vips = with_released_vips(
            self._released_vips, service, kept, self._networks, released_at
        )

    def _merge_task(
        self, change: c.AllocateTask | c.AssignTask | c.SetDesiredState | c.ReportStatus
    ) -> None:
        task = self._tasks.get(change.id)
        if task is None:
            return
        merged = _merged_task(task, change, self._stamp(task.meta))
        if merged is task:
            return
        if (
            isinstance(change, c.AssignTask)
            and change.host_ports
            and has_lost_port(self.snapshot(), change)
        ):
            return
        if isinstance(change, c.AllocateTask) and task.guest is None:
            service = self._services.get(task.service)
            endpoint = service.endpoint if service else None
            merged = replace(merged, host_ports=host_ports(endpoint.ports) if endpoint else ())
        elif merged.host_ports is not task.host_ports and task.service in self._services:
            # The scheduler may have chosen the ports before their restrictions changed.
            spec = self._services[task.service].spec
            merged = replace(merged, host_ports=with_access_of(merged.host_ports or (), spec))
        is_stopping = task.desired_state is TaskState.SHUTDOWN and not is_ended(task.status.state)
        if is_stopping and self._is_completion(merged):
            # The request to stop came too late. A task that counts as stopped would be replaced.
            merged = replace(merged, desired_state=TaskState.RUNNING)
        self._tasks.put(merged)

    def _set_placement(self, change: c.SetPlacement) -> None:
        if (task := self._tasks.get(change.id)) is not None:
            spec, meta = replace(task.spec, placement=change.placement), self._stamp(task.meta)
            self._tasks.put(replace(task, spec=spec, spec_version=change.spec_version, meta=meta))

    def _set_task_data(self, change: c.SetTaskData) -> None:
        if (task := self._tasks.get(change.id)) is not None:
            task = replace(task, data=change.data, is_data_reviewed=change.is_reviewed)
            self._tasks.put(replace(task, meta=self._stamp(task.meta)))

    def _change_networks(self, change: c.ConnectTask | c.AttachTask | c.DisconnectTask) -> None:
        if (task := self._tasks.get(change.id)) is not None:
            changed = with_network_change(task, change, self._networks, self._index)
            if changed is not task:
                self._tasks.put(replace(changed, meta=self._stamp(task.meta)))

    def _change_container(self, change: c.ChangeContainer | c.RequestRun | c.BeginRun) -> None:
        if (task := self._tasks.get(change.id)) is not None:
            if isinstance(change, c.BeginRun) and has_lost_port(self.snapshot(), change):
                return
            changed = with_container_change(self.snapshot(), task, change)
            if changed is not task:
                self._tasks.put(replace(changed, meta=self._stamp(task.meta)))

    def _merge_node(self, change: c.SetNodeState | c.DescribeNode) -> None:
        node = self._nodes.get(change.id)
        if node is None:
            return
        match change:
            case c.SetNodeState():
                # This field does not change the node's version.
                if node.absence != change.absence:
                    node = replace(node, absence=change.absence)
                    self._nodes = {**self._nodes, change.id: node}
                merged = replace(node, state=change.state, message=change.message)
                if merged != node and change.timestamp:
                    merged = replace(merged, meta=replace(node.meta, updated_at=change.timestamp))
            case c.DescribeNode():
                described = with_status(node.description, change.description)
                if described != node.description:  # does not change the version either
                    node = replace(node, description=described)
                    self._nodes = {**self._nodes, change.id: node}
                merged = replace(
                    node,
                    description=self._without_duplicate_key(change.id, change.description),
                    address=change.address,
                    gossip_port=change.gossip_port,
                    data_address=change.data_address,
                    manager_address=change.manager_address,
                )
            case _:
                assert_never(change)
        if merged != node:
            stamped: Node = replace(merged, meta=self._stamp(merged.meta))
            self._nodes = {**self._nodes, change.id: stamped}

    def _without_duplicate_key(self, node: NodeId, description: NodeDescription) -> NodeDescription:
        """Return the description, with its WireGuard key cleared if another node has the same key.

        By claiming another node's key, a node could keep that node from receiving its traffic.
        """
        key = description.tunnel_key
        others = (n for n in self._nodes.values() if n.id != node and n.description.tunnel_key)
        is_taken = bool(key) and any(n.description.tunnel_key == key for n in others)
        return replace(description, tunnel_key=b"") if is_taken else description


def _merged_task(
    task: Task,
    change: c.AllocateTask | c.AssignTask | c.SetDesiredState | c.ReportStatus,
    meta: Meta,
) -> Task:
    """Return the task with `change` and `meta` applied, or the same object if nothing changes.

    This is the hottest path on a manager, because a busy cluster mostly commits task statuses.
    """
    state = task.status.state
    match change:
        case c.ReportStatus():
            new, old = change.status, task.status
            has_changed = (new.state, new.restarts) >= (state, old.restarts) and new != old
            if change.node == task.node and has_changed and new.run == old.run:
                since = task.serving_since or _serving_since(change.status)
                return replace(task, status=change.status, serving_since=since, meta=meta)
        case c.SetDesiredState():
            if change.state > task.desired_state:
                standby_for = None if change.state is TaskState.RUNNING else task.standby_for
                return replace(task, desired_state=change.state, standby_for=standby_for, meta=meta)
        case c.AllocateTask() if state is TaskState.NEW:
            pending = TaskStatus(TaskState.PENDING, change.timestamp, "pending task scheduling")
            return replace(
                task,
                attachments=change.attachments,
                allocation=meta.version,
                status=pending,
                meta=meta,
            )
        case c.AssignTask() if state is TaskState.PENDING and task.node in (None, change.node):
            assigned = TaskStatus(
                TaskState.ASSIGNED, change.timestamp, "scheduler assigned task to node"
            )
            return replace(
                task,
                node=change.node,
                gateway_host=change.gateway_host,
                host_ports=change.host_ports or task.host_ports,
                generic_resources=change.generic_resources,
                kept_hostname=change.kept_hostname,
                status=assigned,
                meta=meta,
            )
        case _:
            pass
    return task


def _check_subnet_is_free(subnet: str, networks: Iterable[Network]) -> None:
    """Reject a subnet from the pool if a new network has named it since the leader chose it.

    The change cannot just be ignored, because its transaction allocates addresses in that subnet.
    """
    for named in (it.subnet for new in networks if not new.vni for it in new.spec.subnets):
        with suppress(ValueError):  # the allocator skips an invalid subnet too
            if IPv4Network(named).overlaps(IPv4Network(subnet)):
                raise OutOfSequenceError(f"another network has requested subnet {named} meanwhile")


def _serving_since(status: TaskStatus) -> float:
    is_serving = status.state is TaskState.RUNNING and not status.is_opening
    return status.timestamp if is_serving else 0.0


def _validity_s(cluster: Cluster) -> float:
    """Return the longest node certificate validity that the cluster has ever used, in seconds."""
    return max(cluster.spec.node_certificate_validity_s, cluster.past_validity_s)


def _publishes(service: Service) -> bool:
    return any(p.mode is PublishMode.INGRESS for p in service.spec.ports)


def _with[Id, Object](table: dict[Id, Object], key: Id, value: Object | None) -> dict[Id, Object]:
    return _without(table, key) if value is None else {**table, key: value}


def _without[Id, Object](table: dict[Id, Object], key: Id) -> dict[Id, Object]:
    return {k: v for k, v in table.items() if k != key}


def _check_version(expect: int | None, current: _Versioned | None, subject: str) -> None:
    if expect is None:
        return
    if expect == c.ABSENT:
        if current is not None:
            raise ConflictError(f"{subject} already exists")
    elif current is None:
        raise NotFoundError(f"{subject} not found")
    elif current.meta.version != expect:
        raise OutOfSequenceError
