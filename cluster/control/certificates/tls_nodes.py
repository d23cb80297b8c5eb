"""Selects the nodes that terminate TLS, and therefore receive HTTPS private keys (pure).

Invariant: the selection depends only on attributes that managers control. A worker reports its own
hostname, address, platform and engine labels, and could obtain the keys by changing them.
"""

from __future__ import annotations

from cluster.control.constraints import meets, parse_constraints
from cluster.model.errors import InvalidArgumentError
from cluster.model.node import Availability, Node, NodeState
from cluster.state.snapshot import Snapshot

CONSTRAINTS_MAX = 16


def terminates_tls(node: Node, snapshot: Snapshot) -> bool:
    """Return whether a node may terminate HTTPS connections, and so receives the private keys.

    The node must meet the placement constraints in `ClusterSpec.tls_constraints`. Drained nodes are
    excluded.
    """
    constraints = snapshot.cluster.spec.tls_constraints if snapshot.cluster else ()
    return node.spec.availability is not Availability.DRAIN and meets(node, constraints)


def nodes_without_haproxy(snapshot: Snapshot) -> list[Node]:
    """Return the nodes that terminate TLS but cannot route requests. DOWN nodes are omitted."""
    return [
        node
        for node in snapshot.nodes.values()
        if not node.description.has_haproxy
        and node.state is not NodeState.DOWN
        and terminates_tls(node, snapshot)
    ]


def validate_tls_constraints(texts: tuple[str, ...]) -> None:
    """Validate the placement constraints that select the nodes which terminate TLS.

    Raises:
        InvalidArgumentError: If there are too many constraints, or if one is malformed or uses an
            attribute that a worker can change.
    """
    if len(texts) > CONSTRAINTS_MAX:
        raise InvalidArgumentError(f"invalid TLS constraints: expected at most {CONSTRAINTS_MAX}")
    for constraint in parse_constraints(texts):
        key = constraint.key.lower()
        is_label = key.startswith("node.labels.") and key != "node.labels."
        if not is_label and key not in ("node.id", "node.role"):
            raise InvalidArgumentError(
                f"invalid TLS constraint key '{constraint.key}': expected node.id, node.role or "
                "node.labels.NAME, which a worker cannot change"
            )
        if key == "node.role" and constraint.value.lower() not in ("manager", "worker"):
            raise InvalidArgumentError(
                f"invalid node.role '{constraint.value}': expected manager or worker"
            )
