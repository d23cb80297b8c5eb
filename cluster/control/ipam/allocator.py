"""Allocates cluster-wide unique resources: VNIs, subnets, IP addresses and published ports (pure).

One pass works in dependency order:

1. Networks get a VNI, a subnet and a gateway.
2. Services get their published ports and a VIP on each network.
3. NEW tasks get an address on each network, and become PENDING.
4. Standalone containers get an address on each network that was connected to them later.
5. Standalone containers that are started anew get their addresses and ports.

A failed allocation is retried in every pass, and the waiting tasks report the reason in their
status.

Invariants:
- An address has at most one owner: a gateway, the user (as an auxiliary address), a service (as its
  VIP) or an unfinished task.
- A service keeps its VIPs and ports across updates, as long as the new spec still needs them.
- A released VIP goes to no other service or task while DNS answers with it are valid.
- The ingress network is routed, so no task or service has an address in it.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from ipaddress import IPv4Network, IPv6Network

from cluster.control.ipam import container_claims as claims
from cluster.control.ipam.address_usage import UsageIndex
from cluster.control.ipam.addresses import AddressPool, choose_subnet, parse_subnet, search_order
from cluster.control.ipam.ipv6 import allocate_subnet6
from cluster.model.cluster import Cluster
from cluster.model.errors import (
    Barrier,
    ClusterError,
    ConflictError,
    FailedPreconditionError,
    NotFoundError,
    no_barrier,
)
from cluster.model.ids import NetworkId, ServiceId, TaskId
from cluster.model.label_names import STACK_LABEL
from cluster.model.network import Network, SubnetSpec
from cluster.model.service import (
    Endpoint,
    EndpointMode,
    NetworkAttachmentSpec,
    PortSpec,
    PublishMode,
    Service,
    ServiceSpec,
    VirtualAddress,
    each_port,
    port_keys,
)
from cluster.model.task import Attachment, Task, TaskState, is_ended
from cluster.state.changes import (
    AllocateNetwork,
    AllocateService,
    AllocateTask,
    AttachTask,
    BeginRun,
    Change,
    DisconnectTask,
    ReportStatus,
)
from cluster.state.containers import is_idle
from cluster.state.ports import free_ports
from cluster.state.released_vips import QUARANTINE_S, release_time
from cluster.state.snapshot import Snapshot
from cluster.state.task_networks import unattached_networks
from cluster.state.tasks import NO_TASKS, Group
from dataplane.addressing import INGRESS_VNI, PROXY_SUBNET

VNI_FIRST = INGRESS_VNI + 1
VNI_LAST = (1 << 24) - 1
"""VXLAN network identifiers have 24 bits (RFC 7348)."""
DYNAMIC_PORTS = range(30000, 32768)
"""The range for published ports that the user did not specify, as in SwarmKit."""


@dataclass(frozen=True, slots=True)
class AllocationFailure:
    """The user-visible reason why an address or port cannot currently be allocated."""

    error: str


def decide(
    snapshot: Snapshot,
    now: float,
    services: Iterable[ServiceId] | None = None,
    index: UsageIndex | None = None,
    barrier: Barrier = no_barrier,
) -> list[Change]:
    """Return the changes that allocate subnets, VIPs, published ports and task addresses.

    Args:
        snapshot: The cluster state.
        now: Unix time in seconds.
        services: The services to process, or None for all. Services that have NEW tasks are always
            processed.
        index: The address usage cache from earlier calls, which avoids reading every service.
        barrier: Keeps an exception for one service or task from affecting the others.
    """
    if snapshot.cluster is None:
        return []
    new_networks = _allocate_networks(snapshot, snapshot.cluster)
    networks = {**snapshot.networks, **{n.id: n for n in new_networks}}
    addresses = _Addresses(snapshot, networks, index or UsageIndex(), now)
    endpoints = _Endpoints(snapshot, addresses)
    changes: list[Change] = [
        AllocateNetwork(n.id, n.vni, n.subnet, n.gateway, n.subnet6) for n in new_networks
    ]
    new_tasks = snapshot.tasks.by_node.get(None, NO_TASKS).derive(_unallocated_tasks)
    if services is not None:
        services = dict.fromkeys([*services, *(task.service for task in new_tasks)])
    failures: dict[ServiceId, AllocationFailure] = {}
    for service in _select(snapshot, services):
        allocated: Endpoint | AllocationFailure = AllocationFailure(
            "internal error: see the leader's log"
        )
        with barrier(service.id):
            allocated = endpoints.allocate(service)
        match allocated:
            case AllocationFailure() as failure:
                failures[service.id] = failure
            case endpoint if endpoint != service.endpoint:
                changes.append(_allocate_service(service, endpoint, snapshot.level, now))
            case _:
                pass
    for task in new_tasks:
        with barrier(task.id):
            changes += _allocate_task(task, failures.get(task.service), addresses, now)
    keys = snapshot.tasks.by_service if services is None else services
    containers = [found for key in keys if (found := snapshot.tasks.get(TaskId(key))) is not None]
    for container in containers:
        with barrier(container.id):
            changes += _attach_container(container, addresses)
    # One per node and pass, so that the next one sees its ports.
    for container in {it.node: it for it in containers if _awaits_run(it)}.values():
        with barrier(container.id):
            changes.append(_begin_run(snapshot, container, addresses, now))
    return changes


def _allocate_service(
    service: Service, endpoint: Endpoint, level: int, now: float
) -> AllocateService:
    held = service.endpoint.virtual_addresses if service.endpoint else ()
    is_releasing = any(vip not in endpoint.virtual_addresses for vip in held)
    released_at = release_time(level, now) if is_releasing else 0.0
    return AllocateService(service.id, endpoint, service.meta.version, released_at)


def quarantine_end(snapshot: Snapshot, now: float) -> float | None:
    """Return the Unix time at which the next released VIP becomes available, if any does."""
    held = (it for it in snapshot.released_vips if it.is_quarantined(now))
    return min((it.released_at + QUARANTINE_S for it in held), default=None)


def blocked_services(
    snapshot: Snapshot,
    now: float,
    services: Iterable[ServiceId],
    index: UsageIndex,
    barrier: Barrier = no_barrier,
) -> list[ServiceId]:
    """Return the services that are waiting because no VIP or published port can be allocated.

    Args:
        snapshot: The cluster state.
        now: Unix time in seconds.
        services: The services to check.
        index: The address usage cache.
        barrier: Keeps an exception for one service from affecting the others.
    """
    endpoints = _Endpoints(snapshot, _Addresses(snapshot, snapshot.networks, index, now))
    waiting: list[ServiceId] = []
    for service in _select(snapshot, services):
        with barrier(service.id):
            if isinstance(endpoints.allocate(service), AllocationFailure):
                waiting.append(service.id)
    return waiting


def _select(snapshot: Snapshot, services: Iterable[ServiceId] | None) -> Iterable[Service]:
    if services is None:
        return snapshot.services.values()
    return [service for i in services if (service := snapshot.services.get(i)) is not None]


def _unallocated_tasks(waiting: Group) -> list[Task]:
    """Return the NEW tasks that need addresses."""
    return [
        task
        for task in waiting.values()
        if task.status.state is TaskState.NEW and task.desired_state <= TaskState.RUNNING
    ]


def attached_networks(spec: ServiceSpec, networks: dict[NetworkId, Network]) -> list[NetworkId]:
    """Return the networks on which each task of a service gets a network interface.

    The `ingress` network is never included, because its traffic is routed to the tasks instead.
    """
    return [
        a.target
        for a in spec.task.networks
        if a.target not in networks or not networks[a.target].spec.ingress
    ]


def _allocate_task(
    task: Task, failure: AllocationFailure | None, addresses: _Addresses, now: float
) -> list[Change]:
    """Return the change that stores the task's addresses or reports a new allocation error."""
    got = failure or _attachments(task, addresses)
    if not isinstance(got, AllocationFailure):
        return [AllocateTask(task.id, got, now)]
    if task.status.error == got.error:
        return []
    status = replace(task.status, timestamp=now, message="waiting for addresses", error=got.error)
    return [ReportStatus(task.id, task.node, status)]


def _attach_container(task: Task, addresses: _Addresses) -> Iterator[Change]:
    """Yield an address for each newly connected network, or undo the connect if there is none."""
    for requested in unattached_networks(task):
        if is_ended(task.status.state) or (requested.address and is_idle(task)):
            continue  # it gets the address when it starts
        try:
            yield AttachTask(task.id, addresses.claim(task, requested))
        except ClusterError:
            yield DisconnectTask(task.id, requested.target)


def _awaits_run(task: Task) -> bool:
    return task.is_run_requested and not is_ended(task.desired_state)


def _begin_run(snapshot: Snapshot, task: Task, addresses: _Addresses, now: float) -> BeginRun:
    """Return the addresses and ports of a container's next run, or the reason why it fails."""
    try:
        claims.check_volumes(snapshot, task)
        host, ports = (
            claims.choose_gateway_host(snapshot, task),
            claims.choose_ports(snapshot, task),
        )
        attachments = tuple(addresses.claim(task, requested) for requested in task.spec.networks)
    except ClusterError as error:
        return BeginRun(task.id, task.status.run, now, error=str(error))
    return BeginRun(task.id, task.status.run, now, attachments, host, ports)


def _attachments(task: Task, addresses: _Addresses) -> tuple[Attachment, ...] | AllocationFailure:
    """Allocate an address for the task on each of its networks, or on none if one is exhausted.

    A standby that would have to wait for its predecessor's address gets no addresses. It only pulls
    the image, and is replaced by a regular task once the address is free.
    """
    made: list[Attachment] = []
    failure: AllocationFailure | None = None
    is_complete = True
    # The first interface has the address that a program takes for its own. All of a stack's
    # services can reach it on the stack's network, but only some on a shared one.
    stack = task.service_labels.get(STACK_LABEL)
    for requested in sorted(task.spec.networks, key=lambda it: addresses.is_foreign(it, stack)):
        if addresses.is_routed(requested.target) or requested.address:  # see `claims_at_start`
            continue
        match addresses.take(requested.target):
            case AllocationFailure() if addresses.is_held_by(requested.target, task.standby_for):
                is_complete = False
            case AllocationFailure() as found:
                failure = found
                break
            case address:
                made.append(Attachment(requested.target, address, requested.aliases))
    if failure is None and is_complete:
        return tuple(made)
    for attachment in made:
        addresses.release(attachment.network, attachment.address)
    return failure or ()


def _allocate_networks(snapshot: Snapshot, cluster: Cluster) -> list[Network]:
    """Allocate a VNI and a subnet to each new network, and return the updated networks."""
    waiting = [n for n in snapshot.networks.values() if not n.vni]
    if not waiting:
        return []
    vnis = {n.vni for n in snapshot.networks.values()}
    vnis.update(*(tasks.derive(_reserved_vnis) for tasks in snapshot.tasks.by_node.values()))
    allocated = [IPv4Network(s.subnet) for n in snapshot.networks.values() for s in n.subnets]
    chosen = [s for n in waiting for s in _chosen_subnets(n)]
    reserved = IPv4Network(cluster.gateway_pool)
    avoided = [reserved, PROXY_SUBNET, *allocated, *chosen, *_node_addresses(snapshot)]
    in_use = _host_networks(snapshot)
    pools = search_order(cluster.address_pool)
    allocated6 = [IPv6Network(n.subnet6) for n in snapshot.networks.values() if n.subnet6]
    made: list[Network] = []
    for network in sorted(waiting, key=lambda n: not n.spec.subnets):
        subnets = _chosen_subnets(network)
        if any(new.overlaps(old) for new in subnets for old in (reserved, *allocated)):
            continue  # lost a race with another request; wait until that network is removed
        if not subnets:
            free = choose_subnet(pools, cluster.subnet_size, avoided, in_use)
            if free is None:
                continue
            subnets = [free]
        subnet6 = None
        if network.spec.is_dual_stack:
            subnet6 = allocate_subnet6(network.spec, cluster, allocated6, snapshot)
            if subnet6 is None:
                continue
            allocated6.append(subnet6)
        vni = INGRESS_VNI if network.spec.ingress else _lowest_free(vnis)
        allocated += subnets
        avoided += subnets
        vnis.add(vni)
        first = next(iter(network.spec.subnets), SubnetSpec(str(subnets[0]))).with_gateway()
        made.append(
            replace(
                network,
                vni=vni,
                subnet=str(subnets[0]),
                gateway=first.gateway,
                subnet6=str(subnet6 or ""),
            )
        )
    return made


def _reserved_vnis(tasks: Group) -> set[int]:
    """Return the VNIs of deleted networks on which these tasks may still send."""
    return {vni for t in tasks.values() for vni in t.reserved_vnis if not is_ended(t.status.state)}


def _chosen_subnets(network: Network) -> list[IPv4Network]:
    """Return the user-specified subnets of a network."""
    return [subnet for it in network.spec.subnets if (subnet := parse_subnet(it.subnet))]


def _node_addresses(snapshot: Snapshot) -> Iterable[IPv4Network]:
    """Yield the nodes' addresses. A subnet that contains one would hide that node from tasks."""
    for node in snapshot.nodes.values():
        for text in {node.address, node.data_address}:
            address = parse_subnet(text)
            if address is not None:
                yield address


def _host_networks(snapshot: Snapshot) -> list[IPv4Network]:
    """Return the networks that the hosts use. An overlapping subnet would hide them from tasks."""
    texts = {text for node in snapshot.nodes.values() for text in node.description.networks}
    return [network for text in texts if (network := parse_subnet(text))]


def _lowest_free(vnis: set[int]) -> int:
    return next(vni for vni in range(VNI_FIRST, VNI_LAST + 1) if vni not in vnis)


class _Endpoints:
    """Allocates the VIPs and published ports of services during one pass."""

    def __init__(self, snapshot: Snapshot, addresses: _Addresses) -> None:
        self._snapshot = snapshot
        self._addresses = addresses
        self._ports: dict[str, Iterator[int]] = {}

    def allocate(self, service: Service) -> Endpoint | AllocationFailure:
        """Return the endpoint that the service's spec requires, keeping its VIPs and ports."""
        ports = self._published(service)
        if isinstance(ports, AllocationFailure):
            return ports
        virtual = self._virtual_addresses(service)
        if isinstance(virtual, AllocationFailure):
            return virtual
        held = service.endpoint or Endpoint()
        return Endpoint(ports, virtual, held.allocation)

    def _virtual_addresses(
        self, service: Service
    ) -> tuple[VirtualAddress, ...] | AllocationFailure:
        if service.spec.endpoint_mode is not EndpointMode.VIP:
            return ()
        held = service.endpoint.virtual_addresses if service.endpoint else ()
        had = {v.network: v for v in held}
        found: list[VirtualAddress] = []
        for network in attached_networks(service.spec, self._snapshot.networks):
            if network in had:
                found.append(had[network])
                continue
            match self._addresses.take(network, vip_of=service.spec.name):
                case AllocationFailure() as failure:
                    for fresh in (v for v in found if v.network not in had):
                        self._addresses.release(fresh.network, fresh.address)
                    return failure
                case address:
                    found.append(VirtualAddress(network, address))
        return tuple(found)

    def _published(self, service: Service) -> tuple[PortSpec, ...] | AllocationFailure:
        chosen = port_keys(service.spec.ports)
        held = service.endpoint.ports if service.endpoint else ()
        spare = [p for p in each_port(held) if (p.protocol, p.published_port) not in chosen]
        found: list[PortSpec] = []
        for port in service.spec.ports:
            if port.mode is PublishMode.HOST and not port.published_port:
                found.append(port)  # the scheduler chooses a port for each task
                continue
            published = port.published_port or _kept(port, spare) or self._free_port(port)
            if not published:
                return AllocationFailure(
                    f"failed to allocate a published {port.protocol} port: all ports from "
                    f"{DYNAMIC_PORTS[0]} to {DYNAMIC_PORTS[-1]} are in use"
                )
            found.append(replace(port, published_port=published))
        return tuple(found)

    def _free_port(self, port: PortSpec) -> int:
        """Allocate and return a port from the dynamic range, or return 0 if none is free."""
        if port.protocol not in self._ports:
            self._ports[port.protocol] = free_ports(self._snapshot, port.protocol, DYNAMIC_PORTS)
        return next(self._ports[port.protocol], 0)


def _kept(port: PortSpec, spare: list[PortSpec]) -> int:
    """Remove this port's previous allocation from `spare` and return its number, or return 0."""
    for old in spare:
        same = (old.protocol, old.target_port, old.mode) == (
            port.protocol,
            port.target_port,
            port.mode,
        )
        if same:
            spare.remove(old)
            return old.published_port
    return 0


class _Addresses:
    """The address pools of all networks during one pass, each created on first use."""

    def __init__(
        self, snapshot: Snapshot, networks: dict[NetworkId, Network], index: UsageIndex, now: float
    ) -> None:
        self._now = now
        self._snapshot = snapshot
        self._networks = networks
        self._pools: dict[NetworkId, AddressPool] = {}
        self._index = index
        self._claimed: set[tuple[NetworkId, str]] = set()
        """The static addresses that were given out in this pass."""

    def is_routed(self, network_id: NetworkId) -> bool:
        """Return whether this is the ingress network, in which tasks have no interface."""
        network = self._networks.get(network_id)
        return network is not None and network.spec.ingress

    def is_foreign(self, requested: NetworkAttachmentSpec, stack: str | None) -> bool:
        """Return whether a task of `stack`, if it has one, requests a network from outside it."""
        network = self._networks.get(requested.target)
        return bool(stack and network and network.spec.labels.get(STACK_LABEL) != stack)

    def is_held_by(self, network_id: NetworkId, task_id: TaskId | None) -> bool:
        """Return whether the task has an address in this network."""
        task = self._snapshot.tasks.get(task_id) if task_id else None
        return task is not None and any(it.network == network_id for it in task.attachments)

    def claim(self, task: Task, requested: NetworkAttachmentSpec) -> Attachment:
        """Allocate a container's static address, or else preferably its previous one.

        Raises:
            ClusterError: If the network is gone or full, or the static address is in use.
        """
        network = requested.target
        if network not in self._networks:
            raise NotFoundError(f"network {network} not found")
        previous = next((it.address for it in task.attachments if it.network == network), "")
        if requested.address:
            claims.check_address(self._snapshot, task, requested, is_needed_now=True)
            if (network, requested.address) in self._claimed:
                raise ConflictError(f"Address already in use: {requested.address}")
            self._claimed.add((network, requested.address))
        is_held = bool(previous) and not is_ended(task.status.state)
        address = requested.address or (previous if is_held else self.take(network, previous))
        if isinstance(address, AllocationFailure):
            raise FailedPreconditionError(address.error)
        return Attachment(network, address, requested.aliases)

    def take(
        self, network_id: NetworkId, preferred: str = "", *, vip_of: str = ""
    ) -> str | AllocationFailure:
        """Allocate `preferred` or another address, or return the reason why none is available.

        `vip_of` is the name of the service, if the address is to be its VIP.
        """
        network = self._networks.get(network_id)
        if network is None:
            return AllocationFailure(f"network {network_id} not found")
        if not network.vni:
            return AllocationFailure(_why_unallocated(network))
        pool = self._pool(network)
        address = pool.take_vip(vip_of) if vip_of else pool.take(preferred)
        if address is None:
            subnets = ", ".join(it.subnet for it in network.subnets)
            return AllocationFailure(
                f"no available IPv4 addresses on network {network.spec.name} ({subnets})"
            )
        return address

    def release(self, network_id: NetworkId, address: str) -> None:
        """Release an address that `take` allocated earlier in this pass."""
        self._pool(self._networks[network_id]).release(address)

    def _pool(self, network: Network) -> AddressPool:
        pool = self._pools.get(network.id)
        if pool is None:
            usage = self._index.usage(self._snapshot, network.id)
            name = network.spec.name.lower()
            released = [it for it in self._snapshot.released_vips if it.network == name]
            pool = AddressPool(network.subnets, usage.held, usage.recent[1], released, self._now)
            self._pools[network.id] = pool
        return pool


def _why_unallocated(network: Network) -> str:
    if network.spec.subnets:
        return f"network {network.spec.name}: its subnet overlaps another network's"
    return f"network {network.spec.name}: no subnet is left in the cluster's address pool"
