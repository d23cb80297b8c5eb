"""Builds the files that a task mounts from its secrets and configs."""

from collections.abc import Callable, Mapping

from cluster.agent.tasks.run_spec import NodeFacts
from cluster.model.assignment import FileContent
from cluster.model.container import FileReference
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import FileId
from cluster.model.secret_config import template_data, template_text
from cluster.model.service import TaskSpec, file_paths
from cluster.model.stack.shipped_directories import shipped_place
from cluster.model.task import Task
from cluster.model.templates import Functions, expand, values_of
from cluster.runtime.base import TaskFile

TASK_FILES_BYTES_MAX = 32 * 1024 * 1024
"""Maximum total size of one task's secrets and configs, after template expansion."""

Contents = Mapping[FileId, FileContent]


def has_contents(spec: TaskSpec, contents: Contents) -> bool:
    """Return whether `contents` has every secret and config that the task spec refers to."""
    return all(reference.id in contents for reference in (*spec.secrets, *spec.configs))


def task_files(task: Task, node: NodeFacts, contents: Contents) -> tuple[TaskFile, ...]:
    """Return the secret and config files to mount into a task, with templates expanded.

    Args:
        task: The task that mounts the files.
        node: The node's values for template placeholders.
        contents: The data of all secrets and configs that the task refers to.

    Raises:
        InvalidArgumentError: If a template refers to a secret or config that the task lacks, or the
            files exceed `TASK_FILES_BYTES_MAX`.
    """
    left = TASK_FILES_BYTES_MAX

    def take(data: bytes) -> bytes:
        nonlocal left
        left -= len(data)
        if left < 0:
            limit = f"{TASK_FILES_BYTES_MAX >> 20} MiB"
            raise InvalidArgumentError(f"the task's secrets and configs exceed {limit} in total")
        return data

    def finder(kind: str, references: tuple[FileReference, ...]) -> Callable[[str], str]:
        def find(name: str) -> str:
            found = _find(kind, references, name)
            return template_text(take(contents[found.id].data))

        return find

    spec = task.spec
    values = values_of(task, node.hostname, node.architecture)
    functions: Functions = {
        "secret": finder("secret", spec.secrets),
        "config": finder("config", spec.configs),
        "env": lambda name: dict(spec.environment).get(name, ""),
    }
    files: list[TaskFile] = []
    for path, reference in file_paths(spec):
        content = contents[reference.id]
        data = content.data
        if content.is_template:
            data = template_data(expand(template_text(data), values, functions))
        # A secret is never copied into a volume, because it must not reach a disk.
        is_shipped = reference not in spec.secrets and shipped_place(path, spec.mounts) is not None
        access = (reference.uid, reference.gid, reference.mode)
        files.append(TaskFile(path, take(data), *access, is_shipped=is_shipped))
    return tuple(files)


def _find(kind: str, references: tuple[FileReference, ...], name: str) -> FileReference:
    """Look up a template's secret or config by its target, as in Swarm, or else by its name.

    Raises:
        InvalidArgumentError: If the task has no such secret or config.
    """
    for reference in references:
        if name == reference.target:
            return reference
    for reference in references:
        if name == reference.name:
            return reference
    raise InvalidArgumentError(
        f"a template refers to {kind} {name!r}, which the service does not have"
    )
