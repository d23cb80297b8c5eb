"""Renders tasks in Docker's JSON."""

from dataclasses import replace

from cluster.api.docker_json.network import attached_network_view
from cluster.api.docker_json.service_view import (
    meta_view,
    port_view,
    task_spec_view,
    with_prefix,
)
from cluster.control.slots import has_stale_readiness, is_in_service, is_ready
from cluster.formats.engine_api.fields import Json
from cluster.formats.engine_api.generic_resources import generic_resources_view
from cluster.formats.engine_api.values import timestamp
from cluster.model.ids import NetworkId, ServiceId
from cluster.model.node import port_conflicts
from cluster.model.service import PublishMode, TaskSpec, each_port
from cluster.model.syntax.text import printable
from cluster.model.task import (
    Attachment,
    Task,
    TaskState,
    TaskStatus,
    can_use_ipv6,
    container_id,
    is_ended,
    lacks_declared_port,
    refuses_clients,
    sanitized_status,
)
from cluster.state.snapshot import Snapshot


def task_view(task: Task, snapshot: Snapshot) -> Json:
    """Return a task as the response to `GET /tasks/{id}`."""
    return TaskViews(snapshot).of(task)


class TaskViews:
    """Renders many tasks efficiently by reusing the JSON of their common specs and networks."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._specs: dict[tuple[ServiceId, int], tuple[TaskSpec, Json]] = {}
        self._networks: dict[NetworkId, Json] = {}

    def of(self, task: Task) -> Json:
        """Return a task's JSON. Do not modify its nested objects, which other tasks share."""
        key = (task.service, task.spec_version)
        known = self._specs.get(key)
        if known is None or (known[0] is not task.spec and known[0] != task.spec):
            known = self._specs[key] = (task.spec, task_spec_view(task.spec))
        view = _view(task, known[1], self._snapshot)
        if task.attachments:
            attached = (a for a in task.attachments if a.network in self._snapshot.networks)
            view["NetworksAttachments"] = [self._attachment(it, task) for it in attached]
        return view

    def _attachment(self, attachment: Attachment, task: Task) -> Json:
        network = attachment.network
        if network not in self._networks:
            self._networks[network] = attached_network_view(self._snapshot.networks[network])
        address = with_prefix(attachment.address, network, self._snapshot)
        address6 = self._snapshot.networks[network].address6(attachment.address)
        addresses = [address, str(address6)] if address6 and can_use_ipv6(task) else [address]
        return {"Network": self._networks[network], "Addresses": addresses}


def _view(task: Task, spec: Json, snapshot: Snapshot) -> Json:
    updated_at = max(task.meta.updated_at, task.status.timestamp)
    view: Json = {
        "ID": task.id,
        **meta_view(replace(task.meta, updated_at=updated_at)),
        "Labels": {},
        "Spec": spec,
        "ServiceID": task.service,
        **generic_resources_view(task.generic_resources),
    }
    service = snapshot.services.get(task.service)
    is_job = service is not None and service.spec.mode.is_job
    if slot := task.slot - (is_job and task.slot > 0):  # clients number job slots from 0
        view["Slot"] = slot
    if task.node:
        view["NodeID"] = task.node
    view["Status"] = _status(task, snapshot)
    view["DesiredState"] = state_name(desired_state(task))
    if is_job:
        view["JobIteration"] = {"Index": task.spec_version}
        if task.desired_state <= TaskState.RUNNING:
            view["DesiredState"] = state_name(TaskState.COMPLETE)
    return view


def desired_state(task: Task) -> TaskState:
    """Return the `DesiredState` that the API shows for a task.

    As in Swarm, a task that has exited is shown as SHUTDOWN even if its stored desired state is
    still RUNNING. The stored value is left unchanged, because the managers use it to distinguish a
    task that exited on its own from one that they stopped.
    """
    has_exited = is_ended(task.status.state)
    return max(task.desired_state, TaskState.SHUTDOWN) if has_exited else task.desired_state


def state_name(state: TaskState) -> str:
    """Return Docker's name for a task state, such as `running`."""
    return state.name.lower()


def _taken_ports(task: Task, snapshot: Snapshot) -> str:
    """Return an error listing the task's ingress ports that a host process occupies, or ""."""
    service = snapshot.services.get(task.service)
    node = None if task.node is None else snapshot.nodes.get(task.node)
    if service is None or node is None or task.status.state is not TaskState.RUNNING:
        return ""
    names = ", ".join(
        f"{port.text}{conflict}"
        for port in (service.endpoint.ports if service.endpoint else ())
        if port.mode is PublishMode.INGRESS
        for conflict in port_conflicts(node.description, port)
    )
    return names and f"port already in use on this node: {printable(names)}"


def _readiness(task: Task, status: TaskStatus, snapshot: Snapshot) -> Json:
    """Return the last result of `hivewire.ready`, or nothing for a task that is not checked."""
    service = snapshot.services.get(task.service)
    if service is None or not service.spec.settings.ready_command or not is_in_service(task):
        return {}
    view: Json = {"Ready": is_ready(task), "Stale": has_stale_readiness(task, snapshot)}
    texts = {"Err": status.ready_error, "Output": status.ready_output}
    return view | {key: text for key, text in texts.items() if text}


def _status(task: Task, snapshot: Snapshot) -> Json:
    status = sanitized_status(task.status)  # it can quote untrusted text
    view: Json = {
        "Timestamp": timestamp(status.timestamp),
        "State": state_name(status.state),
        "Message": status.message,
    }
    closed = status.message if refuses_clients(status) else ""
    if error := status.error or closed or _taken_ports(task, snapshot):
        view["Err"] = error
    if status.reason:
        view["Reason"] = status.reason.value
    if status.health_output:
        view["HealthOutput"] = status.health_output
    if lacks_declared_port(status):
        view["TargetPorts"] = "closed"
    elif status.is_opening:
        view["TargetPorts"] = "opening"
    if readiness := _readiness(task, status, snapshot):
        view["Readiness"] = readiness
    if task.node and status.state >= TaskState.STARTING:
        view["ContainerStatus"] = {
            "ContainerID": container_id(task.id),
            "PID": status.pid,
            "ExitCode": status.exit_code,
        }
    ports = task.host_ports if status.state is TaskState.RUNNING else ()
    view["PortStatus"] = {"Ports": [port_view(port) for port in each_port(ports)]} if ports else {}
    return view
