"""Checks that the nodes and networks provide what the services' settings need (pure)."""

from __future__ import annotations

from collections.abc import Iterator

from cluster.model.access import cleartext_warnings
from cluster.model.assignment import ClusterInfo
from cluster.model.node import Finding, NodeState, Severity
from cluster.state.snapshot import Snapshot
from dataplane.haproxy.program import INSTALL_COMMAND


def diagnose_haproxy(info: ClusterInfo) -> Iterator[Finding]:
    """Yield a finding for each node that would serve a hostname with HAProxy, but lacks it."""
    routed = [it for it in info.https if it.routing is not None]
    if not routed:
        return
    nodes = [it for it in info.nodes if it.terminates_tls and it.state is not NodeState.DOWN]
    name = routed[0].names[0]
    if any(node.has_haproxy for node in nodes):
        severity, effect = Severity.WARNING, f"connections for {name} are forwarded to other nodes"
    else:
        severity, effect = Severity.ERROR, f"{name} is not served"
    text = f"HAProxy is missing, so {effect}: run {INSTALL_COMMAND} on that node"
    for node in nodes:
        if not node.has_haproxy:
            yield Finding(node.hostname, "haproxy", severity, text)


def diagnose_policies(hostname: str, snapshot: Snapshot) -> Iterator[Finding]:
    """Yield a warning for each restriction of a service that an unencrypted network weakens."""
    for service in snapshot.services.values():
        for text in cleartext_warnings(service.spec, snapshot.networks.values()):
            yield Finding(hostname, "policy", Severity.WARNING, text)
