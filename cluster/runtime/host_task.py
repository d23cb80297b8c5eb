"""The task driver for the image `host` and for root directories, which needs no OCI runtime.

Used by `supervised`. These tasks run as processes that the shim confines with namespaces.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path

from cluster.images.image import ImageConfig
from cluster.model.container import HOST_IMAGE
from cluster.runtime import oci, prepare
from cluster.runtime.base import ExecSpec, RunSpec
from cluster.runtime.shim.config import HOST_ROOT, ShimConfig
from cluster.runtime.shim.layers import is_in_user_namespace
from cluster.runtime.shim.users import User
from cluster.volumes.mounts import ImageFiles


class HostTaskDriver:
    """The `TaskDriver` that runs programs from the host's file system or from a root directory."""

    def __init__(
        self, *, hidden: Sequence[str], shared: Sequence[str], is_host_writable: bool
    ) -> None:
        """Configure which host files tasks can access.

        See `SupervisedRuntime` for the arguments.
        """
        self._hidden = tuple(hidden)
        self._shared = tuple(shared)
        self._is_host_writable = is_host_writable

    async def prepare(
        self,
        execution: RunSpec,
        directory: Path,  # noqa: ARG002
        on_progress: Callable[[str], None],  # noqa: ARG002
    ) -> None:
        """Check that the root directory, command, user and working directory of a task exist.

        Args:
            execution: The task.
            directory: Unused.
            on_progress: Unused, because nothing is pulled.

        Raises:
            TaskRuntimeError: If the task cannot start as specified.
        """
        prepare.check(execution, self._hidden)

    def files(self, execution: RunSpec, directory: Path) -> ImageFiles:
        """Return the root directory, if any, from which new volumes are filled, and their owner."""
        root = prepare.image_root(execution.image)
        user = _user(execution, directory)
        return ImageFiles((root,) if root else (), owner=(user.uid, user.gid))

    def shim_config(self, execution: RunSpec, directory: Path, sandbox: Path | None) -> ShimConfig:
        """Return the launch parameters of a host or directory task.

        Args:
            execution: The task.
            directory: The task's directory.
            sandbox: Path of its network namespace, or None to use the daemon's.
        """
        root = prepare.image_root(execution.image) or HOST_ROOT
        changes_root = root == HOST_ROOT and self._is_host_writable
        launch = oci.to_shim_config(_configuration(execution, directory, sandbox))
        launch.directory = str(directory)
        launch.sandbox = str(sandbox) if sandbox else ""
        launch.root = root
        launch.layer = "" if changes_root else str(directory / prepare.LAYER)
        launch.hidden, launch.shared = self._hidden, self._shared
        launch.homes = _rootless_homes()
        launch.mounts = prepare.shim_mounts(prepare.load_mounts(directory))
        launch.files = prepare.shim_files(execution)
        launch.console = prepare.console(execution)
        launch.log_bytes_max = prepare.log_bytes_max(execution)
        return launch

    def exec_config(self, execution: RunSpec, directory: Path, spec: ExecSpec) -> ShimConfig:
        """Return the launch parameters of an exec process in a host or directory task.

        Args:
            execution: The running task.
            directory: The task's directory.
            spec: The command to run.
        """
        config = _configuration(execution, directory, None)
        return oci.to_exec_config(config, spec, execution, ImageConfig())


def _rootless_homes() -> tuple[str, ...]:
    """Return the home of a rootless daemon, which must be hidden: tasks run as its owner."""
    with contextlib.suppress(OSError):
        home = Path.home().resolve()
        # Some system accounts have a home such as / or /usr/sbin, which tasks need.
        if is_in_user_namespace() and home != home.parent and home.stat().st_uid == os.geteuid():
            return (str(home),)
    return ()


def _configuration(execution: RunSpec, directory: Path, sandbox: Path | None) -> oci.Json:
    user = _user(execution, directory)
    config = oci.configuration(execution, ImageConfig(), user, directory=directory, sandbox=sandbox)
    config["process"]["noNewPrivileges"] = True  # the host's setuid programs are within reach
    return config


def _user(execution: RunSpec, directory: Path) -> User:
    root = HOST_ROOT if execution.image == HOST_IMAGE else execution.image
    return prepare.pinned_user(directory, [root], prepare.user(execution), execution.options.groups)
