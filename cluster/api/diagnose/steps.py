"""Compares probe results with the cluster state, in the order of a connection's path (pure).

The report ends at the first failed step, because the later steps would only repeat its symptom.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from cluster.api.diagnose.case import Case, Destination, display_name
from cluster.api.diagnose.messages import (
    ConnectResult,
    DnsResult,
    DoctorFinding,
    ProbeResult,
    Step,
    StepResult,
)
from cluster.model.access import allowed_names, may_call
from cluster.model.balance import Balance, balance_of
from cluster.model.cluster import ENCRYPTED_PATH_PORT
from cluster.model.container import NodeNetwork
from cluster.model.finding import Severity
from cluster.model.ids import NetworkId
from cluster.model.labels import ALLOW_LABEL
from cluster.model.link_local import LINK_LOCAL_LABEL
from cluster.model.network import MTU_OPTION
from cluster.model.node import NodeState
from cluster.model.task import Task, TaskState, is_standalone
from cluster.model.text import loggable
from dataplane.dns.codec import Rcode
from dataplane.kernel.names import RESOLVER_LISTENER
from dataplane.plan import VXLAN_PORT

NAMES_SHOWN_MAX = 5
"""Maximum number of replicas, ports or addresses that one message lists."""
_OK, _FAILED = StepResult.OK, StepResult.FAILED
_OUTCOMES = {
    ConnectResult.REFUSED: "is refused",
    ConnectResult.TIMED_OUT: "times out",
    ConnectResult.UNREACHABLE: "fails with 'unreachable'",
}


@dataclass(frozen=True, slots=True)
class Evidence:
    """The observations for one case."""

    source: ProbeResult
    """The probes from the source's namespace."""
    replicas: Mapping[str, ProbeResult] = field(default_factory=dict[str, ProbeResult])
    """By address, the probes that a replica which accepts no connection ran against itself."""
    findings: Sequence[DoctorFinding] = ()
    """The `hivewire doctor` report of the source's node, if `needs_doctor` is true."""


def check_network(case: Case) -> Step:
    """Return the first step, which needs no probe: whether a route to the target should exist."""
    source, destination = case.source, case.destination
    name = display_name(source)
    if (mode := source.spec.options.network) in (NodeNetwork.HOST, NodeNetwork.NONE):
        text = f"{name} uses the network '{mode}', so it has no overlay interface or service names"
        return Step("network", _FAILED, text, "Run it on an overlay network instead.")
    if destination is None:
        return Step("network", _OK, f"{case.target.host} is not a service or task of this cluster")
    if case.network is not None:
        text = f"{name} and {destination.name} are attached to {case.network.spec.name}"
        return Step("network", _OK, text)
    own = _network_names(case, (it.network for it in source.attachments))
    theirs = _network_names(case, destination.networks)
    text = (
        f"no shared network: {name} is attached to {_listed(own) or 'none'}, and "
        f"{destination.name} to {_listed(theirs) or 'none'}"
    )
    if theirs:
        remedy = f"Run `{_attach_command(source, theirs[0])}`."
    elif own and destination.tasks:
        remedy = f"Run `{_attach_command(destination.tasks[0], own[0])}`."
    else:
        remedy = "Create a network with `hivewire network create NAME`, and attach both to it."
    return Step("network", _FAILED, text, remedy)


def unaccepted(case: Case, source: ProbeResult) -> dict[str, Task]:
    """Return the replicas, by address, that did not accept the source's connection."""
    return {
        address: task
        for address, task in case.replicas.items()
        if source.connections.get(address, ConnectResult.ACCEPTED) is not ConnectResult.ACCEPTED
    }


def needs_doctor(case: Case, source: ProbeResult) -> bool:
    """Return whether pings to another node were lost, for which `doctor` may know the cause."""
    return any(
        task.node != case.source.node and source.pings.get(address, 0) < source.mtu
        for address, task in case.replicas.items()
    )


def explain(case: Case, evidence: Evidence) -> list[Step]:
    """Return the steps from the source to the target, up to and including the first failure."""
    return _until_failure(_steps(case, evidence))


def explain_without_probes(case: Case) -> list[Step]:
    """Return the steps that the cluster state alone decides, for a source that is an attachment."""
    steps = [check_network(case)]
    if (destination := case.destination) is not None:
        if not case.replicas:
            steps.append(Step("replicas", _FAILED, *_not_running(destination)))
        steps.append(_check_policy(case, destination))
    text = f"{display_name(case.source)} is an attachment, inside which no probes can be run"
    remedy = f"Repeat the command from a task on node {case.node_name(case.source)}."
    return _until_failure([*steps, Step("connection", StepResult.SKIPPED, text, remedy)])


def _until_failure(all_steps: Iterable[Step]) -> list[Step]:
    steps: list[Step] = []
    for step in all_steps:
        steps.append(step)
        if step.result is _FAILED:
            break
    return steps


def _steps(case: Case, evidence: Evidence) -> Iterator[Step]:
    yield check_network(case)
    yield _check_dns(case, evidence.source)
    if (destination := case.destination) is not None:
        yield _check_replicas(case, destination, evidence)
        yield _check_policy(case, destination)
        serving = _serving(case, evidence.source)
        yield _check_tunnel(case, serving, evidence)
        yield _check_mtu(case, serving, evidence)
        yield _check_listeners(case, serving, evidence)
    yield _check_connection(case, evidence.source)


def _check_dns(case: Case, probe: ProbeResult) -> Step:
    host, source = case.target.host, case.source
    if case.target.is_address:
        return Step("dns", StepResult.SKIPPED, "the destination is an IP address")
    expected = {case.vip} if case.vip else set(case.replicas)
    for address, name in source.spec.hosts:
        if name.lower() == host and case.destination is not None and address not in expected:
            text = f"/etc/hosts of {display_name(source)} maps {host} to {address}"
            return Step("dns", _FAILED, text, "Remove the `--host` or `extra_hosts` entry.")
    if probe.dns is None:
        node = case.node_name(source)
        remedy = (
            f"Run `hivewire doctor` on node {node}, and check its daemon log for errors of the DNS "
            "sidecar. A task with NET_ADMIN may also have blocked 127.0.0.11 itself."
        )
        return Step("dns", _FAILED, "the resolver at 127.0.0.11 does not respond", remedy)
    return _check_answer(case, probe.dns, expected)


def _check_answer(case: Case, answer: DnsResult, expected: set[str]) -> Step:
    host, found = case.target.host, answer.addresses
    if case.destination is not None and not expected:
        return Step("dns", StepResult.SKIPPED, f"{case.destination.name} has no address yet")
    if not found:
        return _unresolved(case, answer.rcode)
    text = f"{host} resolves to {_listed(found)}"
    if case.destination is not None and expected.isdisjoint(found):
        remedy = (
            "Another service or container on an earlier network has the same name or alias. "
            f"Qualify the name with its network: {host}.{_network_name(case)}"
        )
        return Step("dns", _FAILED, f"{text}, not to {_listed(sorted(expected))}", remedy)
    return Step("dns", _OK, text)


def _unresolved(case: Case, rcode: int) -> Step:
    host, node = case.target.host, case.node_name(case.source)
    text = f"{host} does not resolve"
    if case.destination is not None:
        remedy = (
            f"An alias exists only on the network for which it was set: use the name "
            f"{case.destination.name}. If that fails too, run `hivewire doctor` on node {node}."
        )
    elif rcode in (Rcode.NXDOMAIN, Rcode.NOERROR) or "." not in host:
        services = [service.spec.name for service in case.snapshot.services.values()]
        near = difflib.get_close_matches(host, services, n=1)
        remedy = f"Did you mean {near[0]}?" if near else "Check the name: `hivewire service ls`."
    elif _is_internal(case):
        text += f": {display_name(case.source)} is attached only to internal networks"
        remedy = "Attach it to a network that was created without `--internal`."
    else:
        text += ": the upstream DNS servers do not respond"
        remedy = f"Check /etc/resolv.conf on node {node}, and the service's `dns` setting."
    return Step("dns", _FAILED, text, remedy)


def _check_replicas(case: Case, destination: Destination, evidence: Evidence) -> Step:
    check, name = "vip" if destination.is_balanced else "replicas", destination.name
    if not case.replicas:
        return Step(check, _FAILED, *_not_running(destination))
    serving = _serving(case, evidence.source)
    if not serving:
        return Step(check, _FAILED, *_not_serving(case, destination, evidence))
    count = f"{len(serving)} of {len(case.replicas)} running replicas"
    text = f"{case.vip} balances across {count}" if case.vip else f"the name refers to {count}"
    if len(serving) < len(case.replicas) and not _prefers_local(destination):
        remedy = f"See `hivewire service ps {name}` and `hivewire node ls`."
        return Step(check, StepResult.WARNING, text, remedy)
    return Step(check, _OK, text)


def _not_running(destination: Destination) -> tuple[str, str]:
    name = destination.name
    if not destination.tasks:
        remedy = f"Check its replica count and errors with `hivewire service ps --no-trunc {name}`."
        return f"{name} has no tasks", remedy
    status = destination.tasks[0].status
    text = f"{name} has no running task: {display_name(destination.tasks[0])} is "
    text += status.state.name.lower() + (f" ({status.error})" if status.error else "")
    if status.state is TaskState.STARTING:
        return text, f"Its health check has not passed yet: see `hivewire service logs {name}`."
    return text, f"See `hivewire service ps --no-trunc {name}`."


def _not_serving(case: Case, destination: Destination, evidence: Evidence) -> tuple[str, str]:
    """Explain why a VIP has no backend although the managers list running replicas."""
    tasks, node = case.replicas.values(), case.node_name(case.source)
    text = f"{case.vip} has no backend on node {node}"
    if all(task.status.is_opening for task in tasks):
        text += f": no replica of {destination.name} listens on its published port yet"
        return text, "Make the application listen on the target port of `--publish`."
    for task in tasks:
        if (host := case.node(task.node)) is not None and host.state is NodeState.DOWN:
            text += f": node {case.node_name(task)}, which runs {display_name(task)}, is down"
            return text, "Start that host or its daemon."
        if finding := _finding(case, task, evidence, ("gossip",)):
            return f"{text}: it gets no endpoint records from node {case.node_name(task)}", finding
    remedy = (
        "The rules in the source's namespace are out of date, or the replicas are unhealthy or "
        f"stopping. See `hivewire service ps {destination.name}`, and run `hivewire doctor` on "
        f"node {node}."
    )
    return text, remedy


def _check_policy(case: Case, destination: Destination) -> Step:
    service, caller = destination.service, case.source.service_name
    if service is None or ALLOW_LABEL not in service.spec.labels:
        return Step("policy", _OK, f"{destination.name} has no access policy")
    name, allowed = service.spec.name, allowed_names(service.spec.labels) or ()
    if may_call(case.source, service, case.snapshot.services.values()):
        return Step("policy", _OK, f"the policy of {name} allows {caller}")
    text = f"the policy of {name} does not allow {caller} (allowed: {_listed(allowed) or 'none'})"
    if is_standalone(case.source) and case.source.guest is None:
        remedy = "A policy cannot allow a standalone container. Run the caller as a service."
    else:
        label = f"{ALLOW_LABEL}={','.join((*allowed, caller))}"
        remedy = f"Run `hivewire service update --label-add {label} {name}`."
    return Step("policy", _FAILED, text, remedy)


def _prefers_local(destination: Destination) -> bool:
    labels = destination.service.spec.labels if destination.service else {}
    return balance_of(labels) is Balance.LOCAL


def _check_tunnel(case: Case, serving: Mapping[str, Task], evidence: Evidence) -> Step:
    probe, node = evidence.source, case.node_name(case.source)
    if not probe.mtu:
        text = f"{display_name(case.source)} has no route to network {_network_name(case)}"
        remedy = "The task has changed its interface or routes. Replace it with a new task."
        return Step("tunnel", _FAILED, text, remedy)
    remote = {address: task for address, task in serving.items() if task.node != case.source.node}
    if not remote:
        return Step("tunnel", StepResult.SKIPPED, f"all replicas are on node {node}")
    for address, task in remote.items():
        if _is_silent(case, probe, address, task):
            other = case.node_name(task)
            text = f"node {node} gets no reply from {display_name(task)} on node {other}"
            return Step("tunnel", _FAILED, text, _tunnel_remedy(case, task, evidence))
    nodes = sorted({case.node_name(task) for task in remote.values()})
    return Step("tunnel", _OK, f"node {node} reaches {_listed(nodes)}")


def _is_silent(case: Case, probe: ProbeResult, address: str, task: Task) -> bool:
    """Return whether a replica answered none of the probes that it should have answered."""
    if probe.pings.get(address, 0) or probe.connections.get(address) is ConnectResult.REFUSED:
        return False
    if case.target.port and case.target.protocol == "tcp":
        return probe.connections.get(address) is not ConnectResult.ACCEPTED
    return ("net.ipv4.icmp_echo_ignore_all", "1") not in task.spec.options.sysctls


def _tunnel_remedy(case: Case, task: Task, evidence: Evidence) -> str:
    cluster = case.snapshot.cluster
    if case.network is not None and case.network.spec.is_encrypted:
        check, kind = "encryption", "WireGuard"
        port = cluster.encrypted_path_port if cluster else ENCRYPTED_PATH_PORT
    else:
        check, kind = "data", "VXLAN"
        port = cluster.data_path_port if cluster else VXLAN_PORT
    remedy = _finding(case, task, evidence, ("gossip", check, "firewall")) or (
        f"On both hosts and between them, allow the {kind} port {port}/udp in the firewall."
    )
    if not {"ALL", "CAP_NET_ADMIN"}.isdisjoint(task.spec.options.capabilities_added):
        remedy += " The task has NET_ADMIN, so check its own routes and firewall rules too."
    return remedy


def _check_mtu(case: Case, serving: Mapping[str, Task], evidence: Evidence) -> Step:
    probe = evidence.source
    sizes = {address: size for address in serving if (size := probe.pings.get(address, 0))}
    if not sizes:
        return Step("mtu", StepResult.SKIPPED, "no replica responds to ping")
    address = min(sizes, key=sizes.__getitem__)
    if sizes[address] >= probe.mtu:
        return Step("mtu", _OK, f"packets of {probe.mtu} bytes pass")
    task = serving[address]
    text = (
        f"packets of {sizes[address]} bytes reach {display_name(task)} on node "
        f"{case.node_name(task)}, but packets of {probe.mtu} bytes do not. Connections open, and "
        "then hang"
    )
    remedy = _finding(case, task, evidence, ("data",)) or (
        "Lower the MTU of the data-path interface on both hosts, or create the network again with "
        f"a lower `--opt {MTU_OPTION}`."
    )
    return Step("mtu", _FAILED, text, remedy)


def _check_listeners(case: Case, serving: Mapping[str, Task], evidence: Evidence) -> Step:
    target = case.target
    if not target.port:
        return Step("listener", StepResult.SKIPPED, "no port was given")
    port = f"{target.port}/{target.protocol}"
    failed = {a: task for a, task in unaccepted(case, evidence.source).items() if a in serving}
    if not failed:
        verb = "accept connections on" if target.protocol == "tcp" else "do not refuse datagrams to"
        return Step("listener", _OK, f"{len(serving)} of {len(serving)} replicas {verb} {port}")
    address, task = next(iter(failed.items()))
    name, own = display_name(task), evidence.replicas.get(address)
    outcome = evidence.source.connections[address]
    if own is None:
        text = f"the connection to {name} on {port} {_OUTCOMES[outcome]}"
        remedy = f"Check that it listens on 0.0.0.0:{target.port}, and that its firewall allows it."
    elif port not in own.listening:
        text = f"{name} does not listen on {port}"
        remedy = _other_ports(case, own.listening)
    elif outcome is ConnectResult.REFUSED and own.connections.get(address) is outcome:
        is_loopback = ConnectResult.ACCEPTED in own.connections.values()
        where = "its loopback address" if is_loopback else f"another address than {address}"
        text = f"{name} listens on {port} only on {where}"
        remedy = "Configure the application to listen on 0.0.0.0."
    else:
        text = f"{name} listens on {port}, but the connection {_OUTCOMES[outcome]}"
        remedy = (
            "Check the task's own firewall rules, and whether the application is overloaded or "
            "has stopped accepting connections."
        )
    if len(serving) > 1:
        text += f" (affected: {_listed([display_name(task) for task in failed.values()])})"
    return Step("listener", _FAILED, text, remedy)


def _other_ports(case: Case, listening: Sequence[str]) -> str:
    service = case.destination.service if case.destination else None
    for port in service.endpoint.ports if service and service.endpoint else ():
        if port.published_port == case.target.port != port.target_port:
            return (
                f"Port {port.published_port} is published on the nodes. On an overlay network, "
                f"connect to the target port {port.target_port}."
            )
    if others := [it for it in listening if not it.startswith(f"{RESOLVER_LISTENER[1]}/")]:
        return f"It listens on {_listed(others)}. Use one of these ports, or reconfigure it."
    return "It listens on no port. Check its logs."


def _check_connection(case: Case, probe: ProbeResult) -> Step:
    """Check the addresses to which the application itself would connect."""
    target = case.target
    if not target.port:
        return Step("connection", StepResult.SKIPPED, "no port was given")
    addresses = probe.dns.addresses if probe.dns else (target.host,)
    results = {it: probe.connections[it] for it in addresses if it in probe.connections}
    failed = {a: result for a, result in results.items() if result is not ConnectResult.ACCEPTED}
    if case.destination is None and len(failed) < len(results):
        failed = {}  # clients fall back to the other addresses of an external host
    if not failed:
        text = (
            f"{display_name(case.source)} reaches {target.host} on {target.port}/{target.protocol}"
        )
        return Step("connection", _OK, text)
    address, outcome = next(iter(failed.items()))
    text = f"the connection to port {target.port} of {address} {_OUTCOMES[outcome]}"
    return Step("connection", _FAILED, text, _connection_remedy(case, address))


def _connection_remedy(case: Case, address: str) -> str:
    node = case.node_name(case.source)
    if case.destination is not None and ":" in address:
        return "IPv4 works, but IPv6 does not. Make the application listen on [::] too."
    if case.destination is not None:
        return f"The replicas are reachable directly. Run `hivewire doctor` on node {node}."
    if _is_internal(case):
        return (
            f"{display_name(case.source)} is attached only to internal networks. Attach it to a "
            "network that was created without `--internal`."
        )
    if address.startswith("169.254."):
        return f"Link-local addresses are blocked. To allow them, set {LINK_LOCAL_LABEL}=true."
    return f"Check that node {node} itself can reach the address, and check its firewall."


def _serving(case: Case, probe: ProbeResult) -> dict[str, Task]:
    """Return the replicas, by address, to which the source's connections go."""
    if case.vip:
        return {a: task for a, task in case.replicas.items() if a in probe.backends}
    resolved = {a: t for a, t in case.replicas.items() if probe.dns and a in probe.dns.addresses}
    return resolved or dict(case.replicas)


def _finding(case: Case, task: Task, evidence: Evidence, checks: Sequence[str]) -> str:
    """Return the first of `doctor`'s errors that concerns the path to a task's node, if any."""
    nodes = (case.node(task.node), case.node(case.source.node))
    hostnames = {node.description.hostname for node in nodes if node is not None}
    for check in checks:
        for it in evidence.findings:
            if (it.check, it.verdict) == (check, Severity.ERROR) and it.node in hostnames:
                return f"Node {loggable(it.node)}: {loggable(it.text)}."
    return ""


def _is_internal(case: Case) -> bool:
    networks = [case.snapshot.networks.get(it.network) for it in case.source.attachments]
    return bool(networks) and all(it is not None and it.spec.internal for it in networks)


def _attach_command(task: Task, network: str) -> str:
    if task.guest is not None:
        return f"hivewire network attach {network} --name NAME"
    if is_standalone(task):
        return f"hivewire network connect {network} {task.service_name}"
    return f"hivewire service update --network-add {network} {task.service_name}"


def _network_name(case: Case) -> str:
    return case.network.spec.name if case.network else ""


def _network_names(case: Case, ids: Iterable[NetworkId]) -> list[str]:
    networks = (case.snapshot.networks.get(network_id) for network_id in ids)
    return [it.spec.name for it in networks if it is not None and not it.spec.ingress]


def _listed(names: Sequence[str]) -> str:
    more = len(names) - NAMES_SHOWN_MAX
    return ", ".join(names[:NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
