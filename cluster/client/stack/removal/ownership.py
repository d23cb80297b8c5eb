"""Decides which volumes `stack rm --volumes` deletes (pure).

The record that a volume is a stack's is its label `STACK_LABEL`. A node sets that label when it
creates the volume for one of the stack's tasks, and removes it when the volume becomes external or
another stack mounts it (`cluster.volumes.ownership`). It therefore outlives the stack's services.

Invariants:
- A name alone, even with the stack's prefix, never selects a volume.
- Nor does the label alone, which releases up to 0.6 have also left on copies and shared volumes.
- All copies of a volume are kept if one of them is not the stack's, or has another user.

Source: `docs/design/volumes.md`.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

from cluster.client.compose.fields import MOUNTS
from cluster.client.terminal.object_names import bound_service, release_command
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.label_names import STACK_LABEL
from cluster.model.syntax.text import printable
from cluster.model.volume import RESTORED

_SERVICE_NAME_LABEL = "com.docker.swarm.service.name"


@dataclass(frozen=True, slots=True)
class VolumeCopy:
    """A volume on one node. Several nodes can have one with the same name."""

    name: str
    node_id: str
    node_name: str
    created_at: str
    """Tells it from a volume that replaces it while the user reads the list."""

    def __str__(self) -> str:
        return printable(f"{self.name} on node {self.node_name}")


@dataclass(frozen=True, slots=True)
class NodeListing:
    """One node's untrusted answers, in the API's JSON."""

    node_id: str
    node_name: str
    volumes: Sequence[JsonObject] = ()
    containers: Sequence[JsonObject] = ()
    """Includes the stopped ones."""
    error: str = ""
    """The reason why the node has not answered, or empty if it has."""


@dataclass(frozen=True, slots=True)
class ClusterVolumes:
    """The volumes of the whole cluster, and everything that can use them."""

    nodes: Sequence[NodeListing]
    services: Sequence[JsonObject]
    bindings: Sequence[JsonObject]


@dataclass(frozen=True, slots=True)
class VolumePlan:
    """The decision to delete or keep each volume that a stack has created or used."""

    deletions: Sequence[VolumeCopy] = ()
    kept: dict[str, str] = field(default_factory=dict)
    """The reason for keeping each of the others, by name."""
    unchecked: Sequence[str] = ()
    """A message for each node that has not answered, and may have further volumes."""


def plan_volumes(stack: str, services: Sequence[JsonObject], survey: ClusterVolumes) -> VolumePlan:
    """Decide about a stack's volumes.

    Args:
        stack: Name of the stack.
        services: Its services before the removal. There are none after a plain `stack rm`.
        survey: The current state of the cluster.
    """
    others = [it for it in survey.services if it.fields("Spec.Labels").get(STACK_LABEL) != stack]
    other_names = {it.text("Spec.Name") for it in others}
    # The prefix selects these only for messages, so it does no harm if it is another stack's.
    bindings = [
        binding
        for binding in survey.bindings
        if binding.text("Owner").startswith(f"{stack}_")
        and bound_service(binding) not in other_names
    ]
    labeled, unlabeled = _split_by_label(stack, survey)
    mounts = [mount for service in services for mount in _volume_mounts(service)]
    used = {it.text("Source") for it in mounts} | {it.text("Name") for it in bindings}
    concerned = used | {it.name for it in labeled}

    # Of several reasons for one volume, the last is shown.
    reasons = dict(_lost_with_their_nodes(bindings, labeled))
    reasons.update(_doubtful_labels(stack, labeled, used, survey))
    for copy in unlabeled:
        reasons[copy.name] = f"node {copy.node_name} has no record that it belongs to this stack"
    for volume, user in _other_users(others, survey):
        reasons[volume] = f"{user} uses it"
    for mount in mounts:
        if mount.fields("VolumeOptions.Labels").get(STACK_LABEL) != stack:
            reasons[mount.text("Source")] = "it is external"
    earlier = dict(_replaced_by_restores(unlabeled, concerned))
    reasons.update(earlier)
    kept = sorted((concerned | earlier.keys()) & reasons.keys())
    return VolumePlan(
        deletions=sorted((it for it in labeled if it.name not in reasons), key=str),
        kept={printable(name): printable(reasons[name]) for name in kept},
        unchecked=[_unchecked(node, bindings) for node in survey.nodes if node.error],
    )


def _split_by_label(
    stack: str, survey: ClusterVolumes
) -> tuple[list[VolumeCopy], list[VolumeCopy]]:
    """Return the volumes that have the stack's label, and all others."""
    labeled: list[VolumeCopy] = []
    unlabeled: list[VolumeCopy] = []
    for node in survey.nodes:
        for volume in node.volumes:
            name, created_at = volume.text("Name"), volume.text("CreatedAt")
            group = labeled if volume.fields("Labels").get(STACK_LABEL) == stack else unlabeled
            group.append(VolumeCopy(name, node.node_id, node.node_name, created_at))
    return labeled, unlabeled


def _doubtful_labels(
    stack: str, labeled: Sequence[VolumeCopy], used: Collection[str], survey: ClusterVolumes
) -> Iterator[tuple[str, str]]:
    """Yield the name and a note for each volume that may hold other data than its label says.

    Args:
        stack: Name of the stack.
        labeled: The volumes with the stack's label.
        used: The volumes that the stack's services mount, or to which its replicas are bound.
        survey: The current state of the cluster.
    """
    unused = {it.name for it in labeled}.difference(used)
    for name in unused:
        if not name.startswith(f"{stack}_"):
            yield name, "it has the stack's label, but may be a copy of one of its volumes"
    for binding in survey.bindings:
        name, service = binding.text("Name"), bound_service(binding)
        is_real = not service.startswith("(")  # unlike the placeholder `RESTORED`
        if service == RESTORED and name in unused:
            yield name, "it was restored, and the stack has not used it"
        elif is_real and not service.startswith(f"{stack}_"):
            yield name, f"it holds the data of service {service}"


def _replaced_by_restores(
    unlabeled: Sequence[VolumeCopy], concerned: Collection[str]
) -> Iterator[tuple[str, str]]:
    """Yield the name and a note for each earlier copy that `volume restore` has set aside."""
    for copy in unlabeled:
        original = copy.name.rpartition("-before-")[0]
        if original in concerned and copy.name not in concerned:
            yield copy.name, f"it holds the data of {original} from before a restore"


def _lost_with_their_nodes(
    bindings: Sequence[JsonObject], labeled: Sequence[VolumeCopy]
) -> Iterator[tuple[str, str]]:
    """Yield the name and a note for each volume that exists only on a node that was removed."""
    existing = {it.name for it in labeled}
    for binding in bindings:
        name = binding.text("Name")
        if binding.text("NodeState") == "removed" and name not in existing:
            remedy = f"To give up its data, run `{release_command(binding)}`"
            yield name, f"it is bound to node {binding.text('Node')}, which was removed. {remedy}"


def _other_users(others: Sequence[JsonObject], survey: ClusterVolumes) -> Iterator[tuple[str, str]]:
    """Yield a volume and its user, for each use by a container or by one of the `others`.

    A service's spec shows its volumes even if it has no task. If their names are templates, its
    bindings and containers show the results.
    """
    other_names = {it.text("Spec.Name") for it in others}
    for service in others:
        for mount in _volume_mounts(service):
            yield mount.text("Source"), f"service {service.text('Spec.Name')}"
    for binding in survey.bindings:
        if bound_service(binding) in other_names:
            yield binding.text("Name"), f"service {bound_service(binding)}"
    for node in survey.nodes:
        for container in node.containers:
            service_name = str(container.fields("Labels").get(_SERVICE_NAME_LABEL, ""))
            if not service_name:
                name = "".join(container.texts("Names")[:1]).removeprefix("/")
                user = f"container {name} on node {node.node_name}"
            elif service_name in other_names:
                user = f"service {service_name}"
            else:
                continue  # it is a task of this stack, or of a service that was removed
            yield from ((it.text("Name"), user) for it in container.items("Mounts"))


def _unchecked(node: NodeListing, bindings: Sequence[JsonObject]) -> str:
    """Return the failure for a node that has not answered."""
    bound = {it.text("Name") for it in bindings if it.text("NodeID") == node.node_id}
    names = ", ".join(sorted(name for name in bound if "/" not in name))  # not host paths
    subject = f"remove {names} and any other volumes" if names else "look for volumes"
    return (
        f"failed to {subject} on node {node.node_name}: {node.error}. Run this command again when "
        "the node responds"
    )


def _volume_mounts(service: JsonObject) -> list[JsonObject]:
    mounts = service.at("Spec").items(MOUNTS)
    return [it for it in mounts if it.text("Type") == "volume" and it.text("Source")]
