"""The problems of published ports that the firewalls of nodes deny."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict

from cluster.control.problem_rules.observations import Observations
from cluster.control.slots import is_live
from cluster.model.faults import Fault, quoted_name
from cluster.model.ids import NodeId, TaskId
from cluster.model.node import NodeState, node_name
from cluster.model.problems import Problem, problem
from cluster.model.service import PortSpec, PublishMode, Service
from cluster.model.task import Task
from cluster.state import firewall
from cluster.state.firewall import Denial, Reports
from cluster.state.guests import guest_ports
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS

type _Firewalls = Mapping[NodeId, tuple[str, tuple[Fault, ...]]]
"""The name and the faults of each node that denies any port."""


def firewall_problems(snapshot: Snapshot, seen: Observations) -> Iterator[Problem]:
    """Yield the ports that a firewall closes, and those that are open although it denies them."""
    firewalls = _firewalls(snapshot, seen.node, seen.faults)
    if not firewalls:
        return
    for service in snapshot.services.values():
        name = service.spec.name
        found = _Subject(f"service {name}", service.id)
        for port in firewall.https_ports(service.spec):
            yield from found.closed(port, dict(firewalls.values()))
        for port, reports in _service_ports(service, snapshot, firewalls):
            if service.follows_firewall:
                yield from found.closed(port, reports)
            else:
                yield from found.bypassed(port, reports, f"run `hivewire service update {name}`")
    for key in snapshot.tasks.by_service.keys() - snapshot.services.keys():
        if (task := snapshot.tasks.get(TaskId(key))) is not None:
            yield from _standalone_problems(task, firewalls)


def bypasses_firewall(service: Service, snapshot: Snapshot) -> bool:
    """Return whether the next deployment of a service closes a port to some clients."""
    ports = _service_ports(service, snapshot, _firewalls(snapshot))
    return not service.follows_firewall and any(any(firewall.bypassed(*it)) for it in ports)


def _firewalls(snapshot: Snapshot, local: str = "", own: tuple[Fault, ...] = ()) -> _Firewalls:
    """Return the nodes' reports. The `local` node's `own` faults are newer than the managers'."""
    nodes = (it for it in snapshot.nodes.values() if it.state is not NodeState.DOWN)
    reports = ((it, own if it.id == local else it.description.faults) for it in nodes)
    return {
        node.id: (node_name(node), faults)
        for node, faults in reports
        if firewall.has_denials(faults)
    }


def _service_ports(
    service: Service, snapshot: Snapshot, firewalls: _Firewalls
) -> Iterator[tuple[PortSpec, Reports]]:
    """Yield each port of a service, with the reports of the nodes that serve it."""
    for port in service.endpoint.ports if service.endpoint else ():
        if port.mode is PublishMode.INGRESS:
            yield port, dict(firewalls.values())
    yield from _host_ports(snapshot.tasks.by_service.get(service.id, NO_TASKS).values(), firewalls)


def _host_ports(tasks: Iterable[Task], firewalls: _Firewalls) -> Iterable[tuple[PortSpec, Reports]]:
    found: dict[PortSpec, dict[str, tuple[Fault, ...]]] = {}
    for task in tasks:
        if task.node is not None and task.node in firewalls and is_live(task):
            name, faults = firewalls[task.node]
            for port in task.host_ports or ():
                found.setdefault(port, {})[name] = faults
    return found.items()


def _standalone_problems(task: Task, firewalls: _Firewalls) -> Iterator[Problem]:
    name = quoted_name(task.service_name)
    noun, again = ("guest", "attach it again") if task.guest else ("container", "create it again")
    found = _Subject(f"{noun} {name}", task.service)
    ports = [*_host_ports([task], firewalls)]
    ingress = (it for it in guest_ports(task) if it.mode is PublishMode.INGRESS)
    ports += ((it, dict(firewalls.values())) for it in ingress)
    for port, reports in ports:
        if task.follows_firewall:
            yield from found.closed(port, reports)
        else:
            yield from found.bypassed(port, reports, again)


class _Subject:
    """Words the problems of the ports of one service, container or guest."""

    def __init__(self, name: str, service_id: str) -> None:
        self._name = name
        self._service_id = service_id

    def closed(self, port: PortSpec, reports: Reports) -> Iterator[Problem]:
        for denial in firewall.closed(port, reports):
            yield self._problem("port-closed", denial)

    def bypassed(self, port: PortSpec, reports: Reports, deploy: str) -> Iterator[Problem]:
        for denial in firewall.bypassed(port, reports):
            yield self._problem("firewall-bypassed", denial, deploy=deploy)

    def _problem(self, kind: str, denial: Denial, **values: str) -> Problem:
        return problem(kind, self._name, "", (self._service_id,), **asdict(denial), **values)
