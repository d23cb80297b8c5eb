"""Builds an Engine API service spec from command-line options.

Options that are not given are omitted from the spec, so that only the daemon defines defaults.
"""

import os
from collections.abc import Sequence

import click

from cluster.client.service_options.document import CONTAINER, Options, Spec, put, texts
from cluster.client.service_options.hostnames import (
    split_hostnames,
    with_hostnames,
    without_hostnames,
)
from cluster.client.service_options.publish import read_publish, updated_port_labels
from cluster.client.service_options.repeated import apply_repeated_options
from cluster.client.service_options.single import apply_single_options
from cluster.client.terminal.input_file import input_variables
from cluster.client.terminal.values import key_values, networks, port_numbers
from cluster.formats.engine_api.json_object import JsonObject
from dataplane.port_ranges import format_ranges

_LABELS = "Labels"
_NETWORKS = "TaskTemplate.Networks"
_LOG_DRIVER = "TaskTemplate.LogDriver"
_FILES = {"secret": f"{CONTAINER}.Secrets", "config": f"{CONTAINER}.Configs"}
_PORTS = "EndpointSpec.Ports"

_ADDED, _DROPPED = f"{CONTAINER}.CapabilityAdd", f"{CONTAINER}.CapabilityDrop"
_ALL, _RESET = "ALL", "RESET"


def new_spec(image: str, command: Sequence[str], options: Options) -> Spec:
    """Build the service spec for `service create`.

    Args:
        image: Image reference.
        command: Command and arguments.
        options: Option values by click parameter name. Secret and config names must already have
            been resolved to API references with `with_references`.

    Raises:
        click.UsageError: If an option is malformed or conflicts with the service mode.
    """
    spec: Spec = {"Name": options["name"]}
    spec["Mode"] = _mode(str(options["mode"]), options["replicas"], options["max_concurrent"])
    put(spec, f"{CONTAINER}.Image", image)
    put(spec, f"{CONTAINER}.Args", list(command))
    variables = (*_env_files(texts(options, "env_file")), *texts(options, "env"))
    _apply_shared(spec, {**options, "env": variables})
    published, names = split_hostnames(texts(options, "publish"))
    ports, labels = read_publish(published, _labels(spec))
    lists = {
        _LABELS: with_hostnames(labels, names),
        _NETWORKS: networks(texts(options, "network")),
        _PORTS: ports,
        **{path: options[kind] for kind, path in _FILES.items()},
    }
    for path, value in lists.items():
        if value:
            put(spec, path, value)
    return spec


def _mode(name: str, replicas: object, concurrent: object) -> dict[str, object]:
    """Return the `Mode` object of a spec. `replicas` and `concurrent` are None if not specified."""
    is_replicated = name.startswith("replicated")
    if replicas is not None and not is_replicated:
        raise click.UsageError("replicas can only be used with replicated mode")
    if concurrent is not None and name != "replicated-job":
        raise click.UsageError("max-concurrent can only be used with replicated-job mode")
    total = 1 if replicas is None else replicas
    match name:
        case "global":
            return {"Global": {}}
        case "global-job":
            return {"GlobalJob": {}}
        case "replicated-job":
            at_once = total if concurrent is None else concurrent
            return {"ReplicatedJob": {"MaxConcurrent": at_once, "TotalCompletions": total}}
        case _:
            return {"Replicated": {"Replicas": total}}


def changed_spec(spec: Spec, options: Options) -> Spec:
    """Apply the options of `service update` to `spec` in place, and return it.

    Raises:
        click.UsageError: If an option is malformed or does not apply to the service.
    """
    _apply_shared(spec, options)
    for option, key in (("image", "Image"), ("args", "Args")):
        if options.get(option) is not None:
            put(spec, f"{CONTAINER}.{key}", options[option])
    if options.get("force"):
        path = "TaskTemplate.ForceUpdate"
        put(spec, path, JsonObject(spec).number(path) + 1)
    _change_mode(spec, options)
    for kind in _FILES:
        _change_files(spec, options, kind)
    _change_networks(spec, options)
    new_ports, added_names = split_hostnames(texts(options, "publish_add"))
    old_ports, removed_names = split_hostnames(texts(options, "publish_rm"))
    _change_ports(spec, new_ports, old_ports)
    _change_names(spec, added_names, removed_names)
    return spec


def _apply_shared(spec: Spec, options: Options) -> None:
    """Apply the options that work the same way on a new spec and on an existing one."""
    apply_single_options(spec, options)
    apply_repeated_options(spec, options)
    _apply_capabilities(spec, options)
    if options.get("log_driver") is not None:
        put(spec, _LOG_DRIVER, {"Name": options["log_driver"]})
    if settings := key_values(texts(options, "log_opt")):
        path = f"{_LOG_DRIVER}.Options"
        put(spec, path, JsonObject(spec).fields(path) | settings)


def _change_mode(spec: Spec, options: Options) -> None:
    for option, mode, key, name in (
        ("replicas", "Replicated", "Replicas", "replicated"),
        ("max_concurrent", "ReplicatedJob", "MaxConcurrent", "replicated-job"),
    ):
        if options.get(option) is not None:
            if JsonObject(spec).get(f"Mode.{mode}") is None:
                flag = option.replace("_", "-")
                raise click.UsageError(f"{flag} can only be used with {name} mode")
            put(spec, f"Mode.{mode}.{key}", options[option])


def _labels(spec: Spec) -> dict[str, str]:
    return {key: str(value) for key, value in JsonObject(spec).fields(_LABELS).items()}


def _change_files(spec: Spec, options: Options, kind: str) -> None:
    added = JsonObject(options[f"{kind}_add"]).items()
    removed = texts(options, f"{kind}_rm")
    if added or removed:
        replaced = {file.text("File.Name") for file in added}
        kept = [
            file
            for file in JsonObject(spec).items(_FILES[kind])
            if file.text(f"{kind.title()}Name") not in removed
            and file.text("File.Name") not in replaced
        ]
        put(spec, _FILES[kind], [file.raw() for file in (*kept, *added)])


def _change_networks(spec: Spec, options: Options) -> None:
    added, removed = networks(texts(options, "network_add")), texts(options, "network_rm")
    if added or removed:
        attached = JsonObject(spec).items(_NETWORKS)
        kept = [a.raw() for a in attached if a.text("Target") not in removed]
        put(spec, _NETWORKS, [*kept, *added])


def _change_names(spec: Spec, added: list[str], removed: list[str]) -> None:
    labels = _labels(spec)
    if removed:
        labels = without_hostnames(labels, removed)
    if added or removed:
        put(spec, _LABELS, with_hostnames(labels, added))


def _change_ports(spec: Spec, new: list[str], removed: list[str]) -> None:
    added, _ = read_publish(new, {})
    if added or removed:
        gone = {
            (protocol or "tcp", number)
            for numbers, _, protocol in (text.partition("/") for text in removed)
            for number in port_numbers(numbers, numbers)
        }
        published = JsonObject(spec).items(_PORTS)
        _check_published(gone, published)
        again = {(a["Protocol"], a["TargetPort"], a.get("PublishedPort", 0)) for a in added}
        kept: list[JsonObject] = []
        for port in published:
            protocol = port.text("Protocol") or "tcp"
            is_gone = (protocol, port.number("TargetPort")) in gone
            is_replaced = (
                protocol,
                port.number("TargetPort"),
                port.number("PublishedPort"),
            ) in again
            if not is_gone and not is_replaced:
                kept.append(port)
        put(spec, _PORTS, [*(port.raw() for port in kept), *added])
        labels = _labels(spec)
        if (changed := updated_port_labels(labels, kept, new)) != labels:
            put(spec, _LABELS, changed)


def _check_published(gone: set[tuple[str, int]], published: Sequence[JsonObject]) -> None:
    """Raise `click.UsageError` if a port to be removed is not published by the service."""
    targets = {(p.text("Protocol") or "tcp", p.number("TargetPort")) for p in published}
    for protocol, number in sorted(gone - targets):
        known = format_ranges(targets) or "none"
        raise click.UsageError(
            f"port {number}/{protocol} is not published: --publish-rm expects a target port "
            f"(this service has {known})"
        )


def _env_files(paths: Sequence[str]) -> list[str]:
    """Return the `NAME=VALUE` entries of files. As in Docker, a name alone needs a local value."""
    found: dict[str, str] = {}
    for path in paths:
        for entry in input_variables(path):
            value = os.environ.get(entry.name) if entry.value is None else entry.value
            if value is not None:
                found[entry.name] = value
    return [f"{name}={value}" for name, value in found.items()]


def _apply_capabilities(spec: Spec, options: Options) -> None:
    """Change the spec's lists of added and dropped capabilities, with the Docker CLI's rules.

    A capability is added, dropped or left at its default. Each option moves it by one step, so
    dropping an added capability only restores the default. Adding wins if a command names a
    capability in both options. The value `RESET` empties the option's list.
    """
    to_add, to_drop = (
        _capability_names(texts(options, "cap_add")),
        _capability_names(texts(options, "cap_drop")),
    )
    if not to_add and not to_drop:
        return
    added = set[str]() if _RESET in to_add else _capability_names(JsonObject(spec).texts(_ADDED))
    dropped = (
        set[str]() if _RESET in to_drop else _capability_names(JsonObject(spec).texts(_DROPPED))
    )
    to_add, to_drop = to_add - {_RESET}, to_drop - to_add - {_RESET}
    for path, names in (
        (_ADDED, (added - to_drop) | (to_add - dropped)),
        (_DROPPED, (dropped - to_add) | (to_drop - added)),
    ):
        put(spec, path, [_ALL] if _ALL in names else sorted(names))


def _capability_names(values: list[str]) -> set[str]:
    names = (value.strip().upper() for value in values)
    return {it if it in (_ALL, _RESET) else f"CAP_{it.removeprefix('CAP_')}" for it in names}
