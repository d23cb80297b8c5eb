"""Keeps the symbolic links of a Compose project from reaching the client's other files.

An operator can review the paths in a Compose file, but does not see the links that came with it.

Invariant: a path leads no further out of the project than it is written. `./conf` stays in the
project's directory, and `../conf` in its parent, which may belong to the same repository.
"""

import os
import re
import stat
from collections.abc import Collection, Iterator
from pathlib import Path

from cluster.client.compose.build import Build
from cluster.client.compose.file_modes import FileMode
from cluster.client.compose.tree import ComposeError, Location, Problem
from cluster.formats.user_file import FILE_BYTES_MAX, read_file

_DOCKERFILES = ("Dockerfile", "dockerfile", "Containerfile")
_CACHE_DIRECTORY = re.compile(r'\b(?:src|dest)=([^,"]+)', re.IGNORECASE)


def link_error(path: str, directory: str) -> str:
    """Return an error message if `path` leaves the project in `directory`, or an empty string."""
    written = Path(os.path.normpath(Path(path).absolute()))
    try:
        target = _resolved(path)
        project = _resolved(directory)
        limits = [it for it in map(_resolved, written.parents) if project.is_relative_to(it)]
    except (OSError, ValueError) as error:
        return f"failed to resolve {path}: {error}"
    if all(map(target.is_relative_to, limits)):
        return ""
    return (
        f"{path} leaves the project through a symbolic link "
        f"(if you mean {os.path.relpath(target, directory)}, use that path or a copy)"
    )


def read_project_file(
    directory: str, named: Collection[str], path: str, bytes_max: int = FILE_BYTES_MAX
) -> bytes:
    """Return the content of a file that a project refers to.

    Args:
        directory: The project's directory.
        named: The Compose files on the command line. They may be links, or - for standard input.
        path: The file's absolute path.
        bytes_max: The size limit.

    Raises:
        ComposeError: If the path leaves the project. Unlike `OSError`, no caller ignores it.
    """
    if Path(path) in (Path(it).absolute() for it in named):
        return read_file("/dev/stdin" if Path(path).name == "-" else path, bytes_max)
    # A directory fails as it does without a link: `.env` may be a virtual environment.
    if not Path(path).is_dir() and (error := link_error(path, directory)):
        raise ComposeError([Problem(Location(path, 0), "", error)])
    return read_file(path, bytes_max)


def file_mode(path: str) -> FileMode | None:
    """Return the owner and mode of the file of a secret or config, or None if it is missing."""
    try:
        return mode_in(Path(path).stat())
    except OSError:
        return None


def mode_in(status: os.stat_result) -> FileMode:
    """Return the owner and mode in a file's status. Those of a pipe say nothing about its data."""
    if not stat.S_ISREG(status.st_mode):
        return FileMode()
    return FileMode(status.st_uid, status.st_gid, status.st_mode & 0o777)


def build_link_problems(build: Build, directory: str) -> Iterator[Problem]:
    """Yield a problem for each path of a build that leaves the project.

    The builder itself confines the links within a context. URLs are checked too, because Docker
    prefers a directory of the same name, such as `github.com/a/b`.
    """
    paths = [build.context, build.dockerfile, *(it.file for it in build.secrets)]
    if not (build.dockerfile or build.dockerfile_inline):
        paths += filter(os.path.islink, (f"{build.context}/{it}" for it in _DOCKERFILES))
    paths += (it.partition("=")[2] for it in build.additional_contexts)
    paths += (key for it in build.ssh for key in it.partition("=")[2].split(","))
    paths += _CACHE_DIRECTORY.findall(",".join((*build.cache_from, *build.cache_to)))
    for path in paths:
        if path and (error := link_error(path, directory)):
            yield build.definition.problem(error)


def _resolved(path: str | Path) -> Path:
    # Without `strict`, links beyond PATH_MAX are not followed, although the kernel follows them.
    return Path(os.path.realpath(path, strict=os.access(path, os.F_OK)))
