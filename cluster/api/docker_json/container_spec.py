"""Parses Docker's ContainerSpec into a `TaskSpec` (pure).

An unsupported Docker option is rejected rather than ignored whenever ignoring it would change the
task's permissions or the data visible to it.
"""

from __future__ import annotations

import re

import msgspec

from cluster.api.docker_json.container_options import read_options
from cluster.api.docker_json.fields import Fields
from cluster.api.docker_json.file_reference import read_references
from cluster.api.docker_json.formats import check_dns_name, signal_name
from cluster.api.docker_json.health import read_health_check
from cluster.api.docker_json.mounts import read_mounts
from cluster.api.docker_json.node_network import read_dns_options, read_hosts
from cluster.images.reference import parse_reference
from cluster.model.container import HOST_IMAGE, is_container_image
from cluster.model.errors import InvalidArgumentError
from cluster.model.labels import reject_service_labels
from cluster.model.secret_config import FileKind
from cluster.model.service import TaskSpec
from cluster.model.templates import HOSTNAME_TEMPLATE_LENGTH_MAX, check, is_template

_INVALID = "rpc error: code = InvalidArgument desc = "


def read_container_spec(container: Fields, *, has_templates: bool = True) -> TaskSpec:
    """Parse a ContainerSpec into a `TaskSpec` whose other fields have their defaults.

    Only a service `has_templates`. In a standalone container, `{{` is ordinary text.

    Raises:
        InvalidArgumentError: If a value is malformed or out of range.
        UnimplementedError: If the spec uses a Docker feature that is not supported.
    """
    image = read_image(container.text("Image"))
    labels = container.text_map("Labels")
    reject_service_labels("container", labels)
    return TaskSpec(
        image=image,
        entry_point=container.texts("Command"),
        command=_arguments(container, image),
        environment=_environment(container, has_templates=has_templates),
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
    if not is_container_image(image) and not any((*container.texts("Command"), *arguments)[:1]):
        raise InvalidArgumentError(
            f"a command is required: image {image!r} runs programs from the host and has no "
            "default command"
        )
    return arguments


def _stop_signal(container: Fields) -> str:
    name = container.text("StopSignal")
    return name and signal_name(name)


def _environment(container: Fields, *, has_templates: bool) -> tuple[tuple[str, str], ...]:
    variables: dict[str, str] = {}
    for line in container.texts("Env"):
        name, _, value = line.partition("=")
        if not name:
            raise InvalidArgumentError(f"{container.path('Env')}: {line!r} has no variable name")
        if has_templates:
            check(container.path("Env"), value)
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
