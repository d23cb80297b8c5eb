"""Decides which volume or host path each directory of a stack archive becomes (pure).

Invariant: the data goes where its replicas will look for it. A deployed service shows that with its
mounts. For any other, the name is the one that `stack deploy` derives from the same file.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import islice, product
from posixpath import normpath

from cluster.control.volumes.hidden_data import replica_mounts
from cluster.formats.volumes.driver import check_name
from cluster.formats.volumes.stack_archive import ExportedReplica, ExportedVolume, StackManifest
from cluster.model.errors import ConflictError
from cluster.model.ids import NodeId
from cluster.model.label_names import STACK_LABEL
from cluster.model.service import Service
from cluster.model.stack.image_volumes import SERVICE_LABEL, TARGET_LABEL, generated_name
from cluster.model.stack.names import fitted_name, relative_volume_name
from cluster.model.volume import VolumeBinding
from cluster.state.snapshot import Snapshot

_HASHED = re.compile(r"(?P<words>.*)-[0-9a-f]{10}(\.[0-9]+)?")
"""The part after the stack in a name that `hashed_name` has made."""
_NODE_FIELD = re.compile(r"\{\{\.Node\.(ID|Hostname|Platform\.Architecture)\}\}")
"""The placeholders that the name in a binding still has (`volume_name`)."""
_SOURCES_MAX = 4096
"""The number of relative paths that are compared with the hash in a volume's name."""


@dataclass(frozen=True, slots=True)
class Destination:
    """A directory of an archive under its name in the cluster, before it has a node."""

    number: int
    exported: ExportedVolume
    volume: str
    bindings: tuple[VolumeBinding, ...]
    """The bindings of its replicas, with an empty node."""
    labels: dict[str, str]
    host_path: str
    """See `RestoredCopy.host_path`."""
    is_mounted: bool
    """Whether a deployed service mounts it, so that more than the archive vouches for its name."""

    @property
    def origin(self) -> str:
        """Identifies the node from which it was exported."""
        return self.exported.node_id or self.exported.node


class Names:
    """Translates the names in an archive to those of the stack that is restored."""

    def __init__(self, snapshot: Snapshot, manifest: StackManifest, stack: str) -> None:
        self._snapshot = snapshot
        self._old = manifest.stack
        self._new = stack
        self._images = {it.name: it.image for it in manifest.services if "@" in it.image}
        self._services = {it.spec.name: it for it in snapshot.services.values()}

    def service(self, exported: str) -> str:
        """Return the name that a service of the archive has in the stack."""
        if self._old == self._new:
            return exported
        return fitted_name(f"{self._new}_{exported.removeprefix(f'{self._old}_')}")

    def destination(self, number: int, exported: ExportedVolume) -> Destination:
        """Return the destination of a directory that has at least one replica.

        Raises:
            ClusterError: If its replicas would not find it, or its name is invalid.
        """
        bindings = [self._binding(exported, it) for it in exported.replicas]
        deployed = [it for it in bindings if it.service in self._services]
        names = {it.volume for it in deployed or bindings} - {""}
        if len(names) > 1:
            raise refusal(exported, f"its services now mount {' and '.join(sorted(names))}")
        if not names:
            raise refusal(exported, f"its name in {self._new} is unknown. Deploy the stack first")
        (volume,) = names
        named = tuple(replace(it, volume=volume) for it in bindings)
        path = volume
        if not volume.startswith("/"):
            check_name(_NODE_FIELD.sub("node", volume))
            device = exported.device and normpath(exported.device)
            path = self._device(exported, deployed[0]) if deployed else device
        if path and not _is_plain_path(_NODE_FIELD.sub("node", path)):
            raise refusal(exported, f"invalid host path {path!r}")
        labels = self._labels(exported, volume)
        return Destination(number, exported, volume, named, labels, path, bool(deployed))

    def _device(self, exported: ExportedVolume, binding: VolumeBinding) -> str:
        """Return the host directory behind a volume that a deployed service mounts, or ""."""
        for found in replica_mounts(self._services[binding.service], binding):
            if found.volume == binding.volume and found.mount.driver_options:
                if not found.host_path:
                    raise refusal(exported, f"volume {found.volume} is not on its node's disk")
                return found.host_path
        return ""

    def _binding(self, exported: ExportedVolume, replica: ExportedReplica) -> VolumeBinding:
        binding = VolumeBinding(
            self._derived_name(exported, replica),
            self.service(replica.service),
            replica.slot,
            NodeId(""),
            "",
            hostname=replica.hostname,
            image=replica.image or self._images.get(replica.service, ""),
            target=replica.anonymous_at,
            mounted_at=replica.mounted_at,
        )
        service = self._services.get(binding.service)
        if service is None:
            return binding
        if service.spec.labels.get(STACK_LABEL) != self._new:
            raise refusal(exported, f"service {binding.service} is not part of {self._new}")
        if service.spec.mode.is_global != (not replica.slot):
            raise refusal(exported, f"service {binding.service} now has another mode")
        return self._as_mounted(exported, binding, service)

    def _as_mounted(
        self, exported: ExportedVolume, binding: VolumeBinding, service: Service
    ) -> VolumeBinding:
        """Return a binding with the storage that a deployed service has in its place."""
        paths = {binding.target, *binding.mounted_at} - {""}
        mounts = replica_mounts(service, replace(binding, target=""))
        written = [it for it in mounts if it.volume and not it.mount.is_read_only]
        same_name = [it for it in written if it.volume == binding.volume]
        for found in same_name or [it for it in written if it.target in paths]:
            return replace(binding, volume=found.volume, target="", mounted_at=(found.target,))
        for owners in self._snapshot.volumes.values():
            own = owners.get(binding.owner)
            if own is not None and own.target in paths and not own.is_released:
                return replace(binding, volume=own.volume, target=own.target)
        if not binding.target:
            raise refusal(exported, f"service {binding.service} does not write to it")
        return binding

    def _derived_name(self, exported: ExportedVolume, replica: ExportedReplica) -> str:
        """Return the name that the same Compose file gives to a volume, or "" if it is unknown."""
        name, old, new = exported.template or exported.name, self._old, self._new
        if old == new:
            return name
        if replica.anonymous_at:
            return sha256(f"{new} {name}".encode()).hexdigest()
        if not name.startswith(f"{old}_"):
            return name
        rest = name.removeprefix(f"{old}_")
        if (hashed := _HASHED.fullmatch(rest)) is None:
            return f"{new}_{rest}"
        for path in (exported.labels.get(TARGET_LABEL, ""), *replica.mounted_at):
            if name == generated_name(old, replica.service, path, replica.slot):
                return generated_name(new, self.service(replica.service), path, replica.slot)
        sources = islice(_relative_sources(hashed["words"]), _SOURCES_MAX)
        found = (it for it in sources if relative_volume_name(old, it) == name)
        return next((relative_volume_name(new, it) for it in found), "")

    def _labels(self, exported: ExportedVolume, volume: str) -> dict[str, str]:
        """Return the labels of a new volume. A copy never belongs to the original's stack."""
        is_own = self._old == self._new or volume != (exported.template or exported.name)
        if exported.labels.get(STACK_LABEL) != self._old or not is_own:
            return {}
        labels = exported.labels | {STACK_LABEL: self._new}
        if SERVICE_LABEL in labels:
            labels[SERVICE_LABEL] = self.service(labels[SERVICE_LABEL])
        return labels


def refusal(exported: ExportedVolume, cause: str) -> ConflictError:
    """Return the error for a directory of an archive that cannot be restored."""
    return ConflictError(
        f"cannot restore {exported.name}: {cause}. To leave it out, add --exclude {exported.name}"
    )


def _is_plain_path(path: str) -> bool:
    """Return whether a path is absolute and normalized, and has no template."""
    return normpath(f"/{path.lstrip('/')}") == path and "{{" not in path


def _relative_sources(words: str) -> Iterator[str]:
    """Yield the relative paths that `hashed_name` shortens to `words`, such as `./db/data`."""
    first, *others = words.split("-")
    for separators in product("/-_.", repeat=len(others)):
        path = first + "".join(map(str.__add__, separators, others, strict=True))
        yield from (prefix + path for prefix in ("", "./", "../", ".", "./."))
