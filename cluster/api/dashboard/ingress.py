"""The dashboard's rows for the ingress settings and the floating addresses (pure).

The managers do not store the holder of an address, so it is taken from the nodes' reports. These
are untrusted: as in `hivewire address ls`, only a candidate's claim to a known address counts.
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.api.dashboard.reports import NodeReport
from cluster.api.dashboard.rows import FloatingRow, Ingress, Level, NodeRow, Tables
from cluster.model.assignment import ClusterInfo
from cluster.model.floating import FloatingInfo
from cluster.model.ids import NodeId


def ingress_tables(
    info: ClusterInfo | None, nodes: Mapping[str, NodeRow], reports: Mapping[NodeId, NodeReport]
) -> Tables:
    """Return the tables `ingress` and `floating`.

    Args:
        info: The cluster information, or None if this node is not an active member.
        nodes: The rows of all nodes, by ID.
        reports: The latest report of each node that responds.
    """
    if info is None:
        return {"ingress": {}, "floating": {}}
    return {
        "ingress": {"self": Ingress(info.serves_ipv6, info.ingress_mtu)},
        "floating": {it.spec.address: _floating_row(it, nodes, reports) for it in info.floating},
    }


def _floating_row(
    floating: FloatingInfo, nodes: Mapping[str, NodeRow], reports: Mapping[NodeId, NodeReport]
) -> FloatingRow:
    spec = floating.spec
    known = [node for node in floating.candidates if node in nodes]
    up = [node for node in known if nodes[node].level != "critical"]
    claims = [
        n for n in known if n in reports and spec.address in reports[n].load.floating_addresses
    ]
    # The last report of a failed holder is still present when its successor takes over.
    holders = [node for node in claims if node in up] or claims
    level: Level = "ok"
    problem = ""
    if len(holders) > 1:
        level, problem = "critical", f"has {len(holders)} holders: check the link between them"
    elif not holders and all(node in reports for node in up):
        level, problem = "critical", f"has no holder: run `hivewire address inspect {spec.address}`"
    return FloatingRow(spec.address, level, problem, holders, spec.constraints, spec.uses_hook)
