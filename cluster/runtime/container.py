"""Tasks from images, run as containers by crun.

Driven by `supervised`, which keeps what a task has whatever it runs. A container's own supervisor
mounts its file system and starts crun (`bundle`), which is gone once the command runs: no daemon,
and no process beside the supervisor.

Invariant: the image that a task was prepared with is kept in its directory until it has ended, so
neither a new image of that name nor a daemon that starts again changes what the task is.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import msgspec

from cluster.images.image import Image, ImageError, OnProgress
from cluster.linux.atomic_file import write_private
from cluster.runtime import oci, prepare
from cluster.runtime.base import ExecSpec, RunSpec, TaskRuntimeError
from cluster.runtime.id_map import unmapped_user_error
from cluster.runtime.shim.config import ShimConfig
from cluster.runtime.shim.rootfs import is_kernel_path
from cluster.runtime.shim.users import User
from cluster.volumes.mounts import ImageFiles

_INITS = ("docker-init", "tini-static", "catatonit")
"""Programs that pass signals on and reap, from wherever they come; each needs no library."""
RUNTIME = "crun"
"""Not runc: it would make control groups of its own, outside of the task's."""
IMAGE = "image"
"""In a task's directory: its `Image`, JSON. The store keeps the image as long as this exists."""

ENDED_IMAGE = "ended-image"
"""What `IMAGE` is called once the task has ended: the image may go, people still see what ran."""


class ImageProvider(Protocol):
    """Where images come from (`cluster.images`)."""

    async def ensure(
        self, reference: str, auth: str, on_progress: OnProgress, *, is_restart: bool = False
    ) -> Image:
        """Return an image, pulled if it is not here; `auth`: X-Registry-Auth of Docker's clients.

        With `is_restart`, the tag of a stored image is not resolved again.

        Raises:
            ImageFailure: it cannot be had.
        """
        ...

    async def hold(self, task: str, image: Image, record: Path) -> None:
        """Keep an image for a task, as long as the file `record` exists, which describes it.

        Raises:
            ImageFailure: it was deleted since `ensure`.
        """
        ...


class ContainerDriver:
    """Knows how to run images of registries."""

    def __init__(self, images: ImageProvider | None) -> None:
        self._images = images

    async def prepare(
        self, execution: RunSpec, directory: Path, on_progress: Callable[[str], None]
    ) -> None:
        """See `supervised.TaskDriver`; pulls the image."""
        if self._images is None:
            raise TaskRuntimeError(f"No such image: {execution.image}")
        _runtime()
        try:
            image = await self._images.ensure(
                execution.image,
                execution.registry_auth,
                lambda progress: on_progress(f"pulling {execution.image}: {progress}"),
                is_restart=execution.is_restart,
            )
            if not oci.arguments(execution, image.config):
                raise TaskRuntimeError("No command specified")
            prepare.check_groups(image.layers, execution.options.groups)
            await asyncio.to_thread(write_private, directory / IMAGE, msgspec.json.encode(image))
            await self._images.hold(execution.task_id, image, directory / IMAGE)
        except ImageError as error:
            raise TaskRuntimeError(str(error)) from error

    async def hold_again(self, task_id: str, directory: Path) -> None:
        """Protect the image of an ended task from removal, for a restart.

        Raises:
            RuntimeFailure: If the image is no longer stored.
        """
        with contextlib.suppress(FileNotFoundError):
            (directory / ENDED_IMAGE).rename(directory / IMAGE)
        image = image_of(directory)
        if image is None or self._images is None:
            raise TaskRuntimeError(f"task {task_id} was not prepared")
        try:
            await self._images.hold(task_id, image, directory / IMAGE)
        except ImageError as error:
            raise TaskRuntimeError(str(error)) from error

    def files(self, execution: RunSpec, directory: Path) -> ImageFiles:  # noqa: ARG002
        """See `supervised.TaskDriver`."""
        image = image_of(directory)
        if image is None:
            return ImageFiles()
        # A volume there would replace /dev or /proc with the image's files (CVE-2019-16884).
        volumes = tuple(path for path in image.config.volumes if not is_kernel_path(path))
        return ImageFiles(image.layers, volumes)

    def shim_config(self, execution: RunSpec, directory: Path, sandbox: Path | None) -> ShimConfig:
        """See `supervised.TaskDriver`."""
        image = image_of(directory)
        if image is None:
            raise TaskRuntimeError(f"task {execution.task_id} was not prepared")
        mounts = prepare.load_mounts(directory)
        configuration = oci.configuration(
            execution,
            image.config,
            _user(execution, image, directory),
            mounts=mounts,
            directory=directory,
            sandbox=sandbox,
            init=_init() if execution.options.has_init else "",
        )
        return ShimConfig(
            directory=str(directory),
            layer=str(directory / prepare.LAYER),
            layers=image.layers,
            console=prepare.console(execution),
            log_bytes_max=prepare.log_bytes_max(execution),
            mounts=prepare.shim_mounts(mounts),
            files=prepare.shim_files(execution),
            arguments=_runtime(),
            environment=(("PATH", os.environ.get("PATH", os.defpath)),),
            container=msgspec.json.encode(configuration),
        )

    def exec_config(self, execution: RunSpec, directory: Path, spec: ExecSpec) -> ShimConfig:
        """See `supervised.TaskDriver`."""
        image = image_of(directory)
        if image is None:
            raise TaskRuntimeError(f"task {execution.task_id} was not prepared")
        user = _user(execution, image, directory)
        config = oci.configuration(execution, image.config, user, directory=directory, sandbox=None)
        return oci.to_exec_config(config, spec, execution, image.config)


def image_of(directory: Path, record: str = IMAGE) -> Image | None:
    """Return the image of the task whose directory it is; None: it has none, or has ended."""
    try:
        return msgspec.json.decode((directory / record).read_bytes(), type=Image)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except msgspec.DecodeError:
        return None  # truncated by a power loss, which also ended the task


def _runtime() -> tuple[str, ...]:
    """Return the program that starts containers, with its general arguments."""
    if crun := shutil.which(RUNTIME):
        return (crun, "--cgroup-manager=disabled")
    raise TaskRuntimeError("this node cannot run container images: install crun")


def _init() -> str:
    """Return the path of a program that can be a container's first process."""
    found = next(filter(None, map(shutil.which, _INITS)), None)
    if found is None:
        raise TaskRuntimeError("this node has no init for containers: install tini")
    return found


def _user(execution: RunSpec, image: Image, directory: Path) -> User:
    name = execution.user or image.config.user
    found = prepare.pinned_user(directory, image.layers, name, execution.options.groups)
    if reason := unmapped_user_error(found.uid) or unmapped_user_error(found.gid):
        raise TaskRuntimeError(reason)
    return found
