"""Selects the files of a project as `docker compose` does, and loads them."""

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from cluster.client.compose.environment import dotenv, read_env_files
from cluster.client.compose.project import Project, load, read_name, refers_to_name
from cluster.client.compose.stack import Stack, translate
from cluster.client.compose.tree import Location, Problem, Problems, YamlNode
from cluster.client.errors import CliError
from cluster.client.stack.inputs import DeployOptions
from cluster.client.stack.project_files import file_mode, link_error, read_project_file
from cluster.client.stack.project_markers import DEFAULT_FILES
from cluster.client.stack.report import compose_errors, relative_location
from cluster.client.terminal.output import echo
from cluster.formats.user_file import read_file

_STACK_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_-]{0,39}")
_OVERRIDES = ("compose.override.yml", "compose.override.yaml", "docker-compose.override.yml",
              "docker-compose.override.yaml")  # fmt: skip
"""As in `docker compose`, the first one that exists is merged into a default Compose file."""


def load_stack(options: DeployOptions) -> tuple[Project, Stack]:
    """Load the project of a deployment, print its warnings, and translate it.

    Raises:
        CliError: If there is no Compose file, or the project or its name is invalid.
    """
    with compose_errors():
        project = load_project(options.files, options.env_files, options.profiles, options.name)
        print_warnings(project.warnings)
        if not _STACK_NAME.fullmatch(project.name):
            raise CliError(
                f"invalid stack name {project.name!r}: expected up to 40 letters, digits, - and _"
            )
        read = partial(read_project_file, project.directory, ())
        stack = translate(project, project.name, read, file_mode, lambda size, it: read(it, size))
    print_warnings(stack.unset_variables)
    return project, stack


def print_warnings(warnings: Iterable[Problem]) -> None:
    """Print each warning about the Compose files once."""
    for warning in dict.fromkeys(warnings):
        echo(f"warning: {relative_location(warning)}", err=True)


def load_project(
    files: Sequence[str], env_files: Sequence[str], profiles: Sequence[str], name: str = ""
) -> Project:
    """Load the project that the command line selects. Each empty argument has a default.

    Raises:
        CliError: If there is no Compose file.
        ComposeError: If a file is invalid or cannot be read.
    """
    env = _EnvFiles()
    paths, variables = _select(env, files, env_files, name)
    if not paths:
        raise CliError(f"no Compose file found: specify one with -c, or create {DEFAULT_FILES[0]}")
    if paths[1:] and not files and not variables.get("COMPOSE_FILE"):
        first, override = (Path(it).name for it in paths)
        echo(f"note: {override} is merged: to omit it, use -c {first}", err=True)
    read = partial(read_project_file, str(Path(paths[0]).parent), files)
    project = load(paths, variables, read, profiles, default_name=Path.cwd().name)
    warnings = (*env.problems.warnings, *project.warnings)
    return replace(project, warnings=warnings, uses_name=project.uses_name or env.uses_name)


def default_stack_name() -> str:
    """Return the name that `stack deploy` would use without arguments, or "" outside a project.

    The files need not be valid otherwise: a colleague may lack the variables that they require.

    Raises:
        CliError: If a file that could set the name cannot be read.
    """
    with compose_errors():
        paths, variables = _select(_EnvFiles(), (), (), "")
        if not paths:
            return variables.get("COMPOSE_PROJECT_NAME", "")
        read = partial(read_project_file, str(Path(paths[0]).parent), ())
        return read_name(paths, variables, read, default_name=Path.cwd().name)


def _select(
    env: _EnvFiles, files: Sequence[str], env_files: Sequence[str], name: str
) -> tuple[list[str], dict[str, str]]:
    """Return the absolute paths of the Compose files, if any, and the variables for them."""
    variables = dict(os.environ)
    if name:
        variables["COMPOSE_PROJECT_NAME"] = name
    env_files = env_files or [it for it in variables.get("COMPOSE_ENV_FILES", "").split(",") if it]
    start = Path(files[0]).absolute().parent if files else Path.cwd()
    variables = env.add(variables, env_files, start)
    paths = [str(Path(it).absolute()) for it in files or _default_files(variables)]
    if paths and Path(paths[0]).parent != start and not env_files:
        variables = env.add(variables, (), Path(paths[0]).parent)
    return paths, variables


class _EnvFiles:
    """Reads the files that provide the variables for interpolation."""

    def __init__(self) -> None:
        self.problems = Problems()
        self.uses_name = False

    def add(
        self, variables: dict[str, str], named: Sequence[str], directory: Path
    ) -> dict[str, str]:
        """Add the variables of the `named` files, or else those of the directory's `.env`."""

        def read(path: str) -> bytes:
            # The user chose the named files, so they may be links.
            content = read_file(path) if named else read_project_file(str(directory), (), path)
            self.uses_name |= refers_to_name(content)
            return content

        files = dotenv(str(directory))
        if named:
            option = Location("--env-file", 0, str(Path.cwd()))
            files = YamlNode([YamlNode(it, option) for it in named], option)
        elif os.environ.get("COMPOSE_DISABLE_ENV_FILE", "").lower() in ("1", "t", "true"):
            return variables
        return read_env_files(files, variables, read, self.problems) | variables


def _default_files(variables: Mapping[str, str]) -> list[str]:
    if selected := variables.get("COMPOSE_FILE"):
        paths = selected.split(variables.get("COMPOSE_PATH_SEPARATOR") or ":")
        # The first file sets the project's directory, against which all later paths are checked.
        for path in paths:
            if error := link_error(path, str(Path.cwd())):
                raise CliError(f"invalid COMPOSE_FILE: {error}")
        return paths
    path = next((name for name in DEFAULT_FILES if Path(name).is_file()), "")
    if not path:
        return []
    override = next((name for name in _OVERRIDES if Path(name).is_file()), "")
    if override and "compose" in path:
        return [path, override]
    return [path]
