"""Builds an Engine API service spec from command-line options.

`create` and `update` share the single-valued options. For lists, `update` has `-add` and `-rm`
options. Options that are not given are omitted from the spec, so that only the daemon defines
defaults.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar, cast

import click

from cluster.cli.terminal.hostnames import split_hostnames, with_hostnames, without_hostnames
from cluster.cli.terminal.publish import read_publish, updated_port_labels
from cluster.cli.terminal.values import (
    duration_ns,
    key_values,
    mounts,
    nano_cpus,
    networks,
    size_bytes,
)
from cluster.client.json_object import JsonObject

_Function = TypeVar("_Function", bound=Callable[..., Any])
Options = Mapping[str, object]

_SINGLE: Mapping[str, str] = {
    "hostname": "TaskTemplate.ContainerSpec.Hostname",
    "user": "TaskTemplate.ContainerSpec.User",
    "workdir": "TaskTemplate.ContainerSpec.Dir",
    "stop_signal": "TaskTemplate.ContainerSpec.StopSignal",
    "stop_grace_period": "TaskTemplate.ContainerSpec.StopGracePeriod",
    "limit_cpu": "TaskTemplate.Resources.Limits.NanoCPUs",
    "limit_memory": "TaskTemplate.Resources.Limits.MemoryBytes",
    "limit_pids": "TaskTemplate.Resources.Limits.Pids",
    "reserve_cpu": "TaskTemplate.Resources.Reservations.NanoCPUs",
    "reserve_memory": "TaskTemplate.Resources.Reservations.MemoryBytes",
    "restart_condition": "TaskTemplate.RestartPolicy.Condition",
    "restart_delay": "TaskTemplate.RestartPolicy.Delay",
    "restart_max_attempts": "TaskTemplate.RestartPolicy.MaxAttempts",
    "restart_window": "TaskTemplate.RestartPolicy.Window",
    "replicas_max_per_node": "TaskTemplate.Placement.MaxReplicas",
    "endpoint_mode": "EndpointSpec.Mode",
    "image": "TaskTemplate.ContainerSpec.Image",
    "args": "TaskTemplate.ContainerSpec.Args",
    "update_parallelism": "UpdateConfig.Parallelism",
    "update_delay": "UpdateConfig.Delay",
    "update_order": "UpdateConfig.Order",
}
"""Path in the service spec for each single-valued option."""

_ENV = "TaskTemplate.ContainerSpec.Env"
_HOSTS = "TaskTemplate.ContainerSpec.Hosts"
_LABELS = "Labels"
_CONTAINER_LABELS = "TaskTemplate.ContainerSpec.Labels"
_CONSTRAINTS = "TaskTemplate.Placement.Constraints"
_PREFERENCES = "TaskTemplate.Placement.Preferences"
_NETWORKS = "TaskTemplate.Networks"
_FILES = {
    "secret": "TaskTemplate.ContainerSpec.Secrets",
    "config": "TaskTemplate.ContainerSpec.Configs",
}
_PORTS = "EndpointSpec.Ports"
_MOUNTS = "TaskTemplate.ContainerSpec.Mounts"
MODES = ("replicated", "global", "replicated-job", "global-job")


def single_options(function: _Function) -> _Function:
    """Add the single-valued options that `service create` and `service update` share."""
    order = click.Choice(["start-first", "stop-first"])
    for option in (
        click.option(
            "--update-order",
            type=order,
            help="Whether an update stops the old task or starts the new one first. New "
            "services default to stop-first.",
        ),
        click.option(
            "--update-delay",
            type=duration_ns,
            metavar="DURATION",
            help="Delay between batches of an update, such as 10s.",
        ),
        click.option(
            "--update-parallelism",
            type=int,
            help="Maximum number of tasks updated simultaneously, or 0 for all at once. New "
            "services default to 1.",
        ),
        click.option(
            "--endpoint-mode",
            type=click.Choice(["vip", "dnsrr"]),
            help="Resolve the service name to a virtual IP (vip) or to its tasks' addresses "
            "(dnsrr). New services default to vip.",
        ),
        click.option(
            "--replicas-max-per-node",
            type=int,
            metavar="N",
            help="Maximum number of tasks per node, or 0 for no limit.",
        ),
        click.option(
            "--restart-window",
            type=duration_ns,
            metavar="DURATION",
            help="Time window in which restart attempts are counted.",
        ),
        click.option(
            "--restart-max-attempts",
            type=int,
            metavar="N",
            help="Maximum number of restarts before giving up, or 0 for no limit.",
        ),
        click.option(
            "--restart-delay",
            type=duration_ns,
            metavar="DURATION",
            help="Delay between restart attempts. New services default to 5s.",
        ),
        click.option(
            "--restart-condition",
            type=click.Choice(["none", "on-failure", "any"]),
            help="When to restart a task that has exited. New services default to any.",
        ),
        click.option(
            "--reserve-memory",
            type=size_bytes,
            metavar="SIZE",
            help="Memory to reserve for each task, such as 512M.",
        ),
        click.option(
            "--reserve-cpu",
            type=nano_cpus,
            metavar="CPUS",
            help="CPUs to reserve for each task, such as 0.5.",
        ),
        click.option(
            "--limit-memory",
            type=size_bytes,
            metavar="SIZE",
            help="Memory limit of each task, such as 512M.",
        ),
        click.option(
            "--limit-cpu",
            type=nano_cpus,
            metavar="CPUS",
            help="CPU limit of each task, such as 0.5.",
        ),
        click.option(
            "--limit-pids",
            type=click.IntRange(min=0),
            metavar="N",
            help="Maximum number of processes and threads per task. New services default to 2048.",
        ),
        click.option(
            "--stop-grace-period",
            type=duration_ns,
            metavar="DURATION",
            help="Time to wait after the stop signal before killing a task. New services "
            "default to 10s.",
        ),
        click.option("--stop-signal", help="Signal that stops a task, such as SIGTERM."),
        click.option("-w", "--workdir", help="Working directory inside the task."),
        click.option("-u", "--user", help="User to run as: NAME, UID or UID:GID."),
        click.option("--hostname", help="Hostname inside the task."),
        click.option(
            "--replicas", type=click.IntRange(min=0), metavar="N", help="Number of tasks."
        ),
    ):
        function = option(function)
    return function


def new_spec(image: str, command: Sequence[str], options: Options) -> dict[str, object]:
    """Build the service spec for `service create`.

    Args:
        image: Image reference.
        command: Command and arguments.
        options: Option values by click parameter name. Secret and config names must already have
            been resolved to API references with `with_references`.

    Raises:
        click.UsageError: If an option is malformed or conflicts with the service mode.
    """
    spec: dict[str, object] = {}
    _put(spec, "TaskTemplate.ContainerSpec.Image", image)
    _put(spec, "TaskTemplate.ContainerSpec.Args", list(command))
    _put(spec, "Name", options["name"])
    published, names = split_hostnames(texts(options, "publish"))
    ports, labels = read_publish(published, key_values(texts(options, "label")))
    spec["Mode"] = _mode(str(options["mode"]), options["replicas"], options["max_concurrent"])
    lists = {
        _LABELS: with_hostnames(labels, names),
        _CONTAINER_LABELS: key_values(texts(options, "container_label")),
        _ENV: _environment([*_env_files(texts(options, "env_file")), *texts(options, "env")]),
        _HOSTS: _hosts(texts(options, "host")),
        _CONSTRAINTS: texts(options, "constraint"),
        _PREFERENCES: _preferences(texts(options, "placement_pref")),
        _NETWORKS: networks(texts(options, "network")),
        _PORTS: ports,
        _MOUNTS: mounts(texts(options, "mount")),
        **{path: options[kind] for kind, path in _FILES.items()},
    }
    for path, value in lists.items():
        if value:
            _put(spec, path, value)
    _put_single(spec, options)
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


def changed_spec(spec: dict[str, object], options: Options) -> dict[str, object]:
    """Apply the options of `service update` to `spec` in place, and return it.

    Raises:
        click.UsageError: If an option is malformed or does not apply to the service.
    """
    _put_single(spec, options)
    document = JsonObject(spec)
    if options["force"]:
        path = "TaskTemplate.ForceUpdate"
        _put(spec, path, document.number(path) + 1)
    for path, name in ((_LABELS, "label"), (_CONTAINER_LABELS, "container_label")):
        added, removed = key_values(texts(options, f"{name}_add")), texts(options, f"{name}_rm")
        if added or removed:
            kept = {k: v for k, v in document.fields(path).items() if k not in removed}
            _put(spec, path, {**kept, **added})
    variables = {**options, "env_add": _environment(texts(options, "env_add"))}
    _change_texts(spec, variables, _ENV, "env", lambda line: line.partition("=")[0])
    _change_texts(spec, options, _CONSTRAINTS, "constraint", lambda line: line)
    for kind in _FILES:
        _change_files(spec, options, kind)
    _change_networks(spec, options)
    new_ports, added_names = split_hostnames(texts(options, "publish_add"))
    old_ports, removed_names = split_hostnames(texts(options, "publish_rm"))
    _change_ports(spec, new_ports, old_ports)
    _change_names(spec, added_names, removed_names)
    return spec


def _put_single(spec: dict[str, object], options: Options) -> None:
    has_update_option = any(options.get(f"update_{it}") is not None for it in ("delay", "order"))
    if has_update_option and not spec.get("UpdateConfig"):
        # In an UpdateConfig, an absent Parallelism means 0, which updates all tasks at once.
        spec["UpdateConfig"] = {"Parallelism": 1}
    for option, path in _SINGLE.items():
        value = options.get(option)
        if value is not None:
            _put(spec, path, value)
    if options.get("replicas") is not None and "mode" not in options:
        if JsonObject(spec).get("Mode.Replicated") is None:
            raise click.UsageError("replicas can only be used with replicated mode")
        _put(spec, "Mode.Replicated.Replicas", options["replicas"])


def _change_texts(
    spec: dict[str, object], options: Options, path: str, name: str, key: Callable[[str], str]
) -> None:
    added, removed = texts(options, f"{name}_add"), texts(options, f"{name}_rm")
    if added or removed:
        gone = {*removed, *(key(text) for text in added)}
        kept = [text for text in JsonObject(spec).texts(path) if key(text) not in gone]
        _put(spec, path, [*kept, *added])


def _change_files(spec: dict[str, object], options: Options, kind: str) -> None:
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
        _put(spec, _FILES[kind], [file.raw() for file in (*kept, *added)])


def _change_networks(spec: dict[str, object], options: Options) -> None:
    added, removed = networks(texts(options, "network_add")), texts(options, "network_rm")
    if added or removed:
        attached = JsonObject(spec).items(_NETWORKS)
        kept = [a.raw() for a in attached if a.text("Target") not in removed]
        _put(spec, _NETWORKS, [*kept, *added])


def _change_names(spec: dict[str, object], added: list[str], removed: list[str]) -> None:
    labels = {key: str(value) for key, value in JsonObject(spec).fields(_LABELS).items()}
    if removed:
        labels = without_hostnames(labels, removed)
    if added or removed:
        _put(spec, _LABELS, with_hostnames(labels, added))


def _change_ports(spec: dict[str, object], new: list[str], removed: list[str]) -> None:
    added, _ = read_publish(new, {})
    if added or removed:
        gone = {(n.partition("/")[0], n.partition("/")[2] or "tcp") for n in removed}
        published = JsonObject(spec).items(_PORTS)
        _check_published(gone, published)
        kept: list[JsonObject] = []
        for port in published:
            protocol = port.text("Protocol") or "tcp"
            is_gone = (str(port.number("TargetPort")), protocol) in gone
            is_replaced = any(
                a["Protocol"] == protocol
                and a["TargetPort"] == port.number("TargetPort")
                and a.get("PublishedPort", 0) == port.number("PublishedPort")
                for a in added
            )
            if not is_gone and not is_replaced:
                kept.append(port)
        _put(spec, _PORTS, [*(port.raw() for port in kept), *added])
        labels = {key: str(value) for key, value in JsonObject(spec).fields(_LABELS).items()}
        if (changed := updated_port_labels(labels, kept, new)) != labels:
            _put(spec, _LABELS, changed)


def _check_published(gone: set[tuple[str, str]], published: Sequence[JsonObject]) -> None:
    """Raise `click.UsageError` if a port to be removed is not published by the service."""
    targets = {(str(p.number("TargetPort")), p.text("Protocol") or "tcp") for p in published}
    for number, protocol in sorted(gone - targets):
        known = ", ".join(sorted("/".join(port) for port in targets)) or "none"
        raise click.UsageError(
            f"port {number}/{protocol} is not published: --publish-rm expects a target port "
            f"(this service has {known})"
        )


def texts(options: Options, name: str) -> list[str]:
    """Return the values of a repeatable option as strings, or an empty list if it was not given."""
    value = options.get(name)
    return [str(item) for item in cast("tuple[object, ...]", value or ())]


def _hosts(values: Sequence[str]) -> list[str]:
    lines: list[str] = []
    for value in values:
        name, colon, address = value.partition(":")
        if not colon:
            raise click.UsageError(f"invalid host {value!r}: expected NAME:ADDRESS")
        lines.append(f"{address} {name}")
    return lines


def _preferences(values: Sequence[str]) -> list[dict[str, object]]:
    preferences: list[dict[str, object]] = []
    for value in values:
        kind, equals, descriptor = value.partition("=")
        if kind != "spread" or not equals:
            raise click.UsageError(
                f"invalid preference {value!r}: expected spread=node.labels.NAME"
            )
        preferences.append({"Spread": {"SpreadDescriptor": descriptor}})
    return preferences


def _environment(lines: Sequence[str]) -> list[str]:
    """Return `NAME=VALUE` entries. A bare name takes its value from this process's environment."""
    return [
        f"{line}={os.environ[line]}" if "=" not in line and line in os.environ else line
        for line in lines
    ]


def _env_files(paths: Sequence[str]) -> list[str]:
    lines: list[str] = []
    for path in paths:
        with click.open_file(path, encoding="utf-8") as file:
            text = "".join(file)
        stripped = (line.strip() for line in text.splitlines())
        lines += [line for line in stripped if line and not line.startswith("#")]
    return lines


def _put(spec: dict[str, object], path: str, value: object) -> None:
    *parents, last = path.split(".")
    for parent in parents:
        inner = JsonObject(spec).fields(parent)
        spec[parent] = inner
        spec = inner
    spec[last] = value
