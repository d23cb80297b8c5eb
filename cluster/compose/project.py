"""Loads Compose files into one project: parses, interpolates, validates and merges them (pure).

All files are read through a `ReadFile` callback that the caller provides.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from cluster.compose.environment import read_env
from cluster.compose.interpolation import interpolate
from cluster.compose.job_policies import with_inherited_policies
from cluster.compose.merge import merge
from cluster.compose.mounts import with_volumes_from
from cluster.compose.reader import read_yaml
from cluster.compose.schema import schema_problems
from cluster.compose.tree import ComposeError, Location, Problem, Problems, YamlNode

ReadFile = Callable[[str], bytes]
"""A function that returns the content of the file at a path, or raises `OSError`."""

SECTIONS = ("services", "networks", "volumes", "secrets", "configs", "jobs")
_WORKLOADS = ("services", "jobs")
"""The sections that have `profiles` and `extends`."""
INCLUDE_DEPTH_MAX = 16
"""Maximum depth of `include` and `extends`. The limit also stops circular references."""


@dataclass(frozen=True, slots=True)
class Project:
    """The merged content of a set of Compose files, after variable interpolation."""

    name: str
    """`COMPOSE_PROJECT_NAME`, or else the top-level `name`, or an empty string."""
    services: Mapping[str, YamlNode] = field(default_factory=dict[str, YamlNode])
    networks: Mapping[str, YamlNode] = field(default_factory=dict[str, YamlNode])
    volumes: Mapping[str, YamlNode] = field(default_factory=dict[str, YamlNode])
    secrets: Mapping[str, YamlNode] = field(default_factory=dict[str, YamlNode])
    configs: Mapping[str, YamlNode] = field(default_factory=dict[str, YamlNode])
    jobs: Mapping[str, YamlNode] = field(default_factory=dict[str, YamlNode])
    variables: Mapping[str, str] = field(default_factory=dict[str, str])
    """The variables that were used for interpolation, including those from `.env`."""
    ignored_sections: tuple[str, ...] = ()
    """The top-level keys that are set but have no effect, such as `models`."""
    directory: str = ""
    """The directory of the first file."""


def load(
    paths: Sequence[str],
    variables: Mapping[str, str],
    read: ReadFile,
    profiles: Sequence[str] = (),
) -> Project:
    """Load Compose files, resolve `include` and `extends`, and merge them into a project.

    Args:
        paths: The files; later ones override earlier ones. Relative paths in the files, and `.env`,
            are resolved against the directory of the first file.
        variables: Values for interpolation. They override the values in `.env`.
        read: Returns the content of a file.
        profiles: The active profiles besides `COMPOSE_PROFILES`, or `*` for all. Services in other
            profiles are omitted.

    Raises:
        ComposeError: With all problems that were found.
    """
    problems = Problems()
    loader = _Loader(read, problems)
    directory = posixpath.dirname(paths[0])
    with problems.collect():
        variables = {**loader.variables(directory, variables), **variables}
    root = loader.project(paths, directory, variables)
    problems.check()
    profiles = [*profiles, *map(str.strip, variables.get("COMPOSE_PROFILES", "").split(","))]
    found = {section: root.at(section).entries() for section in SECTIONS}
    found["jobs"] = {k: with_inherited_policies(k, root, loader.job_bases) for k in found["jobs"]}
    services = found["services"]
    for section in _WORKLOADS:
        enabled = {k: it for k, it in found[section].items() if _is_enabled(it, profiles)}
        found[section] = {k: with_volumes_from(it, services) for k, it in enabled.items()}
    ignored = tuple(
        key
        for key in root.entries()
        if key not in ("name", *SECTIONS) and not key.startswith("x-") and root.has(key)
    )
    name = variables.get("COMPOSE_PROJECT_NAME") or root.at("name").text()
    return Project(
        name, variables=variables, ignored_sections=ignored, directory=directory, **found
    )


def _is_enabled(service: YamlNode, profiles: Sequence[str]) -> bool:
    own = [item.text() for item in service.at("profiles").items()]
    return not own or "*" in profiles or any(name in profiles for name in own)


class _Loader:
    def __init__(self, read: ReadFile, problems: Problems) -> None:
        self._read = read
        self._problems = problems
        self.job_bases: dict[str, str] = {}
        """For each job that extends a service or job in its own file, the name of that base."""

    def variables(self, directory: str, known: Mapping[str, str]) -> Mapping[str, str]:
        """Return the variables in a directory's `.env` file, if it can be read."""
        path = posixpath.join(directory, ".env")
        try:
            text = self._read(path).decode("utf-8", "replace")
        except OSError:
            return {}
        return read_env(text, path, known)

    def project(
        self,
        paths: Sequence[str],
        directory: str,
        variables: Mapping[str, str],
        depth: int = 0,
        referenced_at: Location | None = None,
    ) -> YamlNode:
        """Return the merged tree of the files, with `include` and `extends` resolved."""
        whole = YamlNode({}, Location(paths[0], 0, directory))
        for path in paths:
            with self._problems.collect():
                tree = self._file(path, directory, variables, referenced_at or Location(path, 0))
                tree = self._with_includes(tree, directory, variables, depth)
                whole = merge(whole, self._extended(tree, variables, depth))
        return whole

    def _file(
        self, path: str, directory: str, variables: Mapping[str, str], referenced_at: Location
    ) -> YamlNode:
        """Parse, interpolate and validate one file."""
        try:
            text = self._read(path).decode()
        except OSError as error:
            message = f"failed to read {path}: {error.strerror}"
            raise ComposeError([Problem(referenced_at, "", message)]) from None
        except UnicodeDecodeError:
            raise ComposeError(
                [Problem(Location(path, 0), "", "the file is not valid UTF-8")]
            ) from None
        tree = read_yaml(text, path, directory)
        # The top-level `version` key is obsolete.
        tree = tree.with_value({k: v for k, v in tree.entries().items() if k != "version"})
        tree = interpolate(tree, variables, self._problems)
        problems = schema_problems(tree)
        if problems:
            raise ComposeError(problems)
        return tree

    def _with_includes(
        self, tree: YamlNode, directory: str, variables: Mapping[str, str], depth: int
    ) -> YamlNode:
        included = YamlNode({}, tree.location)
        for item in tree.at("include").items():
            _check_depth(item, depth)
            is_short = isinstance(item.value, str)
            if not is_short and not _texts(item.at("path")):
                raise item.error("missing key path: expected the Compose file to include")
            paths = [
                _joined(directory, n) for n in ([item] if is_short else _texts(item.at("path")))
            ]
            base = posixpath.dirname(paths[0])
            if item.has("project_directory"):
                base = _joined(directory, item.at("project_directory"))
            found = dict(variables)
            for file in _texts(item.at("env_file")):
                path = _joined(directory, file)
                found = {**read_env(self._text(path, file), path, variables), **found}
            if not item.has("env_file"):
                found = {**self.variables(base, variables), **found}
            part = self.project(paths, base, found, depth + 1, item.location)
            self._check_clashes(included, part)
            included = merge(included, part)
        return merge(included, tree.with_value(
            {k: v for k, v in tree.entries().items() if k != "include"}
        ))  # fmt: skip

    def _check_clashes(self, earlier: YamlNode, later: YamlNode) -> None:
        for section in SECTIONS:
            for name, node in later.at(section).entries().items():
                other = earlier.at(section).entries().get(name)
                if other is not None and other != node:
                    self._problems.add(
                        node.problem(
                            f"conflicts with the definition at {other.location}: rename one of them"
                        )
                    )

    def _text(self, path: str, reference: YamlNode) -> str:
        try:
            return self._read(path).decode("utf-8", "replace")
        except OSError as error:
            raise reference.error(f"failed to read {path}: {error.strerror}") from None

    def _extended(self, tree: YamlNode, variables: Mapping[str, str], depth: int) -> YamlNode:
        """Return a file's tree with the `extends` key of every service and job resolved."""
        sections = dict(tree.entries())
        for section in filter(tree.has, _WORKLOADS):
            extended: dict[str, YamlNode] = {}
            for name, node in tree.at(section).entries().items():
                with self._problems.collect():
                    extended[name] = self._service(tree, node, variables, depth)
            sections[section] = tree.at(section).with_value(extended)
        for name, job in tree.at("jobs").entries().items():
            if job.has("extends") and not job.at("extends").has("file"):
                self.job_bases[name] = _base_name(job.at("extends")).text()
            elif job.has("extends") or job.tag:  # it replaces the base of an earlier file
                self.job_bases.pop(name, None)
        return tree.with_value(sections)

    def _service(
        self, tree: YamlNode, service: YamlNode, variables: Mapping[str, str], depth: int
    ) -> YamlNode:
        """Return a service or job merged with its base. A job may extend either kind."""
        extends = service.at("extends")
        if extends.is_null:
            return service
        _check_depth(extends, depth)
        requested = _base_name(extends)
        if extends.has("file"):
            path = _joined(service.location.directory, extends.at("file"))
            tree = self._file(path, posixpath.dirname(path), variables, extends.location)
        bases = tree.at("services").entries()
        if service.path.startswith("jobs."):
            bases = {**tree.at("jobs").entries(), **bases}
        if requested.text() not in bases:
            raise requested.error(f"{tree.location.file} has no service {requested.text()!r}")
        base = self._service(tree, bases[requested.text()], variables, depth + 1)
        # A manual `restore` that extends `backup` must not inherit its schedule.
        base = base.with_value({key: it for key, it in base.entries().items() if key != "triggers"})
        own = {key: node for key, node in service.entries().items() if key != "extends"}
        return replace(merge(base, service.with_value(own), "services.*"), path=service.path)


def _base_name(extends: YamlNode) -> YamlNode:
    return extends if isinstance(extends.value, str) else extends.at("service")


def _check_depth(node: YamlNode, depth: int) -> None:
    if depth >= INCLUDE_DEPTH_MAX:
        raise node.error(
            f"circular include or extends, or nested more than {INCLUDE_DEPTH_MAX} levels"
        )


def _texts(node: YamlNode) -> list[YamlNode]:
    """Normalize a string or a list of strings to a list of nodes."""
    return [node] if isinstance(node.value, str) else node.items()


def _joined(directory: str, path: YamlNode) -> str:
    return posixpath.normpath(posixpath.join(directory, path.text()))
