"""The steps that follow a packet: tunnel, path MTU, listener and connection."""

from collections.abc import Sequence

from cluster.api.diagnose.case import Case, display_name
from cluster.api.diagnose.evidence import (
    Evidence,
    doctor_error,
    is_internal,
    listed,
    outcome_of,
    serving,
)
from cluster.api.diagnose.messages import ConnectResult, ProbeResult, Step, StepResult
from cluster.control.slots import is_ready
from cluster.model.cluster import ENCRYPTED_PATH_PORT
from cluster.model.labels import LINK_LOCAL_LABEL, Balance
from cluster.model.network import MTU_OPTION
from cluster.model.service import PortSpec, Service, each_port
from cluster.model.task import Task
from dataplane.kernel.names import RESOLVER_LISTENER
from dataplane.kernel.pmtu import SIZES
from dataplane.plan import VXLAN_PORT

_OK, _WARNING, _FAILED = StepResult.OK, StepResult.WARNING, StepResult.FAILED
_ACCEPTED, _REFUSED = ConnectResult.ACCEPTED, ConnectResult.REFUSED
_OUTCOMES = {
    ConnectResult.REFUSED: "is refused",
    ConnectResult.TIMED_OUT: "times out",
    ConnectResult.UNREACHABLE: "fails with 'unreachable'",
}
_ANY_IPV4, _ANY_IPV6 = "0.0.0.0", "::"  # noqa: S104  (compared with, not bound)


def check_tunnel(case: Case, evidence: Evidence) -> Step:
    """Check that the source gets a reply from each node with a replica that it uses."""
    probe, node = evidence.source, case.node_name(case.source)
    if not probe.mtu:
        text = f"{display_name(case.source)} has no route to network {case.network_name}"
        remedy = "The task has changed its interface or routes. Replace it with a new task."
        return Step("tunnel", _FAILED, text, remedy)
    remote = [task for task in serving(case, probe).values() if task.node != case.source.node]
    if not remote:
        return Step("tunnel", StepResult.SKIPPED, f"the replicas in use are on node {node}")
    reached = {t.node for a, t in case.replicas.items() if not _is_silent(case, probe, a)}
    reached |= {task.node for address, task in case.neighbors.items() if probe.pings.get(address)}
    for task in remote:
        if task.node not in reached:
            other = case.node_name(task)
            text = f"node {node} gets no reply from {display_name(task)} on node {other}"
            return Step("tunnel", _FAILED, text, _tunnel_remedy(case, task, evidence))
    nodes = sorted({case.node_name(task) for task in remote})
    return Step("tunnel", _OK, f"node {node} reaches {listed(nodes)}")


def _is_silent(case: Case, probe: ProbeResult, address: str) -> bool:
    """Return whether a replica answered none of the probes that it should have answered."""
    outcome = outcome_of(case, probe, address)
    if probe.pings.get(address, 0) or outcome is _REFUSED:
        return False
    if case.target.port and case.target.protocol == "tcp":
        return outcome is not _ACCEPTED
    sysctls = case.replicas[address].spec.options.sysctls
    return ("net.ipv4.icmp_echo_ignore_all", "1") not in sysctls


def _tunnel_remedy(case: Case, task: Task, evidence: Evidence) -> str:
    cluster = case.snapshot.cluster
    if case.network is not None and case.network.spec.is_encrypted:
        check, kind = "encryption", "WireGuard"
        port = cluster.encrypted_path_port if cluster else ENCRYPTED_PATH_PORT
    else:
        check, kind = "data", "VXLAN"
        port = cluster.data_path_port if cluster else VXLAN_PORT
    if found := doctor_error(case, task, evidence, ("gossip", check, "firewall")):
        return found
    remedy = f"On both hosts and between them, allow the {kind} port {port}/udp in the firewall."
    return " ".join([*_endpoint_remedies(case, task), remedy])


def _endpoint_remedies(case: Case, task: Task) -> list[str]:
    """Return a remedy for each way in which the two ends themselves may block a connection."""
    found = [
        f"{display_name(end)} has NET_ADMIN, so check its own routes and firewall rules."
        for end in (task, case.source)
        if not {"ALL", "CAP_NET_ADMIN"}.isdisjoint(end.spec.options.capabilities_added)
    ]
    if task.guest is not None:
        found.append(
            "Check that the guest is connected (`hivewire network attachments`), and that its "
            "own firewall admits the traffic."
        )
    if case.is_restricted(task):
        found.append(
            f"The access policy on node {case.node_name(task)} may be out of date: check that its "
            "daemon runs and reaches a manager."
        )
    return found


def check_mtu(case: Case, evidence: Evidence) -> Step:
    """Check that packets of the source's MTU reach the replicas that it uses."""
    probe, used = evidence.source, serving(case, evidence.source)
    sizes = {address: size for address in used if (size := probe.pings.get(address, 0))}
    if not sizes:
        return Step("mtu", StepResult.SKIPPED, "no replica responds to ping")
    small = sorted((a for a in sizes if sizes[a] < probe.mtu), key=sizes.__getitem__)
    if not small:
        return Step("mtu", _OK, f"packets of {probe.mtu} bytes pass")
    broken = [address for address in small if not _has_small_mtu(case, evidence, address)]
    address = (broken or small)[0]
    task = used[address]
    text = (
        f"packets of {sizes[address]} bytes reach {display_name(task)} on node "
        f"{case.node_name(task)}, but packets of {probe.mtu} bytes do not"
    )
    lower = f"create the network again with a lower `--opt {MTU_OPTION}`."
    if not broken:
        remedy = f"TCP adapts to its smaller MTU. If you send large datagrams, {lower}"
        return Step("mtu", _WARNING, text, remedy)
    remedy = doctor_error(case, task, evidence, ("data",)) or (
        f"Lower the MTU of the data-path interface on both hosts, or {lower}"
    )
    return Step("mtu", _FAILED, f"{text}. Connections open, and then hang", remedy)


def _has_small_mtu(case: Case, evidence: Evidence, address: str) -> bool:
    """Return whether a replica's own MTU, which TCP announces, explains its lost pings."""
    task, size = case.replicas[address], evidence.source.pings[address]
    if task.guest is not None:
        return not doctor_error(case, task, evidence, ("data",))
    # The tasks of one node have the same MTU, and only some of them were inspected.
    peers = (a for a, it in case.replicas.items() if it.node == task.node)
    mtu = max((evidence.replicas[a].mtu for a in peers if a in evidence.replicas), default=0)
    return 0 < mtu < evidence.source.mtu and not any(size < it <= mtu for it in SIZES)


def check_listeners(case: Case, evidence: Evidence) -> Step:
    """Check that each replica accepts the source's connection, or at least responds."""
    target, probe, used = case.target, evidence.source, serving(case, evidence.source)
    closed = [a for a in case.replicas if outcome_of(case, probe, a) is not _ACCEPTED]
    if failed := [address for address in closed if address in used]:
        return Step("listener", _FAILED, *_closed(case, evidence, failed))
    if silent := [task for address, task in used.items() if _is_silent(case, probe, address)]:
        text = f"{listed([display_name(task) for task in silent])} does not respond to ping"
        remedies = _endpoint_remedies(case, silent[0]) or ["Replace the task with a new one."]
        is_plausible = all(task.guest is not None for task in silent)
        return Step("listener", _WARNING if is_plausible else _FAILED, text, " ".join(remedies))
    if not target.port:
        return Step("listener", StepResult.SKIPPED, "no port was given")
    if case.obeys_readiness:  # a standby need not listen
        closed = [address for address in closed if is_ready(case.replicas[address])]
    if closed and case.destination and case.destination.balance is not Balance.ROUND_ROBIN:
        text, remedy = _closed(case, evidence, closed)
        return Step("listener", _WARNING, f"{text}, which may affect other clients", remedy)
    verb = "accept connections on" if target.protocol == "tcp" else "do not refuse datagrams to"
    text = f"{len(used)} of {len(used)} replicas {verb} {target.port}/{target.protocol}"
    return Step("listener", _OK, text)


def _closed(case: Case, evidence: Evidence, addresses: Sequence[str]) -> tuple[str, str]:
    """Return the finding and the remedy for replicas that accept no connection."""
    address, port = addresses[0], f"{case.target.port}/{case.target.protocol}"
    task, own = case.replicas[address], evidence.replicas.get(address)
    name, outcome = display_name(task), outcome_of(case, evidence.source, address)
    dialed = case.dialed(address)
    wildcard, written = (_ANY_IPV6, "[::]") if ":" in dialed else (_ANY_IPV4, _ANY_IPV4)
    if own is None:
        text = f"the connection to {name} on {port} {_OUTCOMES[outcome]}"
        remedy = f"Check that it listens on {written}:{case.target.port}."
        remedy = " ".join([remedy, *_endpoint_remedies(case, task)])
    elif port not in own.listening:
        text, remedy = f"{name} does not listen on {port}", _other_ports(case, own.listening)
    elif own.connections.get(dialed) is _REFUSED and {wildcard, dialed}.isdisjoint(own.bound):
        text = f"{name} listens on {port} only {_where(own.bound, dialed)}"
        remedy = f"Configure the application to listen on {written}."
    else:
        text = f"{name} listens on {port}, but the connection {_OUTCOMES[outcome]}"
        remedy = (
            "Check the task's own firewall rules, and whether the application is overloaded or "
            "has stopped accepting connections."
        )
        remedy = " ".join([*_endpoint_remedies(case, task), remedy])
    if len(case.replicas) > 1:
        text += f" (affected: {listed([display_name(case.replicas[it]) for it in addresses])})"
    return text, remedy


def _where(bound: Sequence[str], dialed: str) -> str:
    """Describe the bound addresses of a port that is closed at the address `dialed`."""
    if all(it == "::1" or it.startswith(("127.", "::ffff:7f", "::ffff:127.")) for it in bound):
        return "on its loopback address"
    if _ANY_IPV4 in bound or _ANY_IPV6 in bound:
        return "over IPv4" if ":" in dialed else "over IPv6"
    return f"on {listed(bound)}, not on {dialed}"


def _other_ports(case: Case, listening: Sequence[str]) -> str:
    port = _published(case, case.destination.service if case.destination else None)
    if port is not None and port.published_port != port.target_port:
        return (
            f"Port {port.published_port} is published on the nodes. On an overlay network, "
            f"connect to the target port {port.target_port}."
        )
    if others := [it for it in listening if not it.startswith(f"{RESOLVER_LISTENER[1]}/")]:
        return f"It listens on {listed(others)}. Use one of these ports, or reconfigure it."
    return "It listens on no port. Check its logs."


def _published(case: Case, service: Service | None) -> PortSpec | None:
    """Return the port that a service publishes under the target's number, if any."""
    key = (case.target.protocol, case.target.port)
    ports = service.endpoint.ports if service and service.endpoint else ()
    return next((it for it in each_port(ports) if it.has(*key)), None)


def check_connection(case: Case, probe: ProbeResult) -> Step:
    """Check the addresses to which the application itself would connect."""
    target, name = case.target, display_name(case.source)
    if not target.port:
        return Step("connection", StepResult.SKIPPED, "no port was given")
    addresses = probe.dns.addresses if probe.dns else (target.host,)
    results = {it: probe.connections[it] for it in addresses if it in probe.connections}
    failed = {address: result for address, result in results.items() if result is not _ACCEPTED}
    if case.destination is None and len(failed) < len(results):
        failed = {}  # clients fall back to the other addresses of an external host
    if failed:
        address, outcome = next(iter(failed.items()))
        text = f"the connection to port {target.port} of {address} {_OUTCOMES[outcome]}"
        return Step("connection", _FAILED, text, _connection_remedy(case, address))
    port = f"{target.port}/{target.protocol}"
    if target.protocol == "udp":
        text = f"a datagram to {target.host} on {port} causes no error, but may have been dropped"
        return Step("connection", _OK, text)
    return Step("connection", _OK, f"{name} reaches {target.host} on {port}")


def _connection_remedy(case: Case, address: str) -> str:
    if case.destination is None:
        return _external_remedy(case, address)
    if ":" in address and not case.target.is_address:
        return "IPv4 works, but IPv6 does not. Make the application listen on [::] too."
    if ":" not in address and address != case.vip and address not in case.addresses:
        return (
            f"Repeat the command for {address}, which does not belong to {case.destination.name}."
        )
    node = case.node_name(case.source)
    return f"The replicas are reachable directly. Run `sudo hivewire doctor` on node {node}."


def _external_remedy(case: Case, address: str) -> str:
    name, nodes = display_name(case.source), case.snapshot.nodes.values()
    if address == "::1" or address.startswith("127."):
        return f"This address is {name} itself. Connect to the name of a service instead."
    if is_internal(case):
        return (
            f"{name} is attached only to internal networks. Attach it to a network that was "
            "created without `--internal`."
        )
    if address.startswith("169.254."):
        return f"Link-local addresses are blocked. To allow them, set {LINK_LOCAL_LABEL}=true."
    is_node = any(address in (node.address, *node.description.addresses) for node in nodes)
    for service in case.snapshot.services.values() if is_node else ():
        if port := _published(case, service):
            return (
                f"{service.spec.name} publishes this port. Check its address and source ranges "
                f"with `hivewire service inspect {service.spec.name}`, or connect to "
                f"{service.spec.name}:{port.target_port} on a shared network."
            )
    attached = (case.snapshot.networks.get(it.network) for it in case.source.attachments)
    if ":" in address and not any(it and it.subnet6 and not it.spec.internal for it in attached):
        return f"{name} has no IPv6 route. Attach it to a network that was created with `--ipv6`."
    node = case.node_name(case.source)
    return f"Check that node {node} itself can reach the address, and check its firewall."
