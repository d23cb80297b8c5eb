"""Tasks as processes of this machine, confined by namespaces: image `host` and root directories.

Driven by `supervised`, which keeps what a task has whatever it runs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from cluster.runtime import prepare
from cluster.runtime.base import ExecSpec, Execution
from cluster.runtime.capabilities import held_by, mask_of
from cluster.runtime.launch import MACHINE, Launch
from cluster.runtime.seccomp import compile_filter
from cluster.runtime.users import find_user
from cluster.volumes.mounts import ImageFiles


class Processes:
    """Knows how to run programs of the machine, or of a directory."""

    def __init__(
        self, *, hidden: Sequence[str], shared: Sequence[str], is_host_writable: bool
    ) -> None:
        """Take what tasks may see of the machine, as `SupervisedRuntime` says it."""
        self._hidden = tuple(hidden)
        self._shared = tuple(shared)
        self._is_host_writable = is_host_writable

    async def prepare(
        self,
        execution: Execution,
        directory: Path,  # noqa: ARG002
        tell: Callable[[str], None],  # noqa: ARG002
    ) -> None:
        """See `supervised.Kind`."""
        prepare.check(execution, self._hidden)

    def files(self, execution: Execution, directory: Path) -> ImageFiles:  # noqa: ARG002
        """See `supervised.Kind`."""
        root = prepare.image_root(execution.image)
        user = find_user([root or MACHINE], prepare.user(execution))
        return ImageFiles((root,) if root else (), owner=(user.uid, user.gid))

    def launch(self, execution: Execution, directory: Path, sandbox: Path | None) -> Launch:
        """See `supervised.Kind`."""
        root = prepare.image_root(execution.image) or MACHINE
        capabilities = held_by(execution.options)
        changes_root = root == MACHINE and self._is_host_writable
        return Launch(
            directory=str(directory),
            sandbox=str(sandbox) if sandbox else "",
            root=root,
            console=prepare.console(execution),
            log_bytes_max=prepare.log_bytes_max(execution),
            layer="" if changes_root else str(directory / prepare.LAYER),
            working_directory=execution.working_directory or "/",
            hostname=prepare.hostname(execution),
            user=prepare.user(execution),
            arguments=execution.arguments,
            hidden=self._hidden,
            shared=self._shared,
            capabilities=str(mask_of(capabilities)),
            filter=compile_filter(capabilities),
            environment=execution.environment,
            mounts=prepare.launched(prepare.kept_mounts(directory)),
            files=prepare.launched_files(execution),
        )

    def enter(self, execution: Execution, directory: Path, spec: ExecSpec) -> Launch:  # noqa: ARG002
        """See `supervised.Kind`."""
        return Launch(
            working_directory=spec.working_directory or execution.working_directory or "/",
            user=spec.user or prepare.user(execution),
            environment=(*execution.environment, *spec.environment),
        )
