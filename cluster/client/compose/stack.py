"""Translates a Compose project into all the API requests that deploy it as a stack (pure)."""

import base64
import posixpath
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import cast

from cluster.client.compose.build import Build, build_only_secrets, read_build, used_files
from cluster.client.compose.dependencies import (
    Dependencies,
    pre_start_name,
    read_dependencies,
    read_pre_start,
)
from cluster.client.compose.environment import service_environment, with_label_files
from cluster.client.compose.fields import (
    Json,
    file_content,
    file_name,
    labels,
    local_path,
    non_empty,
    service_name,
)
from cluster.client.compose.file_modes import FileMode, FileModes
from cluster.client.compose.fixed_addresses import check_fixed_addresses
from cluster.client.compose.ignored import ignored_key_notes
from cluster.client.compose.jobs import with_jobs_as_services
from cluster.client.compose.merge import as_mapping
from cluster.client.compose.mounts import external_name, is_external
from cluster.client.compose.project import Project, ReadFile
from cluster.client.compose.purpose import with_purpose
from cluster.client.compose.rejected import check_keys
from cluster.client.compose.service import (
    DEFAULT_NETWORK,
    has_implied_defaults,
    is_written_for_compose,
    network_name,
    read_service,
)
from cluster.client.compose.tree import ComposeError, Location, Problem, Problems, YamlNode
from cluster.formats.user_file import FileTooLargeError
from cluster.model.label_names import CONTAINER_NAME_LABEL, HTTPS_LABEL, STACK_LABEL
from cluster.model.secret_config import FileKind
from cluster.model.templates import is_template

_Definitions = dict[str, dict[str, YamlNode]]


@dataclass(frozen=True, slots=True)
class ExternalObject:
    """A network, secret or config that must already exist when the stack is deployed."""

    kind: str
    """`network`, `secret` or `config`."""
    name: str
    reference: YamlNode


@dataclass(frozen=True, slots=True)
class MissingSecret:
    """A secret whose file does not exist. The cluster may have its value."""

    request: Json
    """The request that would create it, with empty data."""
    problem: Problem
    is_used: bool
    """Whether a service of the stack needs it."""


class _OversizedError(ComposeError):
    """The file of a secret or config exceeds the limit of its kind."""


class _MissingFileError(ComposeError):
    """The file of a secret or config does not exist."""


@dataclass(frozen=True, slots=True)
class Stack:
    """The request bodies that create a stack's objects, and the external objects it requires."""

    name: str
    networks: list[Json] = field(default_factory=list)
    secrets: list[Json] = field(default_factory=list)
    configs: list[Json] = field(default_factory=list)
    services: list[Json] = field(default_factory=list)
    """Service specs, with each service after those in its `depends_on`."""
    externals: list[ExternalObject] = field(default_factory=list)
    external_volumes: frozenset[str] = frozenset()
    """The names of all volumes that are declared `external`, even if no service mounts them."""
    notes: list[str] = field(default_factory=list)
    """Messages for the user about keys that are ignored."""
    warnings: list[str] = field(default_factory=list)
    """Messages about data that may be lost, which `--quiet` does not suppress."""
    definitions: _Definitions = field(default_factory=_Definitions)
    """The YAML definition of each service, network, secret and config of the stack.

    The keys are the kind and the name in the cluster, as in `definitions["service"]["shop_web"]`.
    """
    builds: list[Build] = field(default_factory=list)
    """The images to build. No two have the same name."""
    dependencies: Dependencies = field(default_factory=dict)
    pre_start: Mapping[str, list[Json]] = field(default_factory=dict)
    """For each service name, the `ContainerSpec` fields that each of its steps replaces."""
    unset_variables: tuple[Problem, ...] = ()
    """The references to unset variables in the services' `env_file` files."""
    references: Mapping[str, bool] = field(default_factory=dict)
    """The `Problems.references` of the Compose files and of the services' environments."""
    secret_paths: dict[str, str] = field(default_factory=dict)
    """The path of each secret's file, by secret name, in a form that all checkouts share."""
    missing_secrets: list[MissingSecret] = field(default_factory=list)
    """The secrets that are not in `secrets`, because their files do not exist."""
    file_modes: FileModes = field(default_factory=dict)
    """The modes of the files of secrets and configs. The services' specs do not have them yet."""
    other_defaults: Mapping[str, Json] = field(default_factory=dict)
    """For each service that may be deployed with the other set of defaults, its spec with those."""


def translate(
    project: Project,
    name: str,
    read: ReadFile,
    mode_of: Callable[[str], FileMode | None] = lambda _: FileMode(),
    read_within: Callable[[int, str], bytes] | None = None,
) -> Stack:
    """Translate a Compose project into the requests that deploy it.

    Args:
        project: The loaded project.
        name: Name of the stack, which prefixes the names of its objects.
        read: Reads environment files and the files of secrets and configs.
        mode_of: Returns the owner and mode of the file at a path, or None if it is missing.
        read_within: Like `read`, after a size limit in bytes. It replaces `read` for secrets and
            configs, whose limits are lower than those of other files.

    Raises:
        ComposeError: With all problems that were found.
    """
    problems = Problems()
    project = with_jobs_as_services(_with_label_files(project, read, problems), problems)
    definitions: _Definitions = {"service": {}, "network": {}, "secret": {}, "config": {}}
    stack = Stack(name, definitions=definitions)
    for key, node in _in_order(project.services, problems).items():
        environment: list[str] = []
        with problems.collect():
            environment = service_environment(node, project.variables, read, problems)
        spec = read_service(key, node, project, name, environment=environment, problems=problems)
        stack.services.append(spec)
        definitions["service"][str(spec["Name"])] = node
        if node.has("build"):
            with problems.collect():
                _add_build(stack.builds, read_build(node, _image(spec), project))
    _add_networks(stack, project, problems, definitions["network"])
    pre_start = _pre_start_steps(project, name, read, problems, definitions["service"])
    for kind, add in ((FileKind.SECRET, _add_secrets), (FileKind.CONFIG, _add_configs)):
        reader = read if read_within is None else partial(read_within, kind.bytes_max - 1)
        add(stack, project, reader, problems)
    problems.check()
    check_keys(project, problems)  # both rely on valid services
    check_fixed_addresses(project.services, problems)
    problems.check()
    stack.externals.extend(_external_volumes(project, stack.services))
    dependencies = read_dependencies(project.services, name)
    services, other_defaults = _with_defaults(stack, dependencies)
    return replace(
        stack,
        services=services,
        other_defaults=other_defaults,
        external_volumes=frozenset(
            external_name(node, key) for key, node in project.volumes.items() if is_external(node)
        ),
        notes=ignored_key_notes(project),
        dependencies=dependencies,
        pre_start=pre_start,
        unset_variables=tuple(problems.warnings),
        references={**project.references, **problems.references},
        file_modes={key: mode_of(path) for key, path in _file_paths(stack, project)},
    )


def _with_label_files(
    project: Project, read: Callable[[str], bytes], problems: Problems
) -> Project:
    services, jobs = dict(project.services), dict(project.jobs)
    for section in (services, jobs):
        for key, node in section.items():
            with problems.collect():
                section[key] = with_label_files(node, project.variables, read, problems)
    return replace(project, services=services, jobs=jobs)


def _with_container_name(spec: Json, node: YamlNode) -> Json:
    """Record a service's `container_name`, except for a job, which a new label would run again."""
    name = node.at("container_name").text()
    is_job = not {"ReplicatedJob", "GlobalJob"}.isdisjoint(cast("Json", spec["Mode"]))
    if not name or is_job:
        return spec
    return {**spec, "Labels": {**cast("Json", spec["Labels"]), CONTAINER_NAME_LABEL: name}}


def _with_defaults(stack: Stack, dependencies: Dependencies) -> tuple[list[Json], dict[str, Json]]:
    """Return the final values of `Stack.services` and `Stack.other_defaults`."""
    services: list[Json] = []
    others: dict[str, Json] = {}
    for spec in stack.services:
        name = str(spec["Name"])
        node = stack.definitions["service"][name]
        is_compose = is_written_for_compose(node)
        implied = with_purpose(spec, node, dependencies, is_compose=is_compose)
        other = with_purpose(spec, node, dependencies, is_compose=not is_compose)
        services.append(_with_container_name(implied, node))
        if has_implied_defaults(node) and other != implied:  # an awaited job has no defaults
            others[name] = _with_container_name(other, node)
    return services, others


def _file_paths(stack: Stack, project: Project) -> Iterator[tuple[tuple[str, str], str]]:
    """Yield the kind and name of each secret and config that has a `file`, and the file's path."""
    for kind, nodes in (("secret", project.secrets), ("config", project.configs)):
        for key, node in nodes.items():
            name = _object_name(key, node, stack.name)
            if name in stack.definitions[kind] and node.has("file"):
                variables = project.secret_variables.get(key, project.variables)
                yield (kind, name), local_path(node.at("file"), variables)


def _object_name(key: str, node: YamlNode, stack: str) -> str:
    """Return the name in the cluster of a secret or config that the stack creates."""
    return node.at("name").text() or file_name(stack, key)


def _add_secrets(stack: Stack, project: Project, read: ReadFile, problems: Problems) -> None:
    """Add the project's secrets, except those that only builds use."""
    private = build_only_secrets(project)
    mounted = used_files(project.services.values(), "secrets")
    for key, node in project.secrets.items():
        if key in private or _add_if_external(stack, "secret", key, node, is_used=key in mounted):
            continue
        variables = project.secret_variables.get(key, project.variables)
        is_used = key in mounted or _is_used_for_https(stack, key, node)
        with _collect_if(problems, is_used=is_used):
            try:
                request = read_file_object(
                    key, node, stack.name, variables, read, kind=FileKind.SECRET
                )
                stack.secrets.append(_with_content(request))
                if is_used and _is_empty(request):  # the program that writes it may have failed
                    stack.warnings.append(f"secret {request['Name']} is empty")
            except _MissingFileError as error:
                request = read_file_object(
                    key, node, stack.name, variables, lambda _: b"", kind=FileKind.SECRET
                )
                stack.missing_secrets.append(MissingSecret(request, error.problems[0], is_used))
            name = str(request["Name"])
            stack.definitions["secret"][name] = node
            if node.has("file"):
                stack.secret_paths[name] = _shared_path(node.at("file"), variables, project)


def _add_configs(stack: Stack, project: Project, read: ReadFile, problems: Problems) -> None:
    mounted = used_files(project.services.values(), "configs")
    for key, node in project.configs.items():
        if _add_if_external(stack, "config", key, node, is_used=key in mounted):
            continue
        variables = project.secret_variables.get(key, project.variables)
        with _collect_if(problems, is_used=key in mounted):
            request = read_file_object(key, node, stack.name, variables, read, kind=FileKind.CONFIG)
            stack.configs.append(_with_content(request))
            stack.definitions["config"][str(request["Name"])] = node


def _is_empty(request: Json) -> bool:
    return not request["Data"] and "Driver" not in request


def _with_content(request: Json) -> Json:
    """Return the request for a secret or config in a form that the API accepts even if empty."""
    return request | file_content(b"") if _is_empty(request) else request


def _add_if_external(stack: Stack, kind: str, key: str, node: YamlNode, *, is_used: bool) -> bool:
    """Return whether a secret or config is external, and require it if a service uses it."""
    if is_external(node) and is_used:
        stack.externals.append(ExternalObject(kind, external_name(node, key), node))
    return is_external(node)


@contextmanager
def _collect_if(problems: Problems, *, is_used: bool) -> Generator[None]:
    """Ignore that an unused object is unavailable. It is only created for other stacks to use."""
    try:
        yield
    except ComposeError as error:
        if is_used or isinstance(error, _OversizedError):
            problems.add(*error.problems)


def _is_used_for_https(stack: Stack, key: str, secret: YamlNode) -> bool:
    """Return whether a service names a secret as its certificate or its clients' CA."""
    name = secret.at("name").value or file_name(stack.name, key)
    service_labels = (cast("dict[str, str]", it.get("Labels", {})) for it in stack.services)
    options = (f"{HTTPS_LABEL}.tls", f"{HTTPS_LABEL}.client-ca")
    return any(it.get(option) == name for it in service_labels for option in options)


def _shared_path(source: YamlNode, variables: Mapping[str, str], project: Project) -> str:
    """Return a file's path without the parts that depend on the checkout or on the user."""
    if source.text().startswith("~"):
        return posixpath.normpath(source.text())
    path = local_path(source, variables)
    is_in_project = path.startswith(f"{project.directory}/")
    if posixpath.isabs(source.text()) and not is_in_project:
        return path
    return posixpath.relpath(path, project.directory)


def _pre_start_steps(
    project: Project,
    stack: str,
    read: ReadFile,
    problems: Problems,
    definitions: dict[str, YamlNode],
) -> dict[str, list[Json]]:
    """Return the value of `Stack.pre_start`, and add the steps' jobs to `definitions`."""
    steps: dict[str, list[Json]] = {}
    for key, service in project.services.items():
        for number, step in enumerate(service.at("pre_start").items(), 1):
            with problems.collect():
                if (job := pre_start_name(key, number)) in project.services:
                    raise step.error(f"its job needs the name {job}: rename that service")
                environment = service_environment(step, project.variables, read, problems)
                fields = read_pre_start(step, environment)
                steps.setdefault(service_name(stack, key), []).append(fields)
                definitions[pre_start_name(service_name(stack, key), number)] = step
    return steps


def _external_volumes(project: Project, services: list[Json]) -> Iterator[ExternalObject]:
    """Yield the external volumes that the services mount, unless their names are templates."""
    tasks = (cast("dict[str, dict[str, list[Json]]]", it["TaskTemplate"]) for it in services)
    mounted = {it.get("Source") for task in tasks for it in task["ContainerSpec"].get("Mounts", ())}
    for key, node in project.volumes.items():
        name = external_name(node, key)
        if is_external(node) and name in mounted and not is_template(name):
            yield ExternalObject("volume", name, node)


def _image(spec: Json) -> str:
    return str(cast("dict[str, Json]", spec["TaskTemplate"])["ContainerSpec"]["Image"])


def _add_build(builds: list[Build], build: Build) -> None:
    """Add a build, unless another service builds the same image in the same way."""
    if build in builds:
        return
    if any(other.image == build.image for other in builds):
        raise build.definition.error(
            f"another service builds {build.image} differently: use another `image`"
        )
    builds.append(build)


def _add_networks(
    stack: Stack, project: Project, problems: Problems, definitions: dict[str, YamlNode]
) -> None:
    """Add the networks that services use. As in Docker, unused networks are not created."""
    used: dict[str, None] = {}
    for service in (it for it in project.services.values() if not it.has("network_mode")):
        with problems.collect():
            used |= dict.fromkeys(
                as_mapping(service.at("networks"), "").entries() or [DEFAULT_NETWORK]
            )
    for key in used:
        node = project.networks.get(key)
        if node is None and key != DEFAULT_NETWORK:
            continue  # already reported for the service
        name = network_name(key, node, stack.name)
        if node is not None and is_external(node):
            stack.externals.append(ExternalObject("network", name, node))
            continue
        with problems.collect():
            node = node or YamlNode(None, Location("", 0), f"networks.{key}")
            stack.networks.append(read_network(name, node, stack.name))
            definitions[name] = node


def _in_order(services: Mapping[str, YamlNode], problems: Problems) -> Mapping[str, YamlNode]:
    """Return the services in dependency order, according to `depends_on`."""
    ordered: dict[str, YamlNode] = {}
    pending: dict[str, None] = {}

    def visit(name: str) -> None:
        pending[name] = None
        for other, reference in as_mapping(services[name].at("depends_on"), "").entries().items():
            if other not in services:
                is_optional = reference.has("required") and not reference.at("required").flag()
                if not is_optional:
                    problems.add(reference.problem(f"undefined service {other!r}"))
            elif other in pending and other not in ordered:
                problems.add(reference.problem(f"circular dependency between {name} and {other}"))
            elif other not in ordered:
                visit(other)
        ordered[name] = services[name]

    for name in services:
        if name not in ordered:
            visit(name)
    return ordered


def read_network(name: str, node: YamlNode, stack: str) -> Json:
    """Return the body of the request that creates a stack's network.

    Args:
        name: The network's cluster-wide name.
        node: Its definition in the Compose file.
        stack: Name of the stack, for the stack label.
    """
    ipam, driver = node.at("ipam"), node.at("driver").text("overlay")
    config = [
        non_empty(
            Subnet=item.at("subnet").text(),
            Gateway=item.at("gateway").text(),
            IPRange=item.at("ip_range").text(),
            AuxiliaryAddresses={k: v.text() for k, v in item.at("aux_addresses").entries().items()},
        )
        for item in ipam.at("config").items()
    ]
    return {
        "Name": name,
        "Driver": "overlay" if driver == "bridge" else driver,
        "Labels": {**labels(node.at("labels")), STACK_LABEL: stack},
        **non_empty(
            Internal=node.at("internal").flag(),
            Attachable=node.at("attachable").flag(),
            EnableIPv6=node.at("enable_ipv6").flag(),
            Options={key: v.text() for key, v in node.at("driver_opts").entries().items()},
            IPAM=non_empty(Driver=ipam.at("driver").text(), Config=config),
        ),
    }


def read_file_object(
    key: str,
    node: YamlNode,
    stack: str,
    variables: Mapping[str, str],
    read: ReadFile,
    *,
    kind: FileKind,
) -> Json:
    """Return the body of the request that creates a secret or config, including its data.

    Args:
        key: The object's key in the Compose file.
        node: Its definition.
        stack: Name of the stack.
        variables: Variable values, for an object whose source is `environment`.
        read: Reads the file of an object whose source is `file`.
        kind: Determines the size limit.

    Raises:
        ComposeError: If the object does not have exactly one source, or the source is unavailable.
    """
    driver = node.at("driver").text()
    options = {name: value.text() for name, value in node.at("driver_opts").entries().items()}
    data = b"" if driver else _content(kind, node, variables, read)
    return {
        "Name": _object_name(key, node, stack),
        "Labels": {**labels(node.at("labels")), STACK_LABEL: stack},
        "Data": base64.b64encode(data).decode(),
        **non_empty(
            Driver=non_empty(Name=driver, Options=options),
            Templating=non_empty(Name=node.at("template_driver").text()),
        ),
    }


def _content(kind: FileKind, node: YamlNode, variables: Mapping[str, str], read: ReadFile) -> bytes:
    sources = [key for key in ("file", "content", "environment") if node.has(key)]
    if len(sources) != 1:
        raise node.error("expected exactly one of: file, content, environment, external: true")
    source = node.at(sources[0])
    # An environment variable that is not UTF-8 keeps its bytes.
    if sources == ["content"]:
        return source.text().encode(errors="surrogateescape")
    if sources == ["environment"]:
        if source.text() not in variables:
            raise source.error(f"variable {source.text()} is not set")
        return variables[source.text()].encode(errors="surrogateescape")
    path = local_path(source, variables)
    too_large = f"{path} is too large: expected a {kind} of less than {kind.bytes_max >> 10} KiB"
    try:
        data = read(path)
    except FileTooLargeError:
        raise _OversizedError([source.problem(too_large)]) from None
    except OSError as error:
        failure = _MissingFileError if isinstance(error, FileNotFoundError) else ComposeError
        raise failure([source.problem(f"failed to read {path}: {error.strerror}")]) from None
    if len(data) >= kind.bytes_max:
        raise _OversizedError([source.problem(too_large)])
    return data
