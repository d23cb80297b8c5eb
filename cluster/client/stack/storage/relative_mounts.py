"""Decides what becomes of a bind mount whose source is a path of the client (pure).

Such a source is relative, or starts with `~`. It becomes a bind mount on the client's node,
read-only configs, or a named volume, which gets copies of the directory's files. See
`docs/guides/compose.md` for the rules.

Invariants:
- A target that is deployed keeps its volume or host path, as long as that may have data.
- All new targets of one source get the same storage, so that they see the same data.
- A checkout that lacks a writable directory deletes none of its shipped files.
- A service gets new storage only if the stack still mounts the data that the service has.
"""

import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import permutations

from cluster.client.compose.fields import Json, non_empty
from cluster.client.compose.file_modes import FileModes, apply_file_modes
from cluster.client.compose.mounts import client_paths
from cluster.client.compose.project import Project
from cluster.client.compose.stack import Stack
from cluster.client.compose.tree import ComposeError, Problems, YamlNode
from cluster.client.stack.storage.image_volumes import is_image_volume
from cluster.client.stack.storage.shared_volumes import (
    is_shared,
    share_directories,
    written_host_paths,
)
from cluster.client.stack.storage.shipping import (
    LocalFile,
    LocalSource,
    Shipper,
    container_of,
    is_below,
)
from cluster.client.terminal.object_names import bound_service, release_command
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.container import IMAGE_OWNER, VOLUME_OWNER_LABEL, numeric_owner
from cluster.model.label_names import STACK_LABEL
from cluster.model.labels import NODE_BOUND_LABEL, SHARED_VOLUMES_LABEL
from cluster.model.stack.image_volumes import is_random_name
from cluster.model.stack.names import relative_volume_name
from cluster.model.stack.shipped_directories import SHIPPED_LABEL

_FILE_NAME = re.compile(
    r".*(\.(cfg|cnf|conf|crt|env|ini|js|json|key|pem|php|py|sh|sql|toml|txt|xml|ya?ml)|Caddyfile)"
)
_ON_NODE = "node.id=="
_MISSING = "it does not exist. Create it, or use a named volume"
_SHIPPED = (
    ", with copies of the project's files. That keeps the service on one node, without failover. "
    "If it only reads the directory, add `:ro`"
)
_STILL_BOUND = (
    ", which may have data. To give that up, and let the service run on any node, scale it to 0, "
    "run `hivewire volume release {volume}`, and deploy again"
)
_UNUSED = ", as before. The local files are not shipped: {cause}"
_LEFT_OUT = (
    "{name} has no files here, so the deployed ones stay. To delete them, deploy with an empty "
    "directory"
)
_REMEDY = (
    "copy it to a node and mount that absolute path, build it into an image, or use a named volume "
    "to start without it"
)


@dataclass(frozen=True, slots=True)
class Deployed:
    """The cluster's objects that show how a stack's mounts were deployed, in the API's JSON."""

    services: Mapping[str, JsonObject]
    """The specs of the stack's services, by name."""
    bindings: Sequence[JsonObject]
    """All volume bindings. They outlive their services."""


@dataclass(frozen=True, slots=True)
class _Use:
    """One bind mount of a client's path, in a service spec that is changed in place."""

    spec: Json
    mount: Json
    name: str
    """The source relative to the project or to `~`, which is the same on every client."""
    definition: YamlNode
    image_volumes: Sequence[str]
    """The `VOLUME` paths of the service's image."""

    @property
    def target(self) -> str:
        return posixpath.normpath(str(self.mount["Target"]))

    def error(self, cause: str) -> ComposeError:
        return self.definition.error(f"failed to mount {self.name}: {cause}")


@dataclass(frozen=True, slots=True)
class _Storage:
    """The replacement of a client's path."""

    kind: str
    """`bind`, `volume` or `configs`."""
    source: str = ""
    node: str = ""
    """For a bind mount, the ID of the node to which the service is tied."""
    volume_options: object = None
    has_copies: bool = False
    """Whether a volume has, or is to get, copies of the project's files."""


def resolve_mounts(
    stack: Stack,
    project: Project,
    deployed: Deployed,
    shipper: Shipper,
    inspect: Callable[[str], LocalSource],
    *,
    declared: Mapping[str, Sequence[str] | None],
) -> Stack:
    """Return a stack in which no mount refers to a path that only the client has.

    The files that its services get from the client also have their owners and modes.

    Args:
        stack: The translation of `project`.
        project: The loaded Compose files.
        deployed: The stack's current state.
        shipper: Turns files into configs.
        inspect: Describes an absolute path of the client.
        declared: The `VOLUME` paths of each service's image, if they are known.

    Raises:
        ComposeError: With every mount that is rejected.
    """
    stack = replace(stack, services=deepcopy(stack.services))
    problems, notes = Problems(), list[str]()
    groups = _uses_by_path(stack, project, declared)
    _add_nested_uses(stack.name, groups, deployed, inspect)
    new: list[_Use] = []
    volumes: set[str] = set()
    for path, uses in groups.items():
        with problems.collect():
            local = inspect(path)
            if local.is_left_out and (earlier := _deployed_files(uses, deployed, shipper)):
                local = earlier
                notes.append(_LEFT_OUT.format(name=uses[0].name))
            storages, is_new = _choose_storage(stack, path, uses, local, deployed)
            new += (it for it in uses if is_new and _is_writable(it))
            for use, storage in zip(uses, storages, strict=True):
                if (
                    storage.kind == "configs"
                    and local.is_file
                    and _deployed_storage(use, deployed) is None
                ):
                    _check_is_not_data(use)
                notes += _apply(use, storage, local, shipper, is_written=_is_written(uses))
                if storage.kind == "volume":
                    volumes.add(path)
    problems.check()
    for use in new:
        with problems.collect():
            _check_no_data_is_hidden(use, stack, deployed)
    problems.check()
    _share(stack, [use for path in sorted(volumes) for use in groups[path]], deployed)
    for outer, inner in _nested_directories(groups, inspect):
        if volumes & {inner, outer}:
            notes += _apart_notes(groups, outer, inner)
    notes += _set_file_modes(stack, deployed, {**stack.file_modes, **shipper.modes})
    configs = [*stack.configs, *shipper.configs.values()]
    return replace(stack, configs=configs, notes=[*stack.notes, *dict.fromkeys(notes)])


def local_paths(stack: Stack, project: Project) -> list[str]:
    """Return the absolute paths of the client that `resolve_mounts` inspects."""
    stack = replace(stack, services=deepcopy(stack.services))
    return list(_uses_by_path(stack, project, dict.fromkeys(stack.definitions["service"])))


def _set_file_modes(stack: Stack, deployed: Deployed, modes: FileModes) -> Iterator[str]:
    """Give the shipped files, secrets and configs of all services their modes, and yield notes."""
    for spec in stack.services:
        name = str(spec["Name"])
        old = deployed.services.get(name, JsonObject({})).fields()
        yield from apply_file_modes(spec, stack.definitions["service"][name], old, modes)


def _uses_by_path(
    stack: Stack, project: Project, declared: Mapping[str, Sequence[str] | None]
) -> dict[str, list[_Use]]:
    groups = defaultdict[str, list[_Use]](list)
    for spec in stack.services:
        paths = client_paths(stack.definitions["service"][str(spec["Name"])], project.directory)
        volumes = declared[str(spec["Name"])] or ()
        for mount in container_of(spec, "Mounts"):
            if found := paths.get(str(mount["Target"])):
                path = posixpath.normpath(str(mount["Source"]))
                groups[path].append(_Use(spec, mount, *found, volumes))
    return groups


def _nested_directories(
    groups: Mapping[str, Sequence[_Use]], inspect: Callable[[str], LocalSource]
) -> Iterator[tuple[str, str]]:
    """Yield each source with each source inside of it that is no file, outermost first."""
    for outer, inner in permutations(sorted(groups), 2):
        if is_below(inner, outer) and not inspect(inner).is_file:
            yield outer, inner


def _uncovered_target(use: _Use, outer: str, inner: str) -> str:
    """Return where a use of `outer` shows `inner`, or "" if the service mounts something there."""
    target = use.target + inner.removeprefix(outer)
    for mount in container_of(use.spec, "Mounts"):
        other = posixpath.normpath(str(mount["Target"]))
        if is_below(other, use.target) and is_below(f"{target}/", other):
            return ""
    return target


def _add_nested_uses(
    stack: str,
    groups: Mapping[str, list[_Use]],
    deployed: Deployed,
    inspect: Callable[[str], LocalSource],
) -> None:
    """Mount a source within each mount of its parent too, because volumes do not nest.

    A service that mounts `./data` thus sees the files that another one writes to `./data/db`.
    """
    for outer, inner in _nested_directories(groups, inspect):
        if not _is_written([*groups[outer], *groups[inner]]):
            continue
        for use in groups[outer]:
            if not (target := _uncovered_target(use, outer, inner)):
                continue
            mount = {**use.mount, "Source": inner, "Target": target}
            nested = replace(use, mount=mount, name=groups[inner][0].name)
            if not _may_hide_files(stack, use, nested, groups[inner], deployed):
                container_of(use.spec, "Mounts").append(mount)
                groups[inner].append(nested)


def _may_hide_files(
    stack: str, outer: _Use, nested: _Use, others: Sequence[_Use], deployed: Deployed
) -> bool:
    """Return whether the storage of `outer` may have files of its own at the target of `nested`."""
    if storage := _deployed_storage(outer, deployed):
        return storage.kind != "configs" and _deployed_storage(nested, deployed) is None
    names = {it.text("Name") for it in deployed.bindings}
    if names.isdisjoint({_volume(stack, [outer]).source, outer.mount["Source"]}):
        return False
    # After `stack rm`, only a binding shows that the service had the nested mount.
    own = {it.text("Name") for it in deployed.bindings if bound_service(it) == outer.spec["Name"]}
    has_other_target = any(it.spec is outer.spec for it in others)
    return has_other_target or own.isdisjoint(
        {_volume(stack, others).source, nested.mount["Source"]}
    )


def _apart_notes(groups: Mapping[str, Sequence[_Use]], outer: str, inner: str) -> Iterator[str]:
    """Name the mounts of `outer` that had data before `inner` could be mounted within them."""
    for use in groups[outer]:
        if target := _uncovered_target(use, outer, inner):
            yield (
                f"{target} ({use.spec['Name']}) is not {groups[inner][0].name}, because "
                f"{use.name} was deployed without it"
            )


def _is_writable(use: _Use) -> bool:
    return not use.mount.get("ReadOnly")


def _is_written(uses: Sequence[_Use]) -> bool:
    return any(map(_is_writable, uses))


def _choose_storage(
    stack: Stack, path: str, uses: Sequence[_Use], local: LocalSource, deployed: Deployed
) -> tuple[list[_Storage], bool]:
    """Return the storage for each use of a source, and whether the source gets new storage."""
    volume = _volume(stack.name, uses)
    shared = _earlier_storage(stack, path, uses, deployed)
    is_new = shared is None
    shared = shared or _new_storage(stack.name, path, uses, local)
    is_bound = any(it.text("Name") == volume.source for it in deployed.bindings)
    is_plain_directory = local.exists and not _obstacle(local)
    storages: list[_Storage] = []
    for use in uses:
        storage = _deployed_storage(use, deployed) or shared
        is_own_volume = storage.source == volume.source
        if is_own_volume and local.files and not (_is_written(uses) or is_bound):
            storage = _Storage("configs")  # its data was given up
        elif _can_be_copied(local) and is_own_volume:
            storage = replace(storage, has_copies=True)
        elif storage.kind == "configs" and _is_written(uses) and is_plain_directory:
            storage = replace(volume, has_copies=True)  # nothing could be written there so far
        storages.append(storage)
    return storages, is_new


def _can_be_copied(local: LocalSource) -> bool:
    """Return whether a source is a directory whose files a volume can follow."""
    return bool(local.files) and not _obstacle(local)


def _volume(stack: str, uses: Sequence[_Use]) -> _Storage:
    """Return the volume for a source, which starts empty, as the directory would.

    It belongs to the first writer with a numeric `user`, or else to the owner in the image.
    """
    name = relative_volume_name(stack, uses[0].name)
    writers = (JsonObject(it.spec) for it in uses if _is_writable(it))
    users = (it.text("TaskTemplate.ContainerSpec.User") for it in writers)
    owner = next(filter(numeric_owner, users), IMAGE_OWNER)
    labels = {STACK_LABEL: stack, VOLUME_OWNER_LABEL: owner}
    return _Storage("volume", name, volume_options={"Labels": labels})


def _earlier_storage(
    stack: Stack, path: str, uses: Sequence[_Use], deployed: Deployed
) -> _Storage | None:
    """Return the storage that a source already has, even if its services were removed."""
    volume = _volume(stack.name, uses)
    for binding in deployed.bindings:
        if binding.text("Name") == volume.source:
            return volume
        if binding.text("Name") == path and bound_service(binding) in stack.definitions["service"]:
            return _Storage("bind", path, binding.text("NodeID"))
    return next(filter(None, (_deployed_storage(use, deployed) for use in uses)), None)


def _deployed_task(use: _Use, deployed: Deployed) -> JsonObject:
    return deployed.services.get(str(use.spec["Name"]), JsonObject({})).at("TaskTemplate")


def _deployed_storage(use: _Use, deployed: Deployed) -> _Storage | None:
    """Return the storage at a mount's target in the deployed service, or None if it is new."""
    task, target = _deployed_task(use, deployed), use.target
    for mount in task.items("ContainerSpec.Mounts"):
        if posixpath.normpath(mount.text("Target")) != target:
            continue
        if mount.text("Type") == "tmpfs" and mount.flag("ReadOnly"):
            return _Storage("configs")
        if mount.text("Type") == "bind":
            nodes = (it for it in task.texts("Placement.Constraints") if it.startswith(_ON_NODE))
            return _Storage("bind", mount.text("Source"), next(nodes, "").removeprefix(_ON_NODE))
        if is_image_volume(mount.text("Source")) and not _is_writable(use):
            return None  # the file replaces that volume with files to ship
        if mount.text("Source"):  # the data of a tmpfs or an anonymous volume ends with its task
            has_copies = SHIPPED_LABEL in mount.fields("VolumeOptions.Labels")
            options = mount.get("VolumeOptions")
            return _Storage("volume", mount.text("Source"), "", options, has_copies)
    is_shipped = any(it.text("File.Name") == target for it in task.items("ContainerSpec.Configs"))
    return _Storage("configs") if is_shipped else None


def _deployed_files(
    uses: Sequence[_Use], deployed: Deployed, shipper: Shipper
) -> LocalSource | None:
    """Return the files that were last copied into the volume of a source, if there are any."""
    files: dict[str, LocalFile] = {}
    directories: dict[str, None] = {}
    for use in uses:  # each one lacks the files that its service's other mounts cover
        container = _deployed_task(use, deployed).at("ContainerSpec")
        if found := shipper.deployed_files(container, use.target):
            files |= found.files
            directories |= dict.fromkeys(found.empty_directories)
    return LocalSource(files=files, empty_directories=list(directories)) if files else None


def _new_storage(stack: str, path: str, uses: Sequence[_Use], local: LocalSource) -> _Storage:
    """Choose the storage of a source that was never deployed. It is writable if any use is."""
    if not _is_written(uses):
        return _Storage("configs")
    use = uses[0]
    if local.node and local.exists and not local.is_empty_directory:
        return _Storage("bind", path, local.node)
    if not local.exists and all(map(_FILE_NAME.fullmatch, (path, use.target))):
        raise use.error("it seems to be a file, and does not exist")
    if not (local.files or local.obstacle) or _can_be_copied(local):
        return _volume(stack, uses)
    if local.is_file and not local.files[""].data:
        # Nothing can be read from it, so it is a place for the service's state, as `acme.json` is.
        raise use.error(
            "it is writable and has no content, but a single file is read-only. If the service "
            "writes to it, mount its directory. Otherwise, add `:ro`"
        )
    if not local.is_file and not local.obstacle:
        raise use.error(
            f"it is writable, and {_obstacle(local)}. If the service only reads it, add `:ro`. "
            f"Otherwise, {_REMEDY}"
        )
    return _Storage("configs")


def _obstacle(local: LocalSource) -> str:
    """Return why a volume cannot follow a source's files, or "" if it can."""
    if local.is_file:
        return "it is a single file"
    database = local.possible_database()
    return local.obstacle or (database and f"{database} may belong to a database")


def _check_is_not_data(use: _Use) -> None:
    """Reject a single file in a writable `VOLUME`, whose owner an entrypoint typically changes."""
    for path in use.image_volumes:
        if _is_writable(use) and is_below(f"{use.target}/", path):
            raise use.error(
                f"the image stores data in {path}, and a single file is read-only. Mount its "
                "directory, or make it a secret with the `uid` of the image's user. If the "
                "service neither writes to it nor changes its owner, add `:ro`"
            )


def _share(stack: Stack, uses: Sequence[_Use], deployed: Deployed) -> None:
    """Let each service's replicas share the volumes of `uses`, unless that has to be declared."""
    undeclared = {str(it["Name"]) for it in stack.services if not is_shared(JsonObject(it))}
    for spec in stack.services:
        share_directories(spec, {str(use.mount["Source"]) for use in uses})
    problems = Problems()
    for use in uses:
        with problems.collect():
            _check_sharing_is_declared(use, undeclared, deployed)
    problems.check()


def _check_sharing_is_declared(use: _Use, undeclared: set[str], deployed: Deployed) -> None:
    """Reject new replicas that would share an image's `VOLUME` only because it is a directory.

    Two database servers corrupt shared files, and two web servers must not have separate uploads.
    """
    name = str(use.spec["Name"])
    is_implied = name in undeclared and is_shared(JsonObject(use.spec))
    if not is_implied or is_shared(deployed.services.get(name, JsonObject({}))):
        return
    if paths := written_host_paths(JsonObject(use.spec)):
        raise use.error(
            f"all replicas would run on its node, and write to {min(paths)} too, which corrupts a "
            f"database. If they can share it, add `{SHARED_VOLUMES_LABEL}: 'true'` to "
            "deploy.labels. For a copy on each node, add `max_replicas_per_node: 1` to "
            "deploy.placement"
        )
    for path in use.image_volumes:
        if _is_writable(use) and is_below(f"{use.target}/", path):
            raise use.error(
                f"the image stores data in {path}, and all replicas would write to it, which "
                f"corrupts a database. If they can share it, add `{SHARED_VOLUMES_LABEL}: 'true'` "
                "to deploy.labels. For a copy on each node, add `max_replicas_per_node: 1` to "
                "deploy.placement"
            )


def _apply(
    use: _Use, storage: _Storage, local: LocalSource, shipper: Shipper, *, is_written: bool
) -> Iterator[str]:
    """Change a service spec to use the storage, and yield notes for the user."""
    subject = f"{use.name} ({use.spec['Name']})"
    if storage.kind == "configs":
        _check_can_ship(use, local, local.obstacle)
        shipper.ship(use.spec, use.mount, use.name, local)
        if _is_writable(use):
            yield f"{subject} is shipped read-only, because {_obstacle(local)}"
        return
    use.mount.update(Type=storage.kind, Source=storage.source)
    if storage.kind == "volume":
        use.mount.pop("BindOptions", None)
        use.mount.update(non_empty(VolumeOptions=storage.volume_options))
        remark = _UNUSED.format(cause=_obstacle(local)) if _obstacle(local) else ""
        if storage.has_copies:
            if local.possible_database():
                raise use.error(f"{_obstacle(local)}. Move it out of the directory")
            _check_can_ship(use, local, _obstacle(local))
            shipper.ship_into(use.spec, use.mount, use.name, local)
            remark = _SHIPPED if _is_writable(use) else ""
            if not is_written:
                remark = _STILL_BOUND.format(volume=storage.source)
        elif local.files and not remark:
            remark = _UNUSED.format(cause="the volume was deployed for another source")
        yield f"{subject} is the volume {storage.source}{remark}"
    elif storage.node:
        _tie_to_node(use.spec, storage.node)
        yield f"{subject} is {storage.source} on node {storage.node}, where the service stays"
    else:
        yield f"{subject} is {storage.source} on the nodes, as before"


def _check_can_ship(use: _Use, local: LocalSource, obstacle: str) -> None:
    if not local.exists:
        raise use.error(_MISSING)
    if obstacle:
        raise use.error(f"{obstacle}. Instead, {_REMEDY}")


def _tie_to_node(spec: Json, node: str) -> None:
    """Constrain a service to a node. The label makes the cluster record the path in a binding."""
    document = JsonObject(spec)
    constraints = dict.fromkeys(
        [*document.texts("TaskTemplate.Placement.Constraints"), _ON_NODE + node]
    )
    placement = {**document.fields("TaskTemplate.Placement"), "Constraints": list(constraints)}
    spec["TaskTemplate"] = {**document.fields("TaskTemplate"), "Placement": placement}
    spec["Labels"] = {NODE_BOUND_LABEL: "true", **document.fields("Labels")}


def _check_no_data_is_hidden(use: _Use, stack: Stack, deployed: Deployed) -> None:
    """Reject new writable storage that may take the place of existing data.

    That is data of the service which the stack no longer mounts, because a binding does not record
    its target; a host path of a service that may have been renamed; or a part of a deployed mount.
    """
    service = str(use.spec["Name"])
    mounted = {it.get("Source") for spec in stack.services for it in container_of(spec, "Mounts")}
    renamed = deployed.services.keys() - stack.definitions["service"].keys()
    for binding in deployed.bindings:
        name, owner = binding.text("Name"), bound_service(binding)
        if is_image_volume(name) or is_random_name(name):
            continue  # it stays mounted, unless the file replaces it at its own path
        if name not in mounted and (owner == service or (owner in renamed and "/" in name)):
            raise use.error(
                f"{owner} has data in {name} on node {binding.text('Node')}. Mount that instead "
                f"or, to give it up, stop the service and run `{release_command(binding)}`"
            )
    if SHIPPED_LABEL in JsonObject(use.mount).fields("VolumeOptions.Labels"):
        return  # the project's files are meant to cover those of an outer mount
    for mount in _deployed_task(use, deployed).items("ContainerSpec.Mounts"):
        outer = posixpath.normpath(mount.text("Target"))
        if use.mount["Type"] == "volume" and mount.text("Source") and is_below(use.target, outer):
            raise use.error(
                f"an empty volume would hide the files of {mount.text('Source')} at {use.target}. "
                "To keep them, leave out this mount. If there are none, or to give them up, run "
                f"`hivewire service rm {service}`, and deploy again"
            )
