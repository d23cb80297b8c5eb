"""Reads the client's files and the cluster state that `relative_mounts` decides on."""

from __future__ import annotations

import re
import secrets
import stat
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from cluster.client.api import Client
from cluster.client.json_object import JsonObject
from cluster.compose.fields import MOUNTS
from cluster.compose.project import Project
from cluster.compose.stack import Stack
from cluster.linux.file_identity import file_identity
from cluster.model.label_names import STACK_LABEL
from cluster.model.secret_config import CONFIG_BYTES_MAX
from cluster.stack.images.resolver import ImageResolver
from cluster.stack.project_files import link_error
from cluster.stack.storage.relative_mounts import Deployed, resolve_mounts
from cluster.stack.storage.shipping import LocalFile, LocalSource, Shipper
from cluster.stack.storage.volume_survey import VolumeSurvey

ENTRIES_MAX = 200
"""Maximum number of files and subdirectories in a shipped directory. Each file is one mount."""
DIRECTORY_BYTES_MAX = 4 * 1024 * 1024
"""Maximum size of a shipped directory. Every manager keeps all configs in memory."""
_LEVEL = "Description.Engine.ProtocolLevel"
_BINDINGS_ENFORCED_LEVEL = 3
_PLACEHOLDERS = (".gitkeep", ".keep", ".gitignore", ".DS_Store")
"""Files that are not shipped, and that do not make a directory's content worth keeping."""


def with_storage(
    daemon: Client,
    stack: Stack,
    project: Project,
    images: ImageResolver,
    existing: Mapping[str, JsonObject],
) -> Stack:
    """Return a stack with storage for its relative mounts and image volumes. Nothing is deployed.

    `existing` has the stack's deployed services, by name.

    Raises:
        ComposeError: If a mount is rejected.
    """
    query = {"filters": {"label": [f"{STACK_LABEL}={stack.name}"]}}
    services = {name: it.at("Spec") for name, it in existing.items()}
    ids = {name: it.text("ID") for name, it in existing.items()}
    bindings, configs, nodes, info, tasks = daemon.get_all(
        ("/hivewire/volume-bindings", None),
        ("/configs", query),
        ("/nodes", None),
        ("/info", None),
        ("/tasks", {"filters": {"service": list(ids.values())}} if ids else query),
    )
    deployed = Deployed(services, ids, bindings.items())
    shipper = Shipper(stack.name, [it.at("Spec") for it in configs.items()], secrets.token_bytes())
    inspect = partial(_inspect, daemon, project.directory)
    survey = VolumeSurvey(
        daemon, stack, deployed, images, nodes=nodes.items(), info=info, tasks=tasks.items()
    )
    stack = resolve_mounts(stack, project, deployed, shipper, inspect, declared=survey.declared)
    if project.uses_name:
        # COMPAT(0.5): its managers, which have level 2, let a bound source change.
        is_enforced = all(it.number(_LEVEL) >= _BINDINGS_ENFORCED_LEVEL for it in nodes.items())
        enforced = deployed.bindings if is_enforced else ()
        for spec in map(JsonObject, stack.services):
            _check_renamed_sources(stack, spec, services.get(spec.text("Name"), spec), enforced)
    return survey.resolve(stack)


def _check_renamed_sources(
    stack: Stack, spec: JsonObject, deployed: JsonObject, bindings: Sequence[JsonObject]
) -> None:
    """Reject a mount that moves because release 0.4 gave `COMPOSE_PROJECT_NAME` another value.

    The managers protect the sources in `bindings`, and print better remedies. They cannot protect
    the others, such as NFS volumes and most host paths.
    """
    name = spec.text("Name")
    bound = {it.text("Name") for it in bindings if it.text("Owner").rpartition(".")[0] == name}
    sources = {it.text("Target"): it.text("Source") for it in spec.items(MOUNTS)}
    for mount in deployed.items(MOUNTS):
        old = mount.text("Source")
        new = sources.get(mount.text("Target"), "")
        # The previous value may contain the stack's name, as in `shop-prod`.
        with_any_name = ".*".join(map(re.escape, new.split(stack.name)))
        is_renamed = new.count(stack.name) > old.count(stack.name) or re.fullmatch(
            with_any_name, old
        )
        if old not in ("", new, *bound) and is_renamed and not mount.flag("ReadOnly"):
            raise stack.definitions["service"][name].error(
                f"{new} would hide the data in {old}, because COMPOSE_PROJECT_NAME is now the "
                "stack's name. To keep the data, write the old source without that variable. "
                f"To start without that data, run `hivewire service rm {name}` first"
            )


def _inspect(daemon: Client, directory: str, path: str) -> LocalSource:
    if error := link_error(path, directory):
        return LocalSource(obstacle=error)
    source = read_source(Path(path))
    # A Unix socket alone proves nothing: it may be forwarded, or mounted into a container.
    identity = file_identity(path) if daemon.host.startswith("unix://") else ""
    if identity and identity == daemon.get("/hivewire/file-identity", {"path": path}).text("ID"):
        return replace(source, node=daemon.get("/info").text("Swarm.NodeID"))
    return source


def read_source(root: Path) -> LocalSource:
    """Read a file or directory, up to the limits. An unreadable one does not count as missing."""
    try:
        if not (root.exists() or root.is_symlink()):
            return LocalSource(exists=False)
        return _read_tree(root.resolve(strict=True))
    except OSError as error:
        return LocalSource(obstacle=f"{error.filename}: {error.strerror}")
    except (ValueError, RuntimeError) as error:  # the latter is a loop of symbolic links
        return LocalSource(obstacle=str(error))


def _read_tree(root: Path) -> LocalSource:
    """Read the files at or below a resolved path. Raise `ValueError` if they cannot be shipped."""
    files: dict[str, LocalFile] = {}
    empty: list[str] = []
    paths = [root]
    for path in paths:
        name = "/".join(path.relative_to(root).parts)
        mode = path.stat().st_mode
        if not path.resolve(strict=True).is_relative_to(root):
            raise ValueError(f"{path} is a symbolic link that leaves the directory")
        if not name.isprintable() or not (stat.S_ISDIR(mode) or stat.S_ISREG(mode)):
            raise ValueError(f"{str(path)!r} is not a regular file or directory with a plain name")
        if stat.S_ISDIR(mode):
            entries = sorted(it for it in path.iterdir() if it.name not in _PLACEHOLDERS)
            paths += entries
            if name and not entries:
                empty.append(name)
        elif path.stat().st_size >= CONFIG_BYTES_MAX:
            raise ValueError(f"{path} has {CONFIG_BYTES_MAX >> 10} KiB or more")
        else:
            files[name] = LocalFile(path.read_bytes(), bool(mode & stat.S_IXUSR))
        size_bytes = sum(len(it.data) for it in files.values())
        if len(paths) - 1 > ENTRIES_MAX or size_bytes > DIRECTORY_BYTES_MAX:
            raise ValueError(f"it exceeds {ENTRIES_MAX} entries or {DIRECTORY_BYTES_MAX >> 20} MiB")
    is_empty = root.is_dir() and not any(root.iterdir())
    return LocalSource(is_empty_directory=is_empty, files=files, empty_directories=empty)
