"""Tells the operator of a new cluster what its encryption costs (pure).

The figures are those of `docs/reference/benchmarks.md`.
"""

from __future__ import annotations

from cluster.model.cluster import ENCRYPTED_PATH_PORT


def encryption_cost(port: int = ENCRYPTED_PATH_PORT) -> str:
    """Return the note for a cluster that encrypts all networks, and uses `port` for that."""
    return (
        f"traffic between nodes is encrypted with WireGuard, so allow {port}/udp between them. In "
        "benchmarks, that takes twice the CPU instructions for a request, and over 30 times as "
        "many for bulk transfer. Nodes without the kernel's WireGuard reached only 0.28 Gb/s. "
        "To do without encryption, create the cluster with --no-encrypt"
    )
