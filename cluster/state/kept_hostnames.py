"""Decides the default hostname of a replica that is bound to its data (pure).

Programs such as RabbitMQ name their files after the hostname. Under another one, they start empty
beside their data. The hostname is therefore recorded in the replica's volume bindings, and follows
the data to a renamed service, and through an export.

An *owner* is the name of a replica, such as `shop_db.1` (`VolumeBinding.owner`).

Source: `docs/design/volumes.md`.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from hashlib import sha256

from cluster.model.ids import NodeId
from cluster.model.task import SHORT_ID_LENGTH, Task
from cluster.model.volume import RESTORED, VolumeBinding, VolumeMove
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import all_bindings, bindings_of, service_settings

type OwnerHostnames = Sequence[tuple[str, str]]
"""Pairs of an owner and its hostname."""


def keeps_hostname(snapshot: Snapshot, task: Task) -> bool:
    """Return whether the bindings of a task, if it has any, determine its default hostname.

    Unlike `keeps_identity`, this includes global services, which would lose the same data.
    """
    settings = service_settings(snapshot, task)
    # Tasks that share a volume overlap in an update, and may tell their files apart by hostname.
    # A derived job binds on behalf of its parent, but must not answer for it.
    return not settings.shares_volumes and not settings.job_of


class HostnameChooser:
    """Chooses the hostnames of the tasks that one scheduler pass assigns."""

    def __init__(
        self, snapshot: Snapshot, added: Mapping[str, Mapping[str, VolumeBinding]]
    ) -> None:
        """Create a chooser.

        Args:
            snapshot: The cluster state.
            added: The bindings that are not in `snapshot` yet, by volume and owner. The scheduler
                extends them as it assigns tasks.
        """
        self._snapshot = snapshot
        self._added = added

    def choose(self, bindings: Sequence[VolumeBinding]) -> str:
        """Return the hostname of the replica that is about to get these bindings, at least one."""
        first = bindings[0]
        for binding in bindings:
            for other in self._at_same_copy(binding):
                if other.owner == binding.owner and other.hostname:
                    return other.hostname
        for binding in bindings:
            if inherited := self._inherited(binding):
                return inherited
        return self._earlier.get(first.owner) or _first_hostname(first)

    def _at_same_copy(self, binding: VolumeBinding) -> list[VolumeBinding]:
        """Return the current bindings of the same volume on the same node."""
        stored = self._snapshot.volumes.get(binding.volume, {})
        merged = {**stored, **self._added.get(binding.volume, {})}
        return [it for it in merged.values() if it.node == binding.node and not it.is_released]

    def _inherited(self, binding: VolumeBinding) -> str:
        """Return the hostname under which a removed service or an export has left the data."""
        former: list[tuple[str, str]] = []
        taken: set[str] = set()
        for other in self._at_same_copy(binding):
            if other.service in self._service_names:
                taken.add(other.hostname)
            else:
                former += _hostnames_in(other)
        return inherited_hostname(binding.owner, former, taken)

    @cached_property
    def _service_names(self) -> set[str]:
        return {service.spec.name for service in self._snapshot.services.values()}

    @cached_property
    def _earlier(self) -> dict[str, str]:
        """The hostname of each owner, even if it has since replaced or released its volumes."""
        recorded = (it for owners in self._snapshot.volumes.values() for it in owners.values())
        released_first = sorted(recorded, key=lambda it: not it.is_released)
        return {it.owner: it.hostname for it in released_first if it.hostname}


def inherited_hostname(owner: str, former: OwnerHostnames, taken: Collection[str]) -> str:
    """Return the hostname that a replica takes over with a volume, or "" if none is clearly its.

    Args:
        owner: The replica.
        former: The replicas that have written the volume's data.
        taken: Hostnames of the volume's other current replicas. Only a namesake gets one of these.
    """
    free = [(name, hostname) for name, hostname in former if hostname not in taken]
    best_first = (
        {hostname for name, hostname in former if name == owner},
        {hostname for name, hostname in former if _are_namesakes(name, owner)},
        {hostname for name, hostname in free if _slot(name) == _slot(owner)},
        {hostname for _, hostname in free},
    )
    return next((candidates.pop() for candidates in best_first if len(candidates) == 1), "")


def with_restored_hostnames(
    snapshot: Snapshot, restore: VolumeMove, exported: OwnerHostnames
) -> Snapshot:
    """Return `snapshot` with the hostnames of an export given to the replicas of its new volume.

    Args:
        snapshot: The state in which the volume is already bound to the target.
        restore: The completed restore.
        exported: The replicas that were bound to the volume when it was exported.
    """
    (volume,) = restore.volumes
    node = restore.target
    heirs = _heirs(snapshot, volume, node, exported)

    def updated(binding: VolumeBinding) -> VolumeBinding:
        if (binding.volume, binding.service, binding.node) == (volume, RESTORED, node):
            return replace(binding, exported_hostnames=tuple(exported))
        if binding.owner in heirs:
            return replace(binding, hostname=heirs[binding.owner])
        return binding

    table = {
        name: {owner: updated(binding) for owner, binding in owners.items()}
        for name, owners in snapshot.volumes.items()
    }
    return replace(snapshot, volumes=table)


def hostnames_of_copy(snapshot: Snapshot, volume: str, node: NodeId) -> dict[str, str]:
    """Return the hostnames, by owner, that an export of a node's volume must carry."""
    current = snapshot.stale_copies.get(volume, {}).get(node, node)
    here = [it for it in bindings_of(snapshot, volume) if it.node == current]
    restored_first = sorted(here, key=lambda it: it.service != RESTORED)
    return dict(pair for binding in restored_first for pair in _hostnames_in(binding))


def hostnames_by_service(snapshot: Snapshot) -> dict[str, set[str]]:
    """Return the recorded hostnames of each service's replicas, by the name of the service."""
    found = defaultdict[str, set[str]](set)
    for binding in all_bindings(snapshot):
        if binding.hostname:
            found[binding.service].add(binding.hostname)
    return dict(found)


def _heirs(
    snapshot: Snapshot, volume: str, node: NodeId, exported: OwnerHostnames
) -> dict[str, str]:
    """Return the new hostnames, by owner, of the replicas that are bound to a restored volume."""
    here = (it for it in bindings_of(snapshot, volume) if it.node == node)
    owners = sorted(it.owner for it in here if it.service != RESTORED)
    with_other_data = {it.owner for it in all_bindings(snapshot) if it.volume != volume}
    taken = {hostname for name, hostname in exported if _has_namesake(name, owners)}
    heirs: dict[str, str] = {}
    for owner in owners:
        is_foreign = not _has_namesake(owner, (name for name, _ in exported))
        if is_foreign and owner in with_other_data:
            continue  # the hostname of another service would hide the data in its other volumes
        if hostname := inherited_hostname(owner, exported, taken):
            heirs[owner] = hostname
            taken.add(hostname)
    return heirs


def _hostnames_in(binding: VolumeBinding) -> OwnerHostnames:
    return [(binding.owner, binding.hostname)] if binding.hostname else binding.exported_hostnames


def _first_hostname(binding: VolumeBinding) -> str:
    """Return the hostname of a new replica, which looks like a short container ID.

    It is derived from names, so that the replica gets it again if the managers lose the binding.
    It has a letter, for the same reason as in `new_task_id`.
    """
    name = sha256(f"{binding.owner} {binding.volume}".encode()).hexdigest()[:SHORT_ID_LENGTH]
    return f"a{name[1:]}" if name.isdigit() else name


def _are_namesakes(owner: str, other: str) -> bool:
    """Return whether two owners differ at most in their stacks, as `a_db.1` and `b_db.1` do."""
    return owner.rpartition("_")[2] == other.rpartition("_")[2]


def _has_namesake(owner: str, others: Iterable[str]) -> bool:
    return any(_are_namesakes(owner, other) for other in others)


def _slot(owner: str) -> str:
    return owner.rpartition(".")[2]
