"""Loads Compose files into one project: parses, interpolates, validates and merges them (pure).

All files are read through a `ReadFile` callback that the caller provides. Each is parsed once, and
validated once for each set of variables, however many `include` and `extends` keys lead to it.
"""

import posixpath
import re
from collections import ChainMap
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, reduce

from cluster.client.compose.environment import dotenv, read_env_files
from cluster.client.compose.interpolation import interpolate
from cluster.client.compose.job_policies import with_inherited_policies
from cluster.client.compose.merge import as_list, as_mapping, merge, normalized, without_tags
from cluster.client.compose.mounts import with_volumes_from
from cluster.client.compose.reader import read_yaml
from cluster.client.compose.schema import schema_problems
from cluster.client.compose.tree import (
    ComposeError,
    Location,
    Problem,
    Problems,
    YamlNode,
    plain,
    text_errors,
)
from cluster.model.syntax.user_text import decode_text

type ReadFile = Callable[[str], bytes]
"""A function that returns the content of the file at a path, or raises `OSError`."""

SECTIONS = ("services", "networks", "volumes", "secrets", "configs", "jobs")
_WORKLOADS = ("services", "jobs")
"""The sections that have `profiles` and `extends`."""
INCLUDE_DEPTH_MAX = 16
"""Maximum depth of `include` and `extends`."""
INCLUDES_MAX = 2000
"""Maximum number of included projects. One counts again if it is included with other variables."""


@dataclass(frozen=True)
class Project:
    """The merged content of a set of Compose files, after variable interpolation."""

    name: str
    """`COMPOSE_PROJECT_NAME`, or else the top-level `name`, or else the default name."""
    services: Mapping[str, YamlNode] = field(default_factory=dict)
    networks: Mapping[str, YamlNode] = field(default_factory=dict)
    volumes: Mapping[str, YamlNode] = field(default_factory=dict)
    secrets: Mapping[str, YamlNode] = field(default_factory=dict)
    configs: Mapping[str, YamlNode] = field(default_factory=dict)
    jobs: Mapping[str, YamlNode] = field(default_factory=dict)
    variables: Mapping[str, str] = field(default_factory=dict)
    """The variables that were used for interpolation, including those from `.env`."""
    ignored_sections: tuple[str, ...] = ()
    """The top-level keys that are set but have no effect, such as `models`."""
    directory: str = ""
    """The directory of the first file."""
    secret_variables: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """For each secret of an included project, the variables of that project."""
    warnings: tuple[Problem, ...] = ()
    """The references to variables that are not set."""
    references: Mapping[str, bool] = field(default_factory=dict)
    """See `Problems.references`."""
    uses_name: bool = False
    """Whether a Compose file, or a file with its variables, refers to `COMPOSE_PROJECT_NAME`."""

    @cached_property
    def link_aliases(self) -> Mapping[str, list[str]]:
        """The names that the `links` of all services give to each service."""
        found: dict[str, list[str]] = {}
        for service in self.services.values():
            for link in service.at("links").items():
                name, colon, alias = link.text().partition(":")
                if colon:
                    found.setdefault(name, []).append(alias)
        return found


def load(
    paths: Sequence[str],
    variables: Mapping[str, str],
    read: ReadFile,
    profiles: Sequence[str] = (),
    default_name: str = "",
) -> Project:
    """Load Compose files, resolve `include` and `extends`, and merge them into a project.

    Args:
        paths: The files; later ones override earlier ones. Relative paths in the files are resolved
            against the directory of the first file.
        variables: Values for interpolation, including those from `.env`.
        read: Returns the content of a file.
        profiles: The active profiles, or `*` for all. Defaults to `COMPOSE_PROFILES`. Services in
            other profiles are omitted.
        default_name: The project's name, unless a variable or a file sets it.

    Raises:
        ComposeError: With all problems that were found.
    """
    problems = Problems()
    loader = _Loader(read, problems)
    directory = posixpath.dirname(paths[0])
    name = loader.name(paths, variables, default_name)
    variables = {**variables, "COMPOSE_PROJECT_NAME": name}
    root = loader.project(paths, directory, variables)
    problems.check()
    profiles = profiles or [*map(str.strip, variables.get("COMPOSE_PROFILES", "").split(","))]
    found = {section: root.at(section).entries() for section in SECTIONS}
    found["jobs"] = {k: with_inherited_policies(k, root, loader.job_bases) for k in found["jobs"]}
    every_service = {k: normalized(it) for k, it in found["services"].items()}
    for section, nodes in found.items():
        found[section] = {k: normalized(it) for k, it in nodes.items() if _is_enabled(it, profiles)}
    for section in _WORKLOADS:
        found[section] = {
            k: _with_implied_keys(with_volumes_from(service, every_service), found["services"])
            for k, service in found[section].items()
        }
    ignored = tuple(
        key
        for key in root.entries()
        if key not in ("name", *SECTIONS) and not key.startswith("x-") and root.has(key)
    )
    return Project(
        name,
        variables=variables,
        ignored_sections=ignored,
        directory=directory,
        secret_variables=loader.secret_variables,
        warnings=tuple(problems.warnings),
        references=problems.references,
        uses_name=loader.uses_name,
        **found,
    )


def read_name(
    paths: Sequence[str], variables: Mapping[str, str], read: ReadFile, default_name: str
) -> str:
    """Return the name that `load` gives a project, without validating the rest of its files.

    Raises:
        ComposeError: If a file cannot be read or parsed.
    """
    problems = Problems()
    name = _Loader(read, problems).name(paths, variables, default_name)
    problems.check()
    return name


def refers_to_name(content: bytes) -> bool:
    """Return whether a file uses the value of `COMPOSE_PROJECT_NAME`."""
    return re.search(rb"\$\{?COMPOSE_PROJECT_NAME", content) is not None


def _valid_name(name: str) -> str:
    return re.sub(r"[^a-z0-9_-]", "", name.lower()).strip("-_")


def _with_implied_keys(service: YamlNode, services: Mapping[str, YamlNode]) -> YamlNode:
    """Resolve `network_mode: default`, and add the dependencies of `links` and `volumes_from`."""
    entries = dict(service.entries())
    if service.at("network_mode").text() == "default":
        del entries["network_mode"]
    dependencies = as_mapping(service.at("depends_on"), "")
    for item in (*service.at("links").items(), *service.at("volumes_from").items()):
        if (other := item.text().partition(":")[0]) in services:
            started = item.with_value({"condition": item.with_value("service_started")})
            dependencies = dependencies.with_value({other: started} | dependencies.entries())
            entries["depends_on"] = dependencies
    return service.with_value(entries)


def _is_enabled(service: YamlNode, profiles: Sequence[str]) -> bool:
    own = [item.text() for item in service.at("profiles").items()]
    return not own or "*" in profiles or any(name in profiles for name in own)


class _Loader:
    def __init__(self, read: ReadFile, problems: Problems) -> None:
        self._read_file = read
        self._read = cache(self._read_uncached)  # standard input can be read only once
        self._parsed = cache(self._parse)
        # Equal sets of variables are one object, which `_scopes` keeps alive. Its `id` is a key.
        self._scopes: dict[Hashable, Mapping[str, str]] = {}
        self._include_variables: dict[Hashable, Mapping[str, str]] = {}
        self._included: dict[Hashable, YamlNode] = {}
        self._base_files: dict[Hashable, YamlNode | list[Problem]] = {}
        self._problems = problems
        self.job_bases: dict[str, str] = {}
        """For each job that extends a service or job in its own file, the name of that base."""
        self.secret_variables: dict[str, Mapping[str, str]] = {}
        self.uses_name = False

    def _read_uncached(self, path: str) -> bytes:
        content = self._read_file(path)
        self.uses_name |= refers_to_name(content)
        return content

    def name(self, paths: Sequence[str], variables: Mapping[str, str], default: str) -> str:
        """Return `Project.name`, which the files' other values may refer to."""
        if chosen := variables.get("COMPOSE_PROJECT_NAME"):
            return chosen
        name = ""
        for path in paths:
            with self._problems.collect():
                for tree in self._documents(path, posixpath.dirname(paths[0]), Location(path, 0)):
                    if isinstance(tree.at("name").value, str):
                        name = interpolate(tree.at("name"), variables, Problems()).text() or name
        if re.fullmatch(r"[a-zA-Z0-9][\w-]*", name, re.ASCII):
            return name
        return _valid_name(name) or _valid_name(default)

    def project(
        self,
        paths: Sequence[str],
        directory: str,
        variables: Mapping[str, str],
        including: tuple[str, ...] = (),
        referenced_at: Location | None = None,
    ) -> YamlNode:
        """Return the merged tree of the files, with `include` and `extends` resolved.

        `including` has the files whose `include` keys lead here, starting with the outermost.
        """
        whole = YamlNode({}, Location(paths[0], 0, directory))
        for path in paths:
            with self._problems.collect():
                documents = self._documents(path, directory, referenced_at or Location(path, 0))
                if not documents and path == paths[0] and not referenced_at:
                    raise whole.error("the file is empty")
                for document in documents:
                    tree = self._checked(document, variables)
                    tree = self._with_includes(tree, directory, variables, (*including, path))
                    whole = without_tags(merge(whole, self._extended(tree, variables)))
        return whole

    def _documents(self, path: str, directory: str, referenced_at: Location) -> list[YamlNode]:
        try:
            return self._parsed(path, directory)
        except OSError as error:
            message = f"failed to read {path}: {error.strerror}"
            raise ComposeError([Problem(referenced_at, "", message)]) from None

    def _parse(self, path: str, directory: str) -> list[YamlNode]:
        with text_errors():
            return read_yaml(decode_text(self._read(path), path), path, directory)

    def _checked(self, tree: YamlNode, variables: Mapping[str, str]) -> YamlNode:
        """Interpolate and validate one document."""
        # The top-level `version` key is obsolete.
        tree = tree.with_value({k: v for k, v in tree.entries().items() if k != "version"})
        tree = interpolate(tree, variables, self._problems)
        problems = schema_problems(tree)
        if problems:
            raise ComposeError(problems)
        return tree

    def _with_includes(
        self,
        tree: YamlNode,
        directory: str,
        variables: Mapping[str, str],
        including: tuple[str, ...],
    ) -> YamlNode:
        items = tree.at("include").items()
        parts = [self._part(item, directory, variables, including) for item in items]
        own = tree.with_value({k: v for k, v in tree.entries().items() if k != "include"})
        return merge(_combined(parts), own) if parts else own

    def _part(
        self,
        item: YamlNode,
        directory: str,
        variables: Mapping[str, str],
        including: tuple[str, ...],
    ) -> YamlNode:
        """Return the project that one item of `include` names."""
        names = [item] if isinstance(item.value, str) else as_list(item.at("path"))
        if not names:
            raise item.error("missing key path: expected the Compose file to include")
        paths = tuple(_joined(directory, name) for name in names)
        for path in paths:
            _check_chain(item, including, path)
        base = posixpath.dirname(paths[0])
        if item.has("project_directory"):
            base = _joined(directory, item.at("project_directory"))
        files = item.at("env_file") if item.has("env_file") else dotenv(base)
        found = self._with_env_files(files, variables)
        key = (paths, base, id(found))
        if key not in self._included:
            if len(self._included) >= INCLUDES_MAX:
                raise item.error(f"too many included projects: expected at most {INCLUDES_MAX}")
            part = self.project(paths, base, found, including, item.location)
            for name in part.at("secrets").entries():
                self.secret_variables.setdefault(name, found)
            self._included[key] = _self_contained(part, base, found)
        return self._included[key]

    def _with_env_files(self, files: YamlNode, variables: Mapping[str, str]) -> Mapping[str, str]:
        """Return the variables of an included project. Those of its parent take precedence."""
        key = (repr(plain(files)), files.location.directory, id(variables))
        if key not in self._include_variables:
            added = read_env_files(files, variables, self._read, self._problems)
            if not added.keys() <= variables.keys():
                found = {**added, **variables}
                variables = self._scopes.setdefault(frozenset(found.items()), found)
            self._include_variables[key] = variables
        return self._include_variables[key]

    def _base_file(self, path: str, variables: Mapping[str, str], at: Location) -> YamlNode:
        """Return the tree of a file that `extends` names."""
        key = (path, id(variables))
        if key not in self._base_files:
            try:
                documents = self._documents(path, posixpath.dirname(path), at)
                checked = (self._checked(it, variables) for it in documents)
                tree = reduce(merge, checked, YamlNode({}, Location(path, 0)))
                self._base_files[key] = _with_required_dependencies(tree)
            except ComposeError as error:
                self._base_files[key] = error.problems
        found = self._base_files[key]
        if isinstance(found, list):
            raise ComposeError(found)
        return found

    def _extended(self, tree: YamlNode, variables: Mapping[str, str]) -> YamlNode:
        """Return a file's tree with the `extends` key of every service and job resolved."""
        sections = dict(tree.entries())
        for section in filter(tree.has, _WORKLOADS):
            extended: dict[str, YamlNode] = {}
            for name, node in tree.at(section).entries().items():
                with self._problems.collect():
                    extended[name] = self._service(tree, node, variables, ())
            sections[section] = tree.at(section).with_value(extended)
        for name, job in tree.at("jobs").entries().items():
            if job.has("extends") and not job.at("extends").has("file"):
                self.job_bases[name] = _base_name(job.at("extends")).text()
            elif job.has("extends") or job.tag:  # it replaces the base of an earlier file
                self.job_bases.pop(name, None)
        return tree.with_value(sections)

    def _service(
        self,
        tree: YamlNode,
        service: YamlNode,
        variables: Mapping[str, str],
        extending: tuple[str, ...],
    ) -> YamlNode:
        """Return a service or job merged with its base. A job may extend either kind."""
        extends = service.at("extends")
        if extends.is_null:
            return service
        link = f"{extends.location.file}:{service.path}"
        _check_chain(extends, extending, link)
        requested = _base_name(extends)
        if extends.has("file"):
            path = _joined(service.location.directory, extends.at("file"))
            tree = self._base_file(path, variables, extends.location)
        bases = ChainMap(tree.at("services").entries())
        if service.path.startswith("jobs."):
            bases.maps.append(tree.at("jobs").entries())
        if requested.text() not in bases:
            raise requested.error(f"{tree.location.file} has no service {requested.text()!r}")
        base = self._service(tree, bases[requested.text()], variables, (*extending, link))
        base = without_tags(base)
        # A manual `restore` that extends `backup` must not inherit its schedule.
        base = base.with_value({key: it for key, it in base.entries().items() if key != "triggers"})
        own = {key: node for key, node in service.entries().items() if key != "extends"}
        return replace(merge(base, service.with_value(own), "services.*"), path=service.path)


def _combined(parts: Sequence[YamlNode], path: str = "") -> YamlNode:
    """Merge included projects, of which the first one wins.

    Merging them in pairs would copy all earlier services for each project. Definitions are
    therefore grouped by name first. Most have one source, even if several paths lead to it.
    """
    if path in ("", *SECTIONS) and all(isinstance(it.value, dict) for it in parts):
        groups: dict[str, list[YamlNode]] = {}
        for part in reversed(parts):
            for name, node in part.entries().items():
                groups.setdefault(name, []).append(node)
        prefix = f"{path}." if path else ""
        return parts[0].with_value({
            name: _combined(nodes[::-1], prefix + name.replace(".", "-"))
            for name, nodes in groups.items()
        })  # fmt: skip
    return reduce(
        lambda first, other: first if other == first else merge(other, first, path), parts
    )


def _self_contained(part: YamlNode, directory: str, variables: Mapping[str, str]) -> YamlNode:
    """Spell out the values that an included project takes from its own directory and variables."""
    sections = dict(part.entries())
    for section in filter(part.has, _WORKLOADS):
        workloads = part.at(section).entries().items()
        resolved = {name: _with_defaults(it, directory, variables) for name, it in workloads}
        sections[section] = part.at(section).with_value(resolved)
    return part.with_value(sections)


def _with_defaults(service: YamlNode, directory: str, variables: Mapping[str, str]) -> YamlNode:
    entries = dict(service.entries())
    if service.has("build"):
        context = YamlNode(".", replace(service.location, directory=directory))
        entries["build"] = merge(context, service.at("build"), "services.*.build")
    if own := as_mapping(service.at("environment"), "=").entries():
        inherited = {k: it.with_value(variables.get(k)) for k, it in own.items() if it.is_null}
        entries["environment"] = service.at("environment").with_value(own | inherited)
    return service.with_value(entries)


def _with_required_dependencies(tree: YamlNode) -> YamlNode:
    """Spell out the default `required: true` in `depends_on`.

    Compose does this only in a file that `extends` names, and before it merges the services there.
    The default then overrides an earlier `required: false`.
    """
    services = dict(tree.at("services").entries())
    for name, service in services.items():
        dependencies = service.at("depends_on")
        if isinstance(dependencies.value, dict):  # `merge` expands the list form
            explicit = {
                target: node.with_value({"required": node.with_value(True)} | node.entries())
                for target, node in dependencies.value.items()
                if not node.tag
            }
            depends_on = dependencies.with_value(dependencies.value | explicit)
            services[name] = service.with_value(service.entries() | {"depends_on": depends_on})
    return tree.with_value(tree.entries() | {"services": tree.at("services").with_value(services)})


def _base_name(extends: YamlNode) -> YamlNode:
    return extends if isinstance(extends.value, str) else extends.at("service")


def _check_chain(node: YamlNode, chain: tuple[str, ...], link: str) -> None:
    """Reject an `include` or `extends` that leads back into its chain, or makes it too long."""
    if link in chain:
        cycle = (*chain[chain.index(link) :], link)
        names = (it.removeprefix(f"{node.location.directory}/") for it in cycle)
        raise node.error(f"circular include or extends: {' -> '.join(names)}")
    if len(chain) > INCLUDE_DEPTH_MAX:
        raise node.error(f"include or extends is nested more than {INCLUDE_DEPTH_MAX} levels")


def _joined(directory: str, path: YamlNode) -> str:
    return posixpath.normpath(posixpath.join(directory, path.text()))
