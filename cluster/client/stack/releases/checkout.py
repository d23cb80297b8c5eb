"""Names the Git commit of a project, and tells whether the files differ from it.

A project can bring its own Git configuration, with which `git status` would run programs: a file
system monitor, filters, hooks, or a fetch of missing objects.

Invariant: in the project's repository, Git only reads references and settings. The files are
compared in an empty repository that borrows the project's index and objects.

Source: `docs/design/deployments.md`.
"""

import os
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

GIT_TIMEOUT_S = 10.0
SUBMODULE_DEPTH_MAX = 4
DIRTY = "-dirty"
UNCHECKED = "-unchecked"
_SETTINGS = r"^core\.(autocrlf|eol|excludesfile|filemode|ignorecase|precomposeunicode|symlinks)$"
"""The project's settings that affect the comparison. None of them names a program."""
_LOCATIONS = (
    "GIT_DIR", "GIT_COMMON_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_OBJECT_DIRECTORY",
)  # fmt: skip
"""Variables that would select another repository, for example if a Git hook deploys."""
_SUBMODULE_MODE = "160000 "
_FAILURES = (OSError, ValueError, subprocess.SubprocessError)


def read_commit(directory: str) -> str:
    """Return the commit of a directory's checkout, such as `1a2b3c4`, or "" if it has none.

    It ends with `DIRTY` if `git status` would list a file, or with `UNCHECKED` if that is unknown.
    """
    try:
        commit = _git(Path(directory), "rev-parse", "--short", "HEAD").strip()
    except _FAILURES:
        return ""
    try:
        return commit + DIRTY if _has_changes(Path(directory), SUBMODULE_DEPTH_MAX) else commit
    except _FAILURES:
        return commit + UNCHECKED


def confirm_commit(directory: str, earlier: str) -> str:
    """Return an earlier result of `read_commit`, marked as dirty if the checkout has changed."""
    if not earlier or read_commit(directory) == earlier:
        return earlier
    return earlier.partition("-")[0] + DIRTY


def _has_changes(directory: Path, depth_left: int) -> bool:
    """Return whether a checkout or a submodule has modified, staged or untracked files."""
    paths = (word for it in ("index", "objects", "info") for word in ("--git-path", it))
    found = _git(directory, "rev-parse", "--show-toplevel", "--show-object-format", *paths, "HEAD")
    top, object_format, index, objects, info, head = found.splitlines()
    if not depth_left or not directory.resolve().is_relative_to(top):
        raise ValueError("the work tree is nested too deeply, or is elsewhere")
    with tempfile.TemporaryDirectory(prefix="hivewire-") as temporary:
        _create_repository(Path(temporary), head, object_format, (directory / info).absolute())
        borrowed = {
            "GIT_DIR": temporary,
            "GIT_WORK_TREE": top,
            "GIT_INDEX_FILE": str((directory / index).absolute()),
            "GIT_OBJECT_DIRECTORY": str((directory / objects).absolute()),
        }
        options = ["--no-optional-locks", "-c", "core.fsmonitor=", *_settings(directory)]
        # Git would look for changes in a submodule with the submodule's own configuration.
        scope = ("--no-renames", "--untracked-files=normal", "--ignore-submodules=dirty")
        if _git(Path(top), *options, "status", "--porcelain", *scope, variables=borrowed):
            return True
        entries = _git(Path(top), *options, "ls-files", "--stage", "-z", variables=borrowed)
    links = (it for it in entries.split("\0") if it.startswith(_SUBMODULE_MODE))
    submodules = (Path(top, it.partition("\t")[2]) for it in links)
    return any(_has_changes(it, depth_left - 1) for it in submodules if (it / ".git").exists())


def _create_repository(path: Path, head: str, object_format: str, info: Path) -> None:
    (path / "refs").mkdir()
    (path / "info").symlink_to(info)  # has the patterns of ignored files
    (path / "HEAD").write_text(f"{head}\n")
    (path / "config").write_text(
        f"[core]\nrepositoryformatversion = 1\n[extensions]\nobjectformat = {object_format}\n"
    )


def _settings(directory: Path) -> list[str]:
    """Return the options that pass on a checkout's `_SETTINGS`."""
    listed = ""
    with suppress(subprocess.CalledProcessError):  # none is set
        listed = _git(directory, "config", "-z", "--get-regexp", _SETTINGS)
    settings = (it.replace("\n", "=", 1) for it in listed.split("\0") if it)
    return [word for it in settings for word in ("-c", it)]


def _git(directory: Path, *arguments: str, variables: Mapping[str, str] | None = None) -> str:
    inherited = {name: it for name, it in os.environ.items() if name not in _LOCATIONS}
    output = subprocess.check_output(
        ["git", "-C", str(directory), *arguments],
        env={**inherited, **(variables or {})},
        stdin=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        timeout=GIT_TIMEOUT_S,
    )
    return os.fsdecode(output)
