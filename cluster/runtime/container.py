"""The task driver for registry images, which runs them as containers with crun.

Used by `supervised`. The task's shim mounts the root file system and runs crun (`shim.bundle`).
crun exits once the command runs, so the shim is the only additional process.

Invariant: the image that a task was prepared with is recorded in its directory until it exits.
Neither a newer image with the same name nor a restart of the daemon changes the task.
"""

import asyncio
import contextlib
import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Protocol

import msgspec

from cluster.aio.storage import StorageGuard
from cluster.formats.images.image import DiskFullError, Image, ImageError, OnProgress
from cluster.formats.images.reference import is_image_id
from cluster.linux.atomic_file import write_private
from cluster.linux.damage import read_derived
from cluster.linux.kernel_paths import is_kernel_path
from cluster.linux.state_version import encode_json
from cluster.model.local_image import unconfirmed_message
from cluster.model.task import Reason
from cluster.runtime import oci, prepare
from cluster.runtime.base import ExecSpec, RunSpec, TaskRuntimeError, ignore
from cluster.runtime.id_map import unmapped_user_error
from cluster.runtime.shim.binds import IMAGE_MODE
from cluster.runtime.shim.config import ShimConfig
from cluster.runtime.shim.users import User
from cluster.volumes.mounts import ImageFiles
from cluster.volumes.plan import MountPoint

_INITS = ("docker-init", "tini-static", "catatonit")
"""Statically linked init programs, which forward signals and reap zombies in any image."""
RUNTIME = "crun"
"""The OCI runtime. runc is not supported, because it creates cgroups outside those of the task."""
IMAGE = "image"
"""Name of the JSON file, in a task's state directory, that describes the task's image.

The image is protected from removal while this file exists.
"""

ENDED_IMAGE = "ended-image"
"""Name to which the JSON file that describes a task's image is renamed when the task exits.

Under this name, the file no longer protects the image from removal, but still shows which image the
task used.
"""


class ImageProvider(Protocol):
    """Source of container images, implemented by `cluster.images.peers.provider.ClusterImages`."""

    async def ensure(
        self,
        reference: str,
        auth: str,
        on_progress: OnProgress,
        *,
        is_restart: bool = False,
        is_local: bool = False,
    ) -> Image:
        """Return an image, pulling it if necessary.

        Args:
            reference: Name of the image.
            auth: Credentials, in the format of Docker's X-Registry-Auth header.
            on_progress: Called with the progress of the pull.
            is_restart: Whether to use a stored image without resolving its tag again.
            is_local: Whether the image is in no registry.

        Raises:
            ImageError: If the image is not stored and cannot be pulled.
        """
        ...

    async def hold(self, task: str, image: Image, record: Path) -> None:
        """Protect an image from removal while a task needs it.

        Args:
            task: ID of the task.
            image: The image that `ensure` returned.
            record: File that contains `image` as JSON. The protection ends when it is removed.

        Raises:
            ImageError: If the image was removed after `ensure` returned it.
        """
        ...


class ContainerDriver:
    """The `TaskDriver` that runs registry images as containers."""

    def __init__(self, images: ImageProvider | None, storage: StorageGuard) -> None:
        """Create a driver that reads the layers of images through `storage`."""
        self._images = images
        self._storage = storage

    async def prepare(
        self, run_spec: RunSpec, directory: Path, on_progress: Callable[[str], None]
    ) -> None:
        """Pull the task's image, record it in `directory` and protect it from removal.

        Args:
            run_spec: The task.
            directory: The task's directory.
            on_progress: Called with human-readable progress messages of the pull.

        Raises:
            TaskRuntimeError: If crun or the image is unavailable, there is no command, or a group
                is invalid.
        """
        if self._images is None:
            raise TaskRuntimeError(f"No such image: {run_spec.image}", Reason.IMAGE)
        _runtime()
        try:
            image = await self._images.ensure(
                run_spec.image,
                run_spec.registry_auth,
                lambda progress: on_progress(f"pulling {run_spec.image}: {progress}"),
                is_restart=run_spec.is_restart,
                is_local=run_spec.is_image_local,
            )
            if image.is_unconfirmed and not (run_spec.is_standalone or is_image_id(run_spec.image)):
                message = unconfirmed_message(run_spec.image, "the task's node")
                raise TaskRuntimeError(message, Reason.IMAGE)
            if not oci.arguments(run_spec, image.config):
                raise TaskRuntimeError("No command specified", Reason.NO_COMMAND)
            if groups := run_spec.options.groups:
                await self._storage.call_for(
                    image.layers[:1], prepare.check_groups, image.layers, groups
                )
            await self._storage.check(directory)  # its disk may have hung during the pull
            await asyncio.to_thread(write_private, directory / IMAGE, encode_json(image))
            await self._images.hold(run_spec.task_id, image, directory / IMAGE)
        except DiskFullError as error:
            raise TaskRuntimeError(str(error), Reason.DISK_FULL) from error
        except ImageError as error:
            raise TaskRuntimeError(str(error), Reason.IMAGE) from error

    async def hold_again(self, run_spec: RunSpec, directory: Path) -> None:
        """Protect a task's image from removal again, after a restart of the task or the daemon.

        The protection ends when the task exits, or when its record of the image is damaged. Such a
        record is rebuilt from the stored image that the task's reference resolves to.

        Raises:
            TaskRuntimeError: If the image is no longer stored.
        """
        with contextlib.suppress(FileNotFoundError):
            (directory / ENDED_IMAGE).rename(directory / IMAGE)
        image = image_of(directory)
        if image is None or self._images is None:
            await self.prepare(replace(run_spec, is_restart=True), directory, ignore)
            return
        try:
            await self._images.hold(run_spec.task_id, image, directory / IMAGE)
        except ImageError as error:
            raise TaskRuntimeError(str(error), Reason.IMAGE) from error

    async def pin_user(self, run_spec: RunSpec, directory: Path) -> None:
        """Look up a task's user in its image, so that `shim_config` need not access the store.

        Raises:
            TaskRuntimeError: If the user or a group cannot be resolved.
            StorageTimeoutError: If the store's file system hangs.
        """
        if image := image_of(directory):
            name = run_spec.user or image.config.user
            arguments = (directory, image.layers, name, run_spec.options.groups)
            await self._storage.call_for(image.layers[:1], prepare.pinned_user, *arguments)

    def files(self, run_spec: RunSpec, directory: Path) -> ImageFiles:  # noqa: ARG002
        """Return the layers and the declared volumes of the task's image."""
        image = image_of(directory)
        if image is None:
            return ImageFiles()
        # A volume there would replace /dev or /proc with the image's files (CVE-2019-16884).
        volumes = tuple(path for path in image.config.volumes if not is_kernel_path(path))
        return ImageFiles(image.layers, volumes)

    def shim_config(self, run_spec: RunSpec, directory: Path, sandbox: Path | None) -> ShimConfig:
        """Return the launch parameters of a container, including its OCI configuration.

        Args:
            run_spec: The task.
            directory: The task's directory.
            sandbox: Path of its network namespace, or None to use the daemon's.

        Raises:
            TaskRuntimeError: If the task is not prepared, its user is invalid, or crun or the
                requested init is not installed.
        """
        image = image_of(directory)
        if image is None:
            raise TaskRuntimeError(
                f"task {run_spec.task_id} was not prepared: no image is recorded for it on this "
                "node"
            )
        mounts = prepare.load_mounts(directory)
        user = _user(run_spec, image, directory)
        configuration = oci.configuration(
            run_spec,
            image.config,
            user,
            mounts=mounts,
            directory=directory,
            sandbox=sandbox,
            init=_init() if run_spec.options.has_init else "",
        )
        return ShimConfig(
            directory=str(directory),
            sandbox=str(sandbox) if sandbox else "",
            rlimits=oci.rlimits(configuration),
            oom_score_adjustment=configuration["process"]["oomScoreAdj"],
            layer=str(directory / prepare.LAYER),
            layers=image.layers,
            console=prepare.console(run_spec),
            log_bytes_max=prepare.log_bytes_max(run_spec),
            mounts=prepare.shim_mounts([_with_default_mode(it, user) for it in mounts]),
            files=prepare.shim_files(run_spec),
            arguments=_runtime(),
            environment=(("PATH", os.environ.get("PATH", os.defpath)),),
            container=msgspec.json.encode(configuration),
            program=configuration["process"]["args"][0],
        )

    def exec_config(self, run_spec: RunSpec, directory: Path, spec: ExecSpec) -> ShimConfig:
        """Return the launch parameters of the exec process `spec` in the container `run_spec`.

        Raises:
            TaskRuntimeError: If the task in `directory` is not prepared, or its user is invalid.
        """
        image = image_of(directory)
        if image is None:
            raise TaskRuntimeError(
                f"task {run_spec.task_id} was not prepared: no image is recorded for it on this "
                "node"
            )
        user = _user(run_spec, image, directory)
        config = oci.configuration(run_spec, image.config, user, directory=directory, sandbox=None)
        return oci.to_exec_config(config, spec, run_spec, image.config)


def image_of(directory: Path, record: str = IMAGE) -> Image | None:
    """Return a task's image, as described by the JSON file `record` in the task's `directory`.

    Returns None if the file is unavailable. The default file is renamed when the task exits, so the
    result is None from then on.
    """
    return read_derived(directory / record, _decode_image)


@lru_cache(maxsize=64)
def _decode_image(record: bytes) -> Image:
    """Decode a record once for all health checks and listings of the tasks that share it."""
    return msgspec.json.decode(record, type=Image)


def _with_default_mode(mount: MountPoint, user: User) -> MountPoint:
    """Let a tmpfs without a mode take that of the image's directory, as in runc.

    sshd and logrotate, for example, reject a directory that everyone can write to. A tmpfs belongs
    to root, so it keeps mode 1777 for any other user, who could otherwise not write to it.
    """
    is_tmpfs = not mount.source
    has_mode = any(option.startswith("mode=") for option in mount.options)
    if not is_tmpfs or has_mode or user.uid != 0 or is_kernel_path(mount.target):
        return mount
    return replace(mount, options=(*mount.options, IMAGE_MODE))


def _runtime() -> tuple[str, ...]:
    """Return the path of crun and its global options."""
    if crun := shutil.which(RUNTIME):
        return (crun, "--cgroup-manager=disabled")
    raise TaskRuntimeError("this node cannot run container images: install crun")


def _init() -> str:
    """Return the path of an installed init program for containers."""
    found = next(filter(None, map(shutil.which, _INITS)), None)
    if found is None:
        raise TaskRuntimeError(
            "no init program for containers found on this node: install tini or catatonit"
        )
    return found


def _user(run_spec: RunSpec, image: Image, directory: Path) -> User:
    name = run_spec.user or image.config.user
    found = prepare.pinned_user(directory, image.layers, name, run_spec.options.groups)
    if reason := unmapped_user_error(found.uid) or unmapped_user_error(found.gid):
        raise TaskRuntimeError(reason)
    return found
