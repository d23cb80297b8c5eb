"""All replicated objects at one Raft index (pure)."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, compress, filterfalse
from operator import is_not
from typing import Annotated

from cluster.model.cluster import Cluster
from cluster.model.https.acme_certificate import AcmeCertificate
from cluster.model.https.settings import PRIVATE_PEERS
from cluster.model.ids import FileId, NetworkId, NodeId, ServiceId
from cluster.model.local_image import ImageCopies, ImageTag
from cluster.model.network import Network
from cluster.model.node import Node, RemovedNode, Role
from cluster.model.restore import STACK_RESTORES, Restore
from cluster.model.secret_config import SecretOrConfig
from cluster.model.service import Service
from cluster.model.volume import VolumeBinding, VolumeMove
from cluster.state.changes import PREMISES, RELEASED_VIPS, SERIAL_REQUESTS
from cluster.state.released_vips import ReleasedVip
from cluster.state.tasks import Tasks, tasks_of


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The complete replicated state at one Raft index. Its tables must never be modified."""

    index: int = 0
    """Raft index of the last transaction that was applied."""
    level: int = 0
    """The protocol level (see `cluster.model.protocol_level`). 0 before the first node."""
    cluster: Cluster | None = None
    nodes: dict[NodeId, Node] = field(default_factory=dict)
    networks: dict[NetworkId, Network] = field(default_factory=dict)
    services: dict[ServiceId, Service] = field(default_factory=dict)
    tasks: Tasks = field(default_factory=partial(tasks_of, ()))
    files: dict[FileId, SecretOrConfig] = field(default_factory=dict)
    """All secrets and configs, by ID."""
    removed: dict[NodeId, RemovedNode] = field(default_factory=dict)
    """Records of removed nodes, oldest first. At most `REMOVED_NODES_MAX` are kept."""
    certificates: dict[str, AcmeCertificate] = field(default_factory=dict)
    """ACME certificates for HTTPS hostnames, by hostname."""
    volumes: dict[str, dict[str, VolumeBinding]] = field(default_factory=dict)
    """Records of which node stores each replica's local volume, as {volume: {replica: record}}.

    The replica key is `VolumeBinding.owner`, such as `db.1`.
    """
    moves: dict[str, VolumeMove] = field(default_factory=dict)
    """Volume moves in progress, by ID."""
    stale_copies: dict[str, dict[NodeId, NodeId]] = field(default_factory=dict)
    """The outdated copies that were left behind when volumes were moved between nodes.

    The layout is {volume name: {node with the outdated copy: node with the current data}}.
    """
    image_tags: dict[str, ImageTag] = field(default_factory=dict)
    """The tags of images that were loaded on managers, by fully qualified reference."""
    image_copies: dict[str, ImageCopies] = field(default_factory=dict)
    """The copies of the local images that services use, by digest."""
    volume_versions: Annotated[dict[str, int], PREMISES] = field(default_factory=dict)
    """The Raft index at which the latest move or restore of each volume began."""
    specs_version: Annotated[int, SERIAL_REQUESTS] = 0
    """Increases with each change for which `cluster.state.premises.writes_specs` holds."""
    client_peers: Annotated[tuple[str, ...], PRIVATE_PEERS] = ()
    """The hostnames whose tasks see their clients' addresses (see `cluster.state.peers`)."""
    turns: Annotated[tuple[NodeId, ...], SERIAL_REQUESTS] = ()
    """The managers that wait to commit requests, in order (see `cluster.store.turns`)."""
    released_vips: Annotated[tuple[ReleasedVip, ...], RELEASED_VIPS] = ()
    """The VIPs that services have given up, oldest first."""
    restores: Annotated[dict[str, Restore], STACK_RESTORES] = field(default_factory=dict)
    """The stack restores in progress, and those that have ended since the last began, by ID."""


def differing[K](before: Mapping[K, object], after: Mapping[K, object]) -> dict[K, None]:
    """Return the keys whose values were added, replaced or removed, comparing by identity.

    Returns:
        An ordered set: added and replaced keys in the order of `after`, then removed keys.
    """
    if before is after:
        return {}
    if list(before) == list(after):  # the usual case needs no lookups
        return dict.fromkeys(
            compress(after, map(is_not, after.values(), before.values(), strict=False))
        )
    changed = compress(after, map(is_not, after.values(), map(before.get, after), strict=False))
    return dict.fromkeys(chain(changed, filterfalse(after.__contains__, before)))


def has_ipv6_nodes(snapshot: Snapshot) -> bool:
    """Return whether the nodes have IPv6 addresses. Only managers count: workers can lie."""
    managers = [node for node in snapshot.nodes.values() if node.spec.role is Role.MANAGER]
    return bool(managers) and all(":" in node.address for node in managers)
