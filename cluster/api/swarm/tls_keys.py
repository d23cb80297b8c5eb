"""Rotates the private keys of HTTPS sites, and checks changes to the nodes that hold them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from aiohttp import web

from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.http.request import fresh_snapshot, json_response
from cluster.api.http.routes import RouteTable
from cluster.api.swarm.service_warnings import abbreviated
from cluster.control.certificates.tls_nodes import terminates_tls
from cluster.model.errors import FailedPreconditionError
from cluster.model.https.settings import LABEL, Https
from cluster.model.node import Availability, NodeState, node_name
from cluster.model.service import ServiceSpec
from cluster.state.changes import PutCertificate
from cluster.state.snapshot import Snapshot

routes = RouteTable()


@routes.post("/hivewire/tls-keys/rotate")
async def rotate(backend: ClusterStore, _request: web.Request) -> web.Response:
    """Replace the private keys of all ACME certificates by scheduling their immediate renewal.

    Every renewal generates a new key. An unused certificate is renewed only when a service uses
    it again.
    """
    snapshot = await fresh_snapshot(backend)
    for key in sorted(snapshot.certificates):
        if (current := backend.snapshot().certificates.get(key)) is not None:
            due = replace(current, renew_at=0.0, retry_at=0.0, order=None)
            await backend.propose([PutCertificate(due, expect=current.meta.version)])
    sites = _sites(snapshot)
    names = sorted({name for site in sites if site.is_automatic for name in site.names})
    return json_response({"Names": names, "Warnings": _secret_warnings(sites)})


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
    if _sites(after) and can_run_tasks and _has_tls_node(before) and not _has_tls_node(after):
        raise FailedPreconditionError(
            "no node would be left to terminate TLS: label another node so that it matches "
            "the cluster's TLS constraints, or change them with `hivewire swarm update "
            "--tls-constraint`"
        )


def node_removal_warnings(snapshot: Snapshot) -> list[str]:
    """Return advice on rotating the TLS keys that a removed node may have held at any time."""
    sites = _sites(snapshot)
    advice = _secret_warnings(sites)
    if any(site.is_automatic for site in sites):
        advice.append("run `hivewire swarm rotate-tls-keys` to replace the ACME keys")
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
        is_published = any(
            (port.protocol, port.target_port) == ("tcp", https.port) for port in spec.ports
        )
        if is_published and (https.sources or https.client_ca):
            warnings.append(
                f"service {spec.name} also publishes its port {https.port}, where "
                f"{LABEL}.client-ca and {LABEL}.from do not apply"
            )
    return warnings


def _secret_warnings(sites: list[Https]) -> list[str]:
    secrets = ", ".join(sorted({site.secret for site in sites if site.secret}))
    return [f"replace the TLS keys in these secrets manually: {secrets}"] if secrets else []


def _sites(snapshot: Snapshot) -> list[Https]:
    found = (service.spec.https for service in snapshot.services.values())
    return [https for https in found if https is not None and not https.is_passthrough]


def _has_tls_node(snapshot: Snapshot) -> bool:
    live = (node for node in snapshot.nodes.values() if node.state is not NodeState.DOWN)
    return any(terminates_tls(node, snapshot) for node in live)
