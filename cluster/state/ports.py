"""Detects conflicts between published ports, and lists the ports of the cluster itself (pure)."""

from collections.abc import Iterable, Iterator

from cluster.migrations.raft_log import CHECK_HTTPS_OF_ROLLBACKS, CHECK_PORTS
from cluster.model.errors import FailedPreconditionError, ForbiddenError
from cluster.model.https import settings as https
from cluster.model.ids import NodeId, ServiceId
from cluster.model.labels import PUBLISH_LABEL
from cluster.model.node import GOSSIP_PORT, Role
from cluster.model.service import PortSpec, PublishMode, Service, ServiceSpec, each_port, port_keys
from cluster.model.syntax.host_port import split_host_port
from cluster.model.task import Task, is_ended, is_standalone, task_name
from cluster.state.changes import AllocateService, AssignTask, BeginRun
from cluster.state.containers import is_container
from cluster.state.guests import (
    guest_ports,
    guests,
    is_binding,
    may_publish,
    standalone_port_error,
    standalone_ports,
)
from cluster.state.https import https_problem, routing_conflict
from cluster.state.secrets_configs import references
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from dataplane.access import IPV4
from dataplane.plan import VXLAN_PORT

TASK_PORTS = range(61000, 65536)
"""The range for host-mode ports that are chosen per task. It is above Linux's ephemeral ports."""


def published_ports(service: Service) -> tuple[PortSpec, ...]:
    """Return a service's published ports: the allocated ones and those that its spec sets."""
    allocated = service.endpoint.ports if service.endpoint else ()
    return (*allocated, *(p for p in service.spec.ports if p.published_port))


def used_ports(snapshot: Snapshot) -> set[tuple[str, int]]:
    """Return the (protocol, port) pairs of services, standalone tasks and the cluster itself.

    The host-mode ports of untrusted workers are omitted (see `guests.is_binding`).
    """
    return cluster_ports(snapshot) | _workload_ports(snapshot)


def _workload_ports(snapshot: Snapshot) -> set[tuple[str, int]]:
    held = [port for service in snapshot.services.values() for port in published_ports(service)]
    held += (port for task, port in standalone_ports(snapshot) if is_binding(snapshot, task, port))
    return port_keys(held)


def free_ports(snapshot: Snapshot, protocol: str, numbers: Iterable[int]) -> Iterator[int]:
    """Return those of `numbers` that are not in `used_ports`, in the order in which to allocate.

    Those that an untrusted worker has come last. An honest worker thus keeps its
    ports, and a compromised one cannot use up the range.
    """
    used = used_ports(snapshot)
    ports = (port for _, port in standalone_ports(snapshot))
    attached = {port.published_port for port in ports if port.protocol == protocol}
    free = (number for number in numbers if (protocol, number) not in used)
    return iter(sorted(free, key=attached.__contains__))


def clashing_port(
    snapshot: Snapshot, service_id: ServiceId, ports: Iterable[PortSpec]
) -> tuple[PortSpec, Service] | None:
    """Find a requested port that another service already publishes.

    As in Docker Swarm, two ports conflict if they have the same protocol and number, unless both
    use host mode. The scheduler keeps such host-mode tasks on different nodes.

    Args:
        snapshot: The cluster state.
        service_id: The requesting service, whose own ports are ignored.
        ports: The requested ports.

    Returns:
        The first conflicting port and the service that publishes it, or None.
    """
    requested = {(p.protocol, p.published_port): p for p in each_port(ports) if p.published_port}
    if not requested:
        return None
    for other in snapshot.services.values():
        # Each write of a service runs this loop several times, so it avoids `published_ports`.
        allocated = other.endpoint.ports if other.endpoint else ()
        if other.id == service_id:
            continue
        for held in allocated + other.spec.ports:
            for number in held.numbers:
                port = requested.get((held.protocol, number))
                if port is not None and PublishMode.INGRESS in (port.mode, held.mode):
                    return port, other
    return None


def port_holders(
    snapshot: Snapshot, task: Task, *, with_guests: bool = True
) -> Iterator[tuple[tuple[str, int], str]]:
    """Yield the ports that are in use on a task's node, each with a phrase for its user."""
    for key in cluster_ports(snapshot, trusts_workers=False):
        yield key, "the cluster's internal traffic"
    attached = guests(snapshot) if with_guests else ()
    everywhere = [(guest_ports(it), f"guest {it.service_name}") for it in attached]
    for service in snapshot.services.values():
        everywhere.append((published_ports(service), f"service {service.spec.name}"))
        for number in (80, 443) if service.spec.https is not None else ():
            yield ("tcp", number), f"the HTTPS hostname of service {service.spec.name}"
    for ports, holder in everywhere:
        for port in each_port(ports):
            if port.mode is PublishMode.INGRESS:
                yield (port.protocol, port.published_port), holder
    for other in neighbors(snapshot, task):
        if with_guests or other.guest is None:
            for port in each_port(other.host_ports or ()):
                yield (port.protocol, port.published_port), task_name(other)


def neighbors(snapshot: Snapshot, task: Task) -> list[Task]:
    """Return the other unfinished tasks on a task's node."""
    tasks = snapshot.tasks.by_node.get(task.node, NO_TASKS).values()
    return [it for it in tasks if it.id != task.id and not is_ended(it.status.state)]


def has_lost_port(snapshot: Snapshot, change: AllocateService | AssignTask | BeginRun) -> bool:
    """Return whether a port was taken after the leader chose it. The change's object must exist."""
    if not CHECK_PORTS.applies_at(snapshot.level):
        return False
    if isinstance(change, BeginRun):
        holders = port_holders(snapshot, snapshot.tasks[change.id])
        return not port_keys(change.host_ports).isdisjoint(port for port, _ in holders)
    if isinstance(change, AssignTask):
        before, after = snapshot.tasks[change.id].host_ports or (), change.host_ports
    else:
        before, after = published_ports(snapshot.services[change.id]), change.endpoint.ports
    chosen = port_keys(after) - port_keys(before)
    return bool(chosen and chosen & used_ports(snapshot))


def lacks_ingress(snapshot: Snapshot, ports: Iterable[PortSpec]) -> bool:
    """Return whether one of the ports needs the ingress network, and the cluster has none."""
    is_needed = any(port.mode is PublishMode.INGRESS for port in ports)
    return is_needed and not any(network.spec.ingress for network in snapshot.networks.values())


def check_ingress(spec: ServiceSpec, snapshot: Snapshot) -> None:
    """Raise FailedPreconditionError, with Docker's message, if the service `lacks_ingress`."""
    if lacks_ingress(snapshot, spec.ports):
        raise FailedPreconditionError(
            "service needs ingress network, but no ingress network is present"
        )


def can_roll_back(snapshot: Snapshot, service: Service) -> bool:
    """Return whether a service's previous spec can be restored.

    Its networks, secrets and configs must still exist, its published ports must be free, and it
    must agree with the services that share its hostnames.
    """
    spec = service.previous_spec
    if spec is None:
        return False
    if CHECK_PORTS.applies_at(snapshot.level) and (
        task_port_error(snapshot, service.id, spec.ports)
        or lacks_ingress(snapshot, spec.ports)
        or cluster_port_error(snapshot, spec.ports)
    ):
        return False
    if CHECK_HTTPS_OF_ROLLBACKS.applies_at(snapshot.level) and _breaks_https(
        snapshot, service, spec
    ):
        return False
    return (
        all(attachment.target in snapshot.networks for attachment in spec.task.networks)
        and references(spec.task) <= snapshot.files.keys()
        and clashing_port(snapshot, service.id, spec.ports) is None
        and not standalone_port_error(snapshot, spec.ports)
        and routing_conflict(spec, snapshot) is None
    )


def _breaks_https(snapshot: Snapshot, service: Service, spec: ServiceSpec) -> bool:
    """Return whether giving `spec` to a service would break its hostnames, or those of others."""
    if spec.https != service.spec.https and https_problem(spec, snapshot):
        return True
    others = [it.spec for it in snapshot.services.values() if it.id != service.id]
    if spec.https is not None:
        return any(map(publishes_https_port, others))
    return publishes_https_port(spec) and any(it.https is not None for it in others)


def publishes_https_port(spec: ServiceSpec) -> bool:
    """Return whether a service publishes the port that the HTTPS proxy needs on every node."""
    return any(port.has("tcp", https.PORT) for port in spec.ports)


def cluster_ports(snapshot: Snapshot, *, trusts_workers: bool = True) -> set[tuple[str, int]]:
    """Return the (protocol, port) pairs that nodes use for control, gossip and overlay traffic.

    Services must not publish these ports, because that would intercept the cluster's own new
    connections on every node.

    Args:
        snapshot: The cluster state.
        trusts_workers: If False, omit nonstandard gossip ports that only workers report.
    """
    cluster = snapshot.cluster
    held = {("udp", cluster.data_path_port if cluster is not None else VXLAN_PORT)}
    if cluster is not None and any(n.spec.is_encrypted for n in snapshot.networks.values()):
        held.add(("udp", cluster.encrypted_path_port))
    for node in snapshot.nodes.values():
        if trusts_workers or node.spec.role is Role.MANAGER or node.gossip_port == GOSSIP_PORT:
            held |= {("udp", node.gossip_port), ("tcp", node.gossip_port)}
        if node.manager_address:
            held.add(("tcp", split_host_port(node.manager_address)[1]))
    return held


def cluster_port_error(snapshot: Snapshot, ports: Iterable[PortSpec]) -> str:
    """Return an error if a requested port is one of the `cluster_ports`, or an empty string."""
    held = port_keys(ports) & cluster_ports(snapshot, trusts_workers=False)
    if not held:
        return ""
    protocol, number = min(held)
    return (
        f"port '{number}' ({protocol}) is already in use by the nodes of the cluster for "
        "internal traffic: publish a different port"
    )


def check_encrypted_path_port(snapshot: Snapshot) -> None:
    """Raise FailedPreconditionError if a first encrypted network would take a published port."""
    if snapshot.cluster is None or not CHECK_PORTS.applies_at(snapshot.level):
        return
    number = snapshot.cluster.encrypted_path_port
    if ("udp", number) in _workload_ports(snapshot) - cluster_ports(snapshot, trusts_workers=False):
        raise FailedPreconditionError(
            f"encrypted networks need port '{number}' (udp), which a service, container or guest "
            "publishes: publish a different port there first"
        )


def task_port_error(snapshot: Snapshot, service_id: ServiceId, ports: Iterable[PortSpec]) -> str:
    """Return an error if the scheduler gave a requested ingress port to a task, or an empty string.

    The tasks of `service_id`, the requesting service or guest, are ignored.
    """
    ingress = (port for port in ports if port.mode is PublishMode.INGRESS)
    requested = {(protocol, n) for protocol, n in port_keys(ingress) if n in TASK_PORTS}
    for task in snapshot.tasks.values() if requested else ():
        if task.service == service_id or is_standalone(task) or is_ended(task.status.state):
            continue
        for port in each_port(task.host_ports or ()):
            if (port.protocol, port.published_port) in requested:
                return (
                    f"port '{port.published_port}' is already in use by task "
                    f"'{task_name(task)}' as a host-published port"
                )
    return ""


def check_service_ports(snapshot: Snapshot, service: Service) -> None:
    """Raise FailedPreconditionError unless a new or changed service may publish its ports."""
    clash = clashing_port(snapshot, service.id, service.spec.ports)
    if clash is not None:
        port, holder = clash
        raise FailedPreconditionError(
            f"port '{port.published_port}' is already in use by service "
            f"'{holder.spec.name}' ({holder.id}) as an ingress port"
        )
    if error := standalone_port_error(snapshot, service.spec.ports):
        raise FailedPreconditionError(error)
    if CHECK_PORTS.applies_at(snapshot.level):
        if error := task_port_error(snapshot, service.id, service.spec.ports):
            raise FailedPreconditionError(error)
        old = snapshot.services.get(service.id)
        if old is None or old.spec.ports != service.spec.ports:
            check_ingress(service.spec, snapshot)
            if error := cluster_port_error(snapshot, service.spec.ports):
                raise FailedPreconditionError(error)


def check_guest_ports(snapshot: Snapshot, task: Task, ports: tuple[PortSpec, ...]) -> None:
    """Raise ClusterError unless a guest may publish `ports`. This ignores other guests."""
    if any(port.mode is PublishMode.INGRESS for port in ports):
        _check_guest_ingress(snapshot, task.node, ports)
        if error := task_port_error(snapshot, task.service, ports):
            raise FailedPreconditionError(error)
        if error := standalone_port_error(snapshot, ports, among=is_container):
            raise FailedPreconditionError(error)
    held = dict(port_holders(snapshot, task, with_guests=False))
    if clash := clashing_port(snapshot, task.service, ports):
        raise FailedPreconditionError(
            f"port '{clash[0].published_port}' is already in use by service '{clash[1].spec.name}'"
        )
    serves_ipv6 = snapshot.cluster is not None and snapshot.cluster.spec.serves_ipv6
    for port in ports:
        if not serves_ipv6 and not port.access.admits_family(IPV4):
            raise FailedPreconditionError(
                f"port {port.published_port}/{port.protocol} admits only IPv6 clients, which this "
                "cluster does not serve: run `hivewire swarm update --ipv6-clients`"
            )
        if (port.protocol, port.published_port) in held:
            raise FailedPreconditionError(
                f"port '{port.published_port}' ({port.protocol}) is already in use on this node: "
                "publish a different port"
            )


def _check_guest_ingress(
    snapshot: Snapshot, node: NodeId | None, ports: Iterable[PortSpec]
) -> None:
    if not may_publish(snapshot, node):
        raise ForbiddenError(
            "this worker may not publish ports on other nodes: publish with mode=host, or run "
            f"`hivewire node update --label-add {PUBLISH_LABEL}=true {node}` on a manager"
        )
    if lacks_ingress(snapshot, ports):
        raise FailedPreconditionError(
            "guest needs ingress network, but no ingress network is present"
        )
