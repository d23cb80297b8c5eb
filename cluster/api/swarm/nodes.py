"""Handles `/nodes`: listing, updating and removing cluster nodes."""

import logging
from dataclasses import replace

from aiohttp import web

from cluster.aio.fault_barrier import FaultBarrier
from cluster.api.admission.tls_checks import (
    admission_warnings,
    check_tls_node_remains,
)
from cluster.api.admission.volume_checks import (
    bound_volume_warnings,
    check_unforced_removal,
)
from cluster.api.backend.cluster_store import ClusterStore, RaftView, Reachability
from cluster.api.backend.interfaces import StoreAndLocal
from cluster.api.backend.problems import observe
from cluster.api.docker_json.node import node_view, read_node_spec
from cluster.api.http.filters import Filters, read_filters_untrusted
from cluster.api.http.lookup import find_node
from cluster.api.http.request import (
    check_version,
    commit,
    fresh_snapshot,
    json_response,
    query_flag,
    query_version,
    read_body_untrusted,
    require_cluster,
)
from cluster.api.http.routes import PerServer, RouteTable
from cluster.api.swarm.tls_info import node_tls_info
from cluster.api.swarm.tls_keys import rotate_after_removal
from cluster.control.certificates.tls_nodes import terminates_tls
from cluster.control.problems import find_problems
from cluster.formats.engine_api.request_keys import NODE_SPEC, unknown_key_warnings
from cluster.model.errors import FailedPreconditionError
from cluster.model.ids import NodeId
from cluster.model.labels import VOLUMES_MISSING_LABEL
from cluster.model.node import (
    Availability,
    Node,
    NodeSpec,
    NodeState,
    Role,
    node_name,
)
from cluster.model.problems import Problem, by_object
from cluster.state.changes import DeleteNode, PutNode
from cluster.state.snapshot import Snapshot
from cluster.store.committer import Decision

logger = logging.getLogger(__name__)

_FILTERS = frozenset({"id", "label", "node.label", "membership", "name", "role"})

_BARRIER = PerServer(lambda: FaultBarrier("nodes"))
routes = RouteTable()


@routes.get("/nodes")
async def list_nodes(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Handle `GET /nodes`: list the nodes that match the filters."""
    filters = read_filters_untrusted(request.query.get("filters", ""), _FILTERS)
    snapshot = await fresh_snapshot(backend)
    cluster = require_cluster(snapshot)
    raft, problems = backend.raft_view(), _problems(backend, snapshot)
    return json_response(
        _BARRIER.of(request).map(
            lambda node: node_view(
                node, raft, node_tls_info(cluster, node.description), problems.get(node.id, ())
            ),
            (node for _, node in sorted(snapshot.nodes.items()) if _matches(node, filters)),
        )
    )


@routes.get("/nodes/{id}")
async def inspect(backend: StoreAndLocal, request: web.Request) -> web.Response:
    """Handle `GET /nodes/{id}`: return one node."""
    snapshot = await fresh_snapshot(backend)
    node = find_node(snapshot, request.match_info["id"])
    tls = node_tls_info(require_cluster(snapshot), node.description)
    problems = _problems(backend, snapshot).get(node.id, ())
    view = node_view(node, backend.raft_view(), tls, problems)
    if images := _sole_images(snapshot, node):
        view["SoleImages"] = images
    return json_response(view)


@routes.post("/nodes/{id}/update")
async def update(backend: ClusterStore, request: web.Request) -> web.Response:
    """Handle `POST /nodes/{id}/update`: change a node's name, labels, availability or role."""
    version = query_version(request, "node")
    body = await read_body_untrusted(request)

    def decide(snapshot: Snapshot) -> Decision[tuple[Snapshot, Node]]:
        node = find_node(snapshot, request.match_info["id"])
        check_version(node.meta, version)
        spec = read_node_spec(body, node.spec)
        change = node_change(snapshot, node, spec, backend.now())
        if node.spec.role is Role.MANAGER and spec.role is Role.WORKER:
            check_demotion(snapshot, backend.raft_view(), node.id)
        return [change], (snapshot, change.node)

    snapshot, changed = await commit(backend, decide)
    node = snapshot.nodes[changed.id]
    nodes = {**snapshot.nodes, node.id: changed}
    warnings = unknown_key_warnings(body, NODE_SPEC)
    if terminates_tls(node, snapshot) and not terminates_tls(changed, snapshot):
        specs = (it.spec for it in snapshot.services.values())
        warnings += admission_warnings(specs, replace(snapshot, nodes=nodes))
    if changed.spec.availability is Availability.DRAIN:
        consequence = "a drain does not move or stop their tasks"
        for warning in bound_volume_warnings(snapshot, node, consequence):
            warnings.append(warning)
            # The Docker CLI ignores the response body.
            logger.warning("node drained: node=%s advice=%s", node.id, warning)
    return json_response({"Warnings": warnings}) if warnings else web.Response()


def node_change(snapshot: Snapshot, node: Node, spec: NodeSpec, now: float) -> PutNode:
    """Return the change that gives a node a new spec at Unix time `now`.

    Raises:
        FailedPreconditionError: If no node would be left to terminate TLS.
    """
    spec = _with_restore_guard(spec, node.spec)
    changed = replace(node, spec=spec, meta=replace(node.meta, updated_at=now))
    check_tls_node_remains(snapshot, replace(snapshot, nodes={**snapshot.nodes, node.id: changed}))
    return PutNode(changed, expect=node.meta.version)


@routes.delete("/nodes/{id}")
async def delete(backend: ClusterStore, request: web.Request) -> web.Response:
    """Handle `DELETE /nodes/{id}`: remove a node from the cluster.

    Without `force`, the node must be down and must not be a Raft member. With `force`, any
    worker and any manager that is down can be removed.

    Raises:
        FailedPreconditionError: If these conditions are not met, or the removal would endanger
            the quorum, a local image or the data of a stateful service.
    """
    snapshot, node = await commit(backend, lambda it: _decide_removal(backend, request, it))
    warnings = await rotate_after_removal(backend) + bound_volume_warnings(
        snapshot,
        node,
        "their tasks stay pending until you run `hivewire stack restore STACK <FILE` or "
        f"`hivewire volume restore VOLUME --node NODE --from {node.id} <FILE` with an export, or "
        f"`hivewire volume release VOLUME --node {node.id}` to start with an empty volume",
    )
    for warning in warnings:  # the Docker CLI ignores the response body
        logger.warning("node removed: node=%s advice=%s", node.id, warning)
    return json_response({"Warnings": warnings}) if warnings else web.Response()


def _decide_removal(
    backend: ClusterStore, request: web.Request, snapshot: Snapshot
) -> Decision[tuple[Snapshot, Node]]:
    """Check a removal, and return its change, the state before it and the node."""
    node = find_node(snapshot, request.match_info["id"])
    raft, is_forced = backend.raft_view(), query_flag(request, "force")
    if node.spec.role is Role.MANAGER and node.id in raft.reachability:
        if node.state is not NodeState.DOWN or not is_forced:
            raise FailedPreconditionError(
                f"node {node.id} is a cluster manager and is a member of the raft cluster. It "
                "must be demoted to worker before removal. If its host is gone for good, wait "
                "until `hivewire node ls` shows it as Down, and remove it with --force"
            )
        check_demotion(snapshot, raft, node.id)
    if node.state is not NodeState.DOWN and not is_forced:
        raise FailedPreconditionError(f"node {node.id} is not down and can't be removed")
    if not is_forced:
        check_unforced_removal(snapshot, node)
        _check_image_copies(snapshot, node)
    # The node may return and start tasks before the commit. A forced removal expects no version,
    # or a compromised node could evade it by changing its description.
    expect = None if is_forced else node.meta.version
    return [DeleteNode(node.id, expect, timestamp=backend.now())], (snapshot, node)


def _sole_images(snapshot: Snapshot, node: Node) -> list[str]:
    """Return the local images of services and stack releases that no other node has."""
    # The leader takes a moment to forget the copies of a node that was just removed.
    sole = (
        copies
        for copies in snapshot.image_copies.values()
        if snapshot.nodes.keys() & copies.confirmed == {node.id}
    )
    return sorted({it.image.partition("@")[0] for it in sole})


def _check_image_copies(snapshot: Snapshot, node: Node) -> None:
    """Refuse to remove the only node that has a local image."""
    if images := _sole_images(snapshot, node):
        raise FailedPreconditionError(
            f"node {node_name(node)} has the only copy of the images {', '.join(images)}. Start it "
            "so that another node can fetch them, or use --force and load them again"
        )


def _with_restore_guard(new: NodeSpec, old: NodeSpec) -> NodeSpec:
    """Keep a restored node's label until it is activated, even if a client replaces all labels."""
    if VOLUMES_MISSING_LABEL not in old.labels:
        return new
    labels = {**new.labels, VOLUMES_MISSING_LABEL: "true"}
    if new.availability is Availability.ACTIVE:
        del labels[VOLUMES_MISSING_LABEL]
    return replace(new, labels=labels)


def check_demotion(snapshot: Snapshot, raft: RaftView, node: NodeId) -> None:
    """Check that the cluster keeps its Raft quorum without one of its managers.

    Args:
        snapshot: The cluster state.
        raft: The Raft members and their reachability.
        node: The manager to be demoted or removed.

    Raises:
        FailedPreconditionError: With Swarm's message, if it is the last manager, or no majority of
            the remaining managers is reachable.
    """
    others = {
        i: reachability
        for i, reachability in raft.reachability.items()
        if i != node and i in snapshot.nodes and snapshot.nodes[i].spec.role is Role.MANAGER
    }
    if not others:
        raise FailedPreconditionError("attempting to demote the last manager of the swarm")
    reachable = sum(r is Reachability.REACHABLE for r in others.values())
    if reachable <= len(others) // 2:
        raise FailedPreconditionError(
            "can't remove member from the raft: this would result in a loss of quorum"
        )


def _problems(backend: StoreAndLocal, snapshot: Snapshot) -> dict[str, list[Problem]]:
    return by_object(find_problems(snapshot, observe(backend, snapshot), of_services=False))


def _matches(node: Node, filters: Filters) -> bool:
    return (
        filters.prefix("id", node.id)
        and filters.prefix("name", node_name(node))
        and filters.exact("role", node.spec.role.value)
        and filters.exact("membership", "accepted")
        and filters.labels("label", node.description.engine_labels)
        and filters.labels("node.label", node.spec.labels)
    )
