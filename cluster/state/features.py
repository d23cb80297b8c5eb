"""Keeps features of this release and nodes of release 0.2 apart (pure).

A 0.2 node ignores fields that it does not know. It would publish a restricted port to everyone, for
example, and as a manager it would drop the restriction from the replicated state.

Invariant: a cluster never has both a 0.2 node and an object that uses a feature listed here. The
API rejects such objects during an upgrade, and managers reject 0.2 nodes afterward.

Each feature is named by a noun phrase for error messages, such as `label hivewire.allow`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from cluster.model.cluster import ClusterSpec
from cluster.model.errors import FailedPreconditionError
from cluster.model.http_routing import OPTIONS
from cluster.model.labels import (
    ALLOW_LABEL,
    ANTI_SPOOFING_LABEL,
    BALANCE_LABEL,
    DURATION_LABELS,
    HTTPS_LABEL,
)
from cluster.model.network import NetworkSpec
from cluster.model.node import NodeDescription, Role, node_name, runs_release
from cluster.model.port_labels import FROM, split_port_label
from cluster.model.service import Service, ServiceSpec, publishes_sctp
from cluster.model.task import Task
from cluster.state.snapshot import Snapshot

PREVIOUS_RELEASE = "0.2"
NETWORK_CONNECT = "`network connect` and `network disconnect`"
CONTAINER_OPTIONS = "`-p`, `--ip`, `--restart`, `rename` and repeated `start` of containers"
FLOATING_ADDRESSES = "floating addresses"
LOCAL_IMAGES = "images that are in no registry"


def service_features(spec: ServiceSpec) -> Iterator[str]:
    """Yield the features of a service that the previous release does not support."""
    yield from _label_features(spec)
    if publishes_sctp(spec):
        yield "sctp ports"
    if spec.task.is_image_local:
        yield LOCAL_IMAGES
    if spec.task.generic_reservations:
        yield "generic resources"


def _label_features(spec: ServiceSpec) -> Iterator[str]:
    if f"{HTTPS_LABEL}.backend-protocol" in spec.labels:
        yield f"label {HTTPS_LABEL}.backend-protocol (the old name is {HTTPS_LABEL}.speaks)"
    for label in (ALLOW_LABEL, ANTI_SPOOFING_LABEL, BALANCE_LABEL):
        if label in spec.labels:
            yield f"label {label}"
    for label in DURATION_LABELS:
        if not {"d", "w"}.isdisjoint(spec.labels.get(label, "")):
            yield f"the units d and w in label {label}"
    for label in spec.labels:
        if label == f"{HTTPS_LABEL}.{FROM}" or split_port_label(label):
            yield f"label {label}"
    if spec.https is not None and any(":" in cidr for cidr in spec.https.balancers):
        yield f"IPv6 addresses in label {HTTPS_LABEL}.balancers"
    yield from _routing_features(spec)


def _routing_features(spec: ServiceSpec) -> Iterator[str]:
    labels = (f"{HTTPS_LABEL}.{option}" for option in OPTIONS)
    yield from (f"label {label}" for label in labels if label in spec.labels)
    if "/" in spec.labels.get(HTTPS_LABEL, ""):  # also the root path, which 0.2 cannot parse
        yield f"paths in label {HTTPS_LABEL}"


def cluster_features(spec: ClusterSpec) -> Iterator[str]:
    """Yield the cluster settings that the previous release does not support."""
    if spec.serves_ipv6:
        yield "IPv6 clients (`--ipv6-clients`)"


def network_features(spec: NetworkSpec) -> Iterator[str]:
    """Yield the features of a network that the previous release does not support."""
    if len(spec.subnets) > 1:
        yield "several subnets in one network"
    if any(subnet.aux_addresses for subnet in spec.subnets):
        yield "auxiliary addresses"
    if spec.is_dual_stack:
        yield "dual-stack networks"
    if spec.has_ingress_mtu:
        yield "the MTU option on the ingress network"


def has_ipv6_nodes(snapshot: Snapshot) -> bool:
    """Return whether the nodes have IPv6 addresses. Only managers count: workers can lie."""
    managers = [node for node in snapshot.nodes.values() if node.spec.role is Role.MANAGER]
    return bool(managers) and all(":" in node.address for node in managers)


def _stored_service_features(service: Service) -> Iterator[str]:
    yield from service_features(service.spec)
    if service.endpoint and not all(port.published_port for port in service.endpoint.ports):
        yield "host-mode ports that are chosen per task"
    if service.previous_spec is not None:  # an automatic rollback may restore it at any time
        yield from service_features(service.previous_spec)


def features_in_use(snapshot: Snapshot) -> Iterator[str]:
    """Yield the features in the cluster state that the previous release does not support."""
    if has_ipv6_nodes(snapshot):
        yield "IPv6 node addresses"
    if snapshot.cluster is not None and snapshot.cluster.floating_addresses:
        yield FLOATING_ADDRESSES
    if snapshot.image_tags or snapshot.image_copies:
        yield LOCAL_IMAGES
    for service in snapshot.services.values():
        yield from _stored_service_features(service)
    if snapshot.cluster is not None:
        yield from cluster_features(snapshot.cluster.spec)
    for network in snapshot.networks.values():
        yield from network_features(network.spec)
        if network.has_anti_spoofing:
            yield f"anti-spoofing, which network {network.spec.name} has"
    for task in snapshot.tasks.values():
        yield from _task_features(task)


def _task_features(task: Task) -> Iterator[str]:
    if task.guest is not None:
        yield "network attachments"
    if task.interfaces:
        yield NETWORK_CONNECT
    if task.container or task.status.run or task.is_run_requested:
        yield CONTAINER_OPTIONS


def is_upgraded(snapshot: Snapshot) -> bool:
    """Return whether no node runs the previous release."""
    return not any(runs_release(it.description, PREVIOUS_RELEASE) for it in snapshot.nodes.values())


def storable_description(snapshot: Snapshot, description: NodeDescription) -> NodeDescription:
    """Return a node's description without the new fields while a manager runs the previous release.

    That manager would drop them from its snapshots, and would still lack them after its upgrade.
    """
    managers = (node for node in snapshot.nodes.values() if node.spec.role is Role.MANAGER)
    if any(runs_release(node.description, PREVIOUS_RELEASE) for node in managers):
        return replace(
            description,
            has_sctp=False,
            lacks_ipv6=False,
            has_address_hook=False,
            has_haproxy=False,
            generic_resources=(),
        )
    return description


def require_upgraded(snapshot: Snapshot, features: Iterable[str]) -> None:
    """Check that all nodes support `features`. Workers count too, because they can be promoted.

    Raises:
        FailedPreconditionError: If there is a feature, and a node runs the previous release.
    """
    feature = next(iter(features), None)
    if feature is None:
        return
    for node in snapshot.nodes.values():
        if runs_release(node.description, PREVIOUS_RELEASE):
            raise FailedPreconditionError(
                f"node {node_name(node)} runs release {PREVIOUS_RELEASE}, which does not support "
                f"{feature}: finish the upgrade first"
            )


def check_node_supports(snapshot: Snapshot, description: NodeDescription) -> None:
    """Check that a node that joins or connects supports all features that the cluster uses.

    Raises:
        FailedPreconditionError: If it does not.
    """
    if runs_release(description, PREVIOUS_RELEASE):
        feature = next(features_in_use(snapshot), None)
        if feature is not None:
            raise FailedPreconditionError(
                f"node {description.hostname} runs release {description.engine_version}, which "
                f"does not support {feature}: upgrade the node first"
            )
