"""Checks that the nodes and networks provide what the services' settings need (pure)."""

from __future__ import annotations

from collections.abc import Iterator

from cluster.model.access import cleartext_warnings
from cluster.model.node import Finding, Severity
from cluster.state.snapshot import Snapshot


def diagnose_policies(hostname: str, snapshot: Snapshot) -> Iterator[Finding]:
    """Yield a warning for each restriction of a service that an unencrypted network weakens."""
    for service in snapshot.services.values():
        for text in cleartext_warnings(service.spec, snapshot.networks.values()):
            yield Finding(hostname, "policy", Severity.WARNING, text)
