"""Warns about service settings that are accepted, but may not work as the user expects (pure).

The warnings cover settings that some nodes cannot apply, ways around an access policy, and tasks
that expect the Docker socket but cannot use it.

The warning about limits remains for local clusters, and for the services of earlier releases. See
`ineffective_settings` for the refusal.
"""

from collections.abc import Sequence

from cluster.api.backend.node_context import EngineInfo
from cluster.control.constraints import meets, required_features
from cluster.formats.engine_api.ignored_settings import missing_socket_warnings
from cluster.model.access import cleartext_warnings, guest_caller
from cluster.model.container import (
    HOST_IMAGE,
    MountKind,
    NodeNetwork,
    is_engine_socket,
)
from cluster.model.https.settings import REDIRECT_PORT
from cluster.model.labels import (
    ALLOW_LABEL,
    ANTI_SPOOFING_LABEL,
    SOCKETCALL_LABEL,
)
from cluster.model.node import Feature, Node, NodeState, node_name, port_conflicts
from cluster.model.service import PublishMode, Resources, ServiceSpec, TaskSpec
from cluster.model.syntax.capability_names import ALL
from cluster.model.task import has_process
from cluster.runtime.capabilities import (
    NET_ADMIN,
    granted_capabilities,
    host_capabilities,
    needs_user_namespace,
)
from cluster.state.guests import guests
from cluster.state.snapshot import Snapshot

NODES_SHOWN_MAX = 5

_CAN_CHANGE_RULES = frozenset({"CAP_NET_ADMIN", "ALL"})


def rollback_warnings(current: ServiceSpec, previous: ServiceSpec) -> list[str]:
    """Warn about the effects of `service rollback` that `stack rollback` never has."""
    runs_on_change = current.mode.is_job and not current.is_scheduled
    effects = {
        "changes the service's mounts": set(current.task.mounts) != set(previous.task.mounts),
        "changes the service's secrets": set(current.task.secrets) != set(previous.task.secrets),
        "runs the job again": runs_on_change and current.task != previous.task,
    }
    return [f"the rollback {effect}" for effect, applies in effects.items() if applies]


def capability_warnings(spec: ServiceSpec, snapshot: Snapshot, facts: EngineInfo) -> list[str]:
    """Return a warning for each setting of a service that eligible nodes cannot apply.

    Args:
        spec: The service being created or updated.
        snapshot: The cluster state.
        facts: Information about the node that is handling the request.
    """
    nodes = [
        node
        for node in snapshot.nodes.values()
        if node.state is not NodeState.DOWN and meets(node, spec.task.placement.constraints)
    ]
    return [
        *_limits(spec, nodes, snapshot, facts),
        *_user(spec, nodes),
        *_images(spec, nodes),
        *_low_ports(spec, facts),
        *_taken_ports(spec, snapshot),
        *_gossip_ports(spec, snapshot),
    ]


def _limits(
    spec: ServiceSpec, nodes: Sequence[Node], snapshot: Snapshot, facts: EngineInfo
) -> list[str]:
    if spec.task.limits == Resources():
        return []
    without = [node for node in nodes if Feature.LIMITS not in node.description.features]
    if 0 < len(without) < len(nodes) and not facts.is_in_local_cluster:
        tasks = (it for it in snapshot.tasks.values() if it.service_name == spec.name)
        used = {it.node for it in tasks if has_process(it.status)}
        without = [node for node in without if node.id in used]  # the scheduler avoids the others
    if not without:
        return []
    shown = abbreviated([node_name(node) for node in without])
    text = f"memory, CPU and process limits have no effect on {shown}: cgroups are not available"
    return [f"{text}. Limitation discarded."]


def _user(spec: ServiceSpec, nodes: Sequence[Node]) -> list[str]:
    if _can_run(Feature.USERS, spec, nodes):
        return []
    text = (
        f"no node can run tasks as user {spec.task.user}: rootless daemons without subordinate "
        "UIDs can run tasks only as root"
    )
    advice = "install the uidmap package on a node and reboot it, or run its daemon as root"
    return [f"{text} ({advice}). The tasks stay pending until then"]


def _images(spec: ServiceSpec, nodes: Sequence[Node]) -> list[str]:
    if _can_run(Feature.IMAGES, spec, nodes):
        return []
    where = abbreviated([node_name(node) for node in nodes])
    text = "no node can run container images: install the package crun on"
    return [f"{text} {where} and restart the daemon. The tasks stay pending until then"]


def _can_run(feature: Feature, spec: ServiceSpec, nodes: Sequence[Node]) -> bool:
    """Return False if the tasks require `feature` and no eligible node has it."""
    is_present = any(feature in node.description.features for node in nodes)
    return is_present or not nodes or feature not in required_features(spec.task)


def _taken_ports(spec: ServiceSpec, snapshot: Snapshot) -> list[str]:
    """Warn about nodes on which a host process already listens on an ingress port."""
    found: list[str] = []
    has_https_proxy = any(service.spec.https is not None for service in snapshot.services.values())
    for port in spec.ports:
        is_proxy_port = has_https_proxy and port.published_port == REDIRECT_PORT
        if port.mode is not PublishMode.INGRESS or is_proxy_port:  # the proxy releases port 80
            continue
        conflicts = [
            f"{node_name(node)}{conflict}"
            for node in snapshot.nodes.values()
            for conflict in port_conflicts(node.description, port)
        ]
        if conflicts:
            text = f"port {port.text} is in use on {abbreviated(conflicts)}"
            found.append(f"{text}: the port will not be served there until it is free")
    return found


def _gossip_ports(spec: ServiceSpec, snapshot: Snapshot) -> list[str]:
    return [
        f"port {port} is the gossip port of {abbreviated(names)}, and publishing it can disrupt "
        "gossip there: publish another port, or change the daemon's setting `gossip-port`"
        for port in sorted({node.gossip_port for node in snapshot.nodes.values()})
        if any(port in it.numbers for it in spec.ports)
        if (names := [node_name(it) for it in snapshot.nodes.values() if it.gossip_port == port])
    ]


def abbreviated(nodes: list[str]) -> str:
    """Return the sorted names of the first nodes, followed by the number of the others."""
    more = len(nodes) - NODES_SHOWN_MAX
    return ", ".join(sorted(nodes)[:NODES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


def _low_ports(spec: ServiceSpec, facts: EngineInfo) -> list[str]:
    low = [
        port.text
        for port in spec.ports
        if port.mode is PublishMode.INGRESS and 0 < port.published_port < facts.published_port_min
    ]
    if not low:
        return []
    text = f"port {', '.join(low)} is not reachable at this host's 127.0.x.y addresses"
    why = f"ports below {facts.published_port_min} require root"
    return [f"{text}, only inside the cluster: {why} (sysctl net.ipv4.ip_unprivileged_port_start)"]


def access_warnings(spec: ServiceSpec, snapshot: Snapshot) -> list[str]:
    """Return a warning for each way in which a new spec weakens its own or another policy."""
    found = list(cleartext_warnings(spec, snapshot.networks.values()))
    is_restricted, is_exempt = spec.is_restricted, _is_exempt(spec)
    if is_restricted and (spec.ports or spec.https):
        found.append(f"{ALLOW_LABEL} does not restrict published ports or HTTPS hostnames")
    if is_restricted and not _CAN_CHANGE_RULES.isdisjoint(spec.task.options.capabilities_added):
        found.append(f"tasks with NET_ADMIN can remove the rules of their own {ALLOW_LABEL} label")
    if not is_restricted and not is_exempt:
        return found
    found += (
        f"{ALLOW_LABEL} does not admit the guest {guest.service_name} by its name alone: "
        f"list it as {guest_caller(guest.service_name, guest.node)}"
        for guest in guests(snapshot)
        if guest.service_name.lower() in (spec.settings.allowed_names or ())
    )
    networks = {attachment.target for attachment in spec.task.networks}
    for other in (service.spec for service in snapshot.services.values()):
        if other.name == spec.name or networks.isdisjoint(a.target for a in other.task.networks):
            continue
        found += (
            f"{router.name} has {ANTI_SPOOFING_LABEL}=false, so it can impersonate the callers "
            f"that {restricted.name} allows"
            for router, restricted in ((spec, other), (other, spec))
            if _is_exempt(router) and restricted.is_restricted
        )
    return found


def _is_exempt(spec: ServiceSpec) -> bool:
    return spec.settings.anti_spoofing is False


def socketcall_warnings(spec: ServiceSpec) -> list[str]:
    """Return a warning if the tasks can bypass the seccomp rules for socket families."""
    warning = (
        f"{SOCKETCALL_LABEL} lets the tasks open sockets to the hypervisor (AF_VSOCK) and to the "
        "kernel's crypto API (AF_ALG): use it only for trusted 32-bit programs"
    )
    return [warning] if spec.settings.allows_socketcall else []


def trust_warnings(task: TaskSpec) -> list[str]:
    """Return a warning if a task has NET_ADMIN, and no user namespace can confine it."""
    options = task.options
    if NET_ADMIN not in granted_capabilities(options) or needs_user_namespace(options):
        return []
    names = [ALL] if ALL in options.capabilities_added else host_capabilities(options)
    cause = ", ".join(name.removeprefix("CAP_") for name in names)
    if options.network is NodeNetwork.HOST:
        cause = "the host network"
    hint = " (a confined task gets /dev/net/tun without MKNOD)" if cause == "MKNOD" else ""
    warning = (
        f"NET_ADMIN cannot be confined together with {cause}, so the task is trusted with its "
        f"node: it can change the node's network and bypass access policies{hint}"
    )
    return [warning]


def socket_warnings(task: TaskSpec) -> list[str]:
    """Return a warning if a task mounts only the socket's directory, or may not open the socket.

    Access to the API is equivalent to root, so neither case grants it implicitly.
    """
    if task.image == HOST_IMAGE and not task.user and any(map(is_engine_socket, task.mounts)):
        text = f"tasks of image {HOST_IMAGE} run as nobody, who cannot open the Docker socket"
        return [f"{text}: add `--user root` (not needed on rootless nodes)"]
    return missing_socket_warnings([it.source for it in task.mounts if it.kind is MountKind.BIND])
