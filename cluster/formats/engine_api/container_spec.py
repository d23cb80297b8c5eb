"""Parses Docker's ContainerSpec into a `TaskSpec`, and renders its options and files (pure).

An unsupported Docker option is rejected rather than ignored whenever ignoring it would change the
task's permissions or the data visible to it.
"""

import re
from dataclasses import replace

import msgspec

from cluster.formats.engine_api.fields import INT64_MAX, Fields, Json, as_list, as_object
from cluster.formats.engine_api.health import read_health_check
from cluster.formats.engine_api.mounts import ID_MAX, MODE_MAX, read_mounts
from cluster.formats.engine_api.node_network import read_dns_options, read_hosts
from cluster.formats.engine_api.values import check_dns_name, parse_bounded_int, signal_name
from cluster.formats.images.reference import parse_reference
from cluster.model.container import (
    HOST_IMAGE,
    ContainerOptions,
    FileReference,
    Ulimit,
    command_line,
    is_container_image,
)
from cluster.model.errors import InvalidArgumentError, UnimplementedError
from cluster.model.ids import FileId
from cluster.model.labels import SHARED_VOLUMES_LABEL, reject_service_labels
from cluster.model.secret_config import FileKind
from cluster.model.service import ServiceSpec, TaskSpec
from cluster.model.syntax.capability_names import ALL, NAMES
from cluster.model.templates import HOSTNAME_TEMPLATE_LENGTH_MAX, check, is_template

_INVALID = "rpc error: code = InvalidArgument desc = "

_LIMITS = frozenset(
    ("core", "cpu", "data", "fsize", "locks", "memlock", "msgqueue", "nice", "nofile", "nproc")
) | {"rss", "rtprio", "rttime", "sigpending", "stack"}
_OOM_SCORE_MAX = 1000
_SYSCTLS = frozenset(
    f"kernel.{name}" for name in ("msgmax", "msgmnb", "msgmni", "sem", "shmall", "shmmax", "shmmni")
) | {"kernel.shm_rmid_forced"}
_SYSCTL_PREFIXES = ("net.", "fs.mqueue.")
"""Prefixes of namespaced sysctls. Any sysctl outside these and `_SYSCTLS` affects the host."""
_CONTAINER_ONLY_KEYS = ("Groups", "Sysctls", "Ulimits", "ReadOnly", "OomScoreAdj")
"""ContainerSpec keys that are supported only for tasks with a container image."""


def read_container_spec(container: Fields, *, has_templates: bool = True) -> TaskSpec:
    """Parse a ContainerSpec into a `TaskSpec` whose other fields have their defaults.

    Only a service `has_templates`. In a standalone container, `{{` is ordinary text.

    Raises:
        InvalidArgumentError: If a value is malformed or out of range.
        UnimplementedError: If the spec uses a Docker feature that is not supported.
    """
    image = read_image(container.text("Image"))
    labels = container.text_map("Labels")
    # A standalone container declares that it shares a replica's volume with the services' label.
    accepted = () if has_templates else (SHARED_VOLUMES_LABEL,)
    reject_service_labels("container", {k: v for k, v in labels.items() if k not in accepted})
    return TaskSpec(
        image=image,
        entry_point=container.texts("Command"),
        command=_arguments(container, image),
        environment=_environment(container),
        working_directory=_working_directory(container),
        hostname=_hostname(container, has_templates=has_templates),
        user=container.text("User"),
        labels=labels,
        hosts=read_hosts(container),
        stop_signal=_stop_signal(container),
        stop_grace_s=container.seconds("StopGracePeriod", 10.0),
        secrets=read_references(FileKind.SECRET, container),
        configs=read_references(FileKind.CONFIG, container),
        health=read_health_check(container),
        options=msgspec.structs.replace(
            read_options(container, is_container=is_container_image(image)),
            dns=read_dns_options(container),
        ),
        mounts=read_mounts(container, has_templates=has_templates),
    )


def read_image(reference: str) -> str:
    """Validate an image name, and return it in normalized form.

    A task's image is a registry reference, a directory path, or the special name `host`, which runs
    programs installed on the host. Docker's clients expand `host` to `host:latest` or
    `host@sha256:…`, so these forms are converted back to `host`.

    Raises:
        InvalidArgumentError: If the name is empty or is not a valid image reference.
    """
    if not reference:
        raise InvalidArgumentError(f"{_INVALID}ContainerSpec: image reference must be provided")
    if not reference.startswith("/") and re.split("[:@]", reference)[0] == HOST_IMAGE:
        return HOST_IMAGE
    if is_container_image(reference):
        try:
            parse_reference(reference)
        except InvalidArgumentError as error:
            raise InvalidArgumentError(f"{_INVALID}ContainerSpec: {reference!r}: {error}") from None
    return reference


def _arguments(container: Fields, image: str) -> tuple[str, ...]:
    arguments = container.texts("Args")
    program = command_line(container.texts("Command"), arguments)[:1]
    if not is_container_image(image) and not any(program):
        raise InvalidArgumentError(
            f"a command is required: image {image!r} runs programs from the host and has no "
            "default command"
        )
    return arguments


def _stop_signal(container: Fields) -> str:
    name = container.text("StopSignal")
    return name and signal_name(name)


def _environment(container: Fields) -> tuple[tuple[str, str], ...]:
    variables: dict[str, str] = {}
    for line in container.texts("Env"):
        name, _, value = line.partition("=")
        if not name:
            raise InvalidArgumentError(f"{container.path('Env')}: a line has no variable name")
        variables[name] = value
    return tuple(variables.items())


def _working_directory(container: Fields) -> str:
    directory = container.text("Dir")
    if directory and not directory.startswith("/"):
        raise InvalidArgumentError(f"the working directory {directory!r} must be an absolute path")
    return directory


def _hostname(container: Fields, *, has_templates: bool) -> str:
    name = container.text("Hostname")
    if len(name) > HOSTNAME_TEMPLATE_LENGTH_MAX:
        raise InvalidArgumentError(
            f"invalid {container.path('Hostname')}: expected at most "
            f"{HOSTNAME_TEMPLATE_LENGTH_MAX} characters"
        )
    if has_templates and is_template(name):
        check(container.path("Hostname"), name)
    elif name:
        check_dns_name(container.path("Hostname"), name)
    return name


def read_options(container: Fields, *, is_container: bool) -> ContainerOptions:
    """Parse the capabilities, ulimits, sysctls and similar options of a ContainerSpec.

    Args:
        container: The ContainerSpec object.
        is_container: Whether the task has a container image, as opposed to running host programs.

    Raises:
        InvalidArgumentError: If a capability, ulimit or sysctl is invalid.
        UnimplementedError: If an option is not supported for this kind of task.
    """
    for key in _CONTAINER_ONLY_KEYS:
        if container.has(key) and container.raw()[key] and not is_container:
            raise UnimplementedError(
                f"{container.path(key)} is supported only for container images: omit it, or run "
                "the program from an image"
            )
    return ContainerOptions(
        groups=container.texts("Groups"),
        ulimits=tuple(map(_ulimit, container.items("Ulimits"))),
        capabilities_added=_capabilities(container, "CapabilityAdd"),
        capabilities_dropped=_capabilities(container, "CapabilityDrop"),
        sysctls=_sysctls(container),
        has_init=container.flag("Init"),
        is_read_only=container.flag("ReadOnly"),
        has_tty=container.flag("TTY"),
        is_stdin_open=container.flag("OpenStdin"),
        has_no_new_privileges=_privileges(container.fields("Privileges")),
        oom_score_adjustment=container.integer(
            "OomScoreAdj", minimum=-_OOM_SCORE_MAX, maximum=_OOM_SCORE_MAX
        ),
    )


def options_view(options: ContainerOptions) -> Json:
    """Return container options as ContainerSpec keys, omitting default values."""
    privileges = {"NoNewPrivileges": True} if options.has_no_new_privileges else {}
    view: Json = {
        "Groups": list(options.groups),
        "Ulimits": [
            {"Name": limit.name, "Soft": limit.soft, "Hard": limit.hard}
            for limit in options.ulimits
        ],
        "CapabilityAdd": list(options.capabilities_added),
        "CapabilityDrop": list(options.capabilities_dropped),
        "Sysctls": dict(options.sysctls),
        "Init": options.has_init,
        "ReadOnly": options.is_read_only,
        "TTY": options.has_tty,
        "OpenStdin": options.is_stdin_open,
        "Privileges": privileges,
        "OomScoreAdj": options.oom_score_adjustment,
    }
    return {key: value for key, value in view.items() if value}


def _capabilities(container: Fields, key: str) -> tuple[str, ...]:
    names: list[str] = []
    for text in container.texts(key):
        name = text.upper()
        name = name if name == ALL or name.startswith("CAP_") else f"CAP_{name}"
        if name not in (ALL, *NAMES):
            raise InvalidArgumentError(f'invalid {key}: unknown capability: "{text}"')
        names.append(name)
    return tuple(names)


def _ulimit(limit: Fields) -> Ulimit:
    name = limit.text("Name")
    if name not in _LIMITS:
        raise InvalidArgumentError(f"invalid ulimit type: {name}")
    soft, hard = (limit.integer(key, minimum=-1, maximum=INT64_MAX) for key in ("Soft", "Hard"))
    if hard != -1 and not -1 < soft <= hard:
        raise InvalidArgumentError(
            f"ulimit soft limit must be less than or equal to hard limit: {soft} > {hard}"
        )
    return Ulimit(name, soft, hard)


def _sysctls(container: Fields) -> tuple[tuple[str, str], ...]:
    requested = container.text_map("Sysctls")
    for name in requested:
        if name not in _SYSCTLS and not name.startswith(_SYSCTL_PREFIXES):
            raise InvalidArgumentError(f"sysctl {name!r} is not in a separate kernel namespace")
    return tuple(requested.items())


def _privileges(privileges: Fields) -> bool:
    """Reject unsupported security options, and return the value of `NoNewPrivileges`."""
    if privileges.has("CredentialSpec"):
        raise UnimplementedError(
            f"{privileges.path('CredentialSpec')} is not supported: it applies only to Windows"
        )
    for key in ("Seccomp", "AppArmor"):
        mode = privileges.fields(key).text("Mode")
        if mode not in ("", "default"):
            raise UnimplementedError(
                f"{privileges.fields(key).path('Mode')}: {mode} is not supported"
            )
    labels = privileges.fields("SELinuxContext")
    if any(labels.text(key) for key in ("User", "Role", "Type", "Level")):
        raise UnimplementedError(f"{privileges.path('SELinuxContext')}: labels are not supported")
    return privileges.flag("NoNewPrivileges")


def read_references(kind: FileKind, container: Fields) -> tuple[FileReference, ...]:
    """Parse the secret or config references of a ContainerSpec, without checking that they exist.

    Raises:
        InvalidArgumentError: If a reference is malformed, or two references have the same target.
        UnimplementedError: If a reference is a Windows credential spec.
    """
    title = kind.title()
    references: dict[str, FileReference] = {}
    for item in container.items(f"{title}s"):
        if item.has("Runtime"):
            raise UnimplementedError(
                f"{item.path('Runtime')}: credential specs are for Windows only"
            )
        name, file = item.text(f"{title}Name"), item.fields("File")
        target = file.text("Name")
        if not name or not item.text(f"{title}ID"):
            raise InvalidArgumentError(f"{_INVALID}malformed {kind} reference")
        if not target.strip("/"):
            raise InvalidArgumentError(
                f"{_INVALID}malformed file target reference, invalid file target name provided"
            )
        if target in references:
            raise InvalidArgumentError(
                f"{_INVALID}{kind} references '{references[target].name}' and '{name}' have a "
                f"conflicting target: '{target}'"
            )
        references[target] = FileReference(
            FileId(item.text(f"{title}ID")), name, target, _owner(file, "UID"), _owner(file, "GID"),
            file.integer("Mode", 0o444, maximum=MODE_MAX),
        )  # fmt: skip
    return tuple(references.values())


def references_view(kind: FileKind, references: tuple[FileReference, ...]) -> list[Json]:
    """Return references as the `Secrets` or `Configs` list of a ContainerSpec."""
    title = kind.title()
    return [
        {
            "File": {"Name": r.target, "UID": str(r.uid), "GID": str(r.gid), "Mode": r.mode},
            f"{title}ID": r.id,
            f"{title}Name": r.name,
        }
        for r in references
    ]


def _owner(file: Fields, key: str) -> int:
    number = parse_bounded_int(file.text(key) or "0", ID_MAX)
    if number is None:
        raise InvalidArgumentError(
            f"invalid {file.path(key)} {file.text(key)!r}: expected a numeric user or group ID"
        )
    return number


def with_file(spec: ServiceSpec, old: FileId, new: FileId) -> ServiceSpec:
    """Return a copy of a service spec that refers to a different secret or config.

    Args:
        spec: The spec to copy. Both its model fields and its stored JSON are updated.
        old: ID of the secret or config to replace.
        new: ID of the replacement.
    """

    def changed(references: tuple[FileReference, ...]) -> tuple[FileReference, ...]:
        return tuple(
            msgspec.structs.replace(reference, id=new) if reference.id == old else reference
            for reference in references
        )

    sent = as_object(msgspec.json.decode(spec.docker)) or {}
    task = as_object(sent.get("TaskTemplate")) or {}
    container = as_object(task.get("ContainerSpec")) or {}
    for kind in FileKind:
        for item in as_list(container.get(f"{kind.title()}s")) or []:
            reference = as_object(item)
            if reference is not None and reference.get(f"{kind.title()}ID") == old:
                reference[f"{kind.title()}ID"] = new
    task_spec = replace(
        spec.task, secrets=changed(spec.task.secrets), configs=changed(spec.task.configs)
    )
    return replace(spec, task=task_spec, docker=msgspec.json.encode(sent).decode())
