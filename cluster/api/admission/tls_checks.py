"""Checks changes to the nodes that terminate TLS, and therefore hold private keys."""

from collections.abc import Iterable

from cluster.api.admission.service_warnings import abbreviated
from cluster.control.certificates.tls_nodes import terminates_tls
from cluster.model.errors import FailedPreconditionError
from cluster.model.https.settings import LABEL, Https
from cluster.model.node import Availability, NodeState, node_name
from cluster.model.service import ServiceSpec, each_port
from cluster.state.snapshot import Snapshot


def check_tls_node_remains(before: Snapshot, after: Snapshot) -> None:
    """Check that at least one node can still terminate TLS for HTTPS services after an update.

    The update changes either a node or the constraints that select the nodes that terminate TLS.
    Draining every node is allowed, because that stops the services anyway.

    Raises:
        FailedPreconditionError: If the update excludes the last live node that terminates TLS.
    """
    can_run_tasks = any(
        node.state is not NodeState.DOWN and node.spec.availability is not Availability.DRAIN
        for node in after.nodes.values()
    )
    if (
        terminated_sites(after)
        and can_run_tasks
        and _has_tls_node(before)
        and not _has_tls_node(after)
    ):
        raise FailedPreconditionError(
            "no node would be left to terminate TLS: label another node so that it matches the "
            "cluster's TLS constraints, or change them with `hivewire swarm update "
            "--tls-constraint CONSTRAINT`"
        )


def node_removal_warnings(snapshot: Snapshot) -> list[str]:
    """Name the TLS keys that a removed node may have held, and that the cluster cannot replace."""
    advice = manual_key_warnings(terminated_sites(snapshot))
    return [f"if the node is untrusted and has ever held TLS keys, {text}" for text in advice]


def admission_warnings(specs: Iterable[ServiceSpec], snapshot: Snapshot) -> list[str]:
    """Warn about nodes that cannot serve restricted hostnames, and about published backends."""
    nodes = (it for it in snapshot.nodes.values() if not terminates_tls(it, snapshot))
    forwarding = abbreviated([node_name(it) for it in nodes])
    warnings: list[str] = []
    for spec, https in ((it, it.https) for it in specs if it.https is not None):
        if https.sources and forwarding:
            warnings.append(
                f"service {spec.name} has {LABEL}.from, and denies all clients that connect "
                f"through a node that does not terminate TLS ({forwarding}): direct them to the "
                "other nodes"
            )
        warnings += bypass_messages(spec)
    return warnings


def bypass_messages(spec: ServiceSpec) -> list[str]:
    """Name each unrestricted published port that leads past the client checks of the proxy.

    A request must not add one. Only the stored specs of earlier releases have them.
    """
    https = spec.https
    if https is None or not (https.sources or https.client_ca):
        return []
    return [
        f"service {spec.name} also publishes its port {https.port}, where {LABEL}.client-ca and "
        f"{LABEL}.from do not apply: unpublish it and set {LABEL}.port={https.port}, or list its "
        f"clients in the label hivewire.port.{port.published_port or 'PORT'}.from"
        for port in each_port(spec.ports)
        if (port.protocol, port.target_port) == ("tcp", https.port)
        and not port.access.is_restricted
    ]


def manual_key_warnings(sites: list[Https]) -> list[str]:
    """Return a warning that lists the secrets whose TLS keys only their owner can replace."""
    secrets = ", ".join(sorted({site.secret for site in sites if site.secret}))
    return [f"replace the TLS keys in these secrets manually: {secrets}"] if secrets else []


def terminated_sites(snapshot: Snapshot) -> list[Https]:
    """Return the HTTPS settings of the services for which the nodes terminate TLS."""
    found = (service.spec.https for service in snapshot.services.values())
    return [https for https in found if https is not None and not https.is_passthrough]


def _has_tls_node(snapshot: Snapshot) -> bool:
    live = (node for node in snapshot.nodes.values() if node.state is not NodeState.DOWN)
    return any(terminates_tls(node, snapshot) for node in live)
