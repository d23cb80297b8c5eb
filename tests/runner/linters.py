"""The linters and type checkers of `make check`. CI runs `make lint types` on all files."""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

from tests.runner.files import matching
from tests.runner.jobs import Job

_TYPE_SETTINGS = ("deploy/requirements-dev.txt", "pyproject.toml", "tests/stubs")
"""A change of these can affect the types of any file."""


def linter_jobs(checkout: Path, changed: Sequence[str] | None) -> list[Job]:
    """Return the jobs for the changed paths, or for all files if those are unknown.

    mypy has a cache, so it checks everything, including the callers of a changed function. pyright
    has none, and checks only the changed files.
    """
    commands = {
        "format": ["ruff", "format", "--check", "."],
        "ruff": ["ruff", "check", "--no-cache", "."],
        "imports": ["lint-imports"],
        "mypy": ["mypy"],
    }
    if changed is None or "deploy/setup" in changed:
        commands["mypy-setup"] = ["mypy", "deploy/setup"]
    if changed is None or matching(changed, _TYPE_SETTINGS):
        commands["pyright"] = ["pyright"]
    elif files := _pyright_files(checkout, changed):
        commands["pyright"] = ["pyright", *files]
    programs = Path(sys.executable).parent
    return [
        Job(name, "linters", (str(programs / program), *arguments))
        for name, (program, *arguments) in commands.items()
    ]


def _pyright_files(checkout: Path, changed: Sequence[str]) -> list[str]:
    settings = tomllib.loads((checkout / "pyproject.toml").read_text())["tool"]["pyright"]
    included = matching(changed, settings["include"])
    return sorted(path for path in included if path.endswith(".py") and (checkout / path).exists())
