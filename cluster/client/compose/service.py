"""Translates a Compose service into a service spec in Docker's JSON (pure).

The result equals the request of `docker stack deploy`, with two exceptions. Empty values are
omitted, and some keys that Docker silently drops are applied, such as `tmpfs`, `security_opt`,
`mem_limit` and `restart: "no"`.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from typing import cast

from cluster.client.compose.devices import device_labels
from cluster.client.compose.fields import (
    Json,
    duration_ns,
    extra_hosts,
    file_name,
    fraction,
    labels,
    nano_cpus,
    non_empty,
    scoped,
    service_name,
    size_bytes,
    texts,
    ulimits,
    words,
)
from cluster.client.compose.merge import as_mapping
from cluster.client.compose.mounts import external_name, is_external, read_mounts
from cluster.client.compose.ports import read_ports, with_host_addresses
from cluster.client.compose.project import Project
from cluster.client.compose.tree import Problems, YamlNode
from cluster.model.container import NO_ENTRY_POINT
from cluster.model.label_names import IMAGE_LABEL, PULL_POLICY_LABEL, STACK_LABEL
from cluster.model.stack.compose_defaults import COMPOSE, DEFAULTS_LABEL, has_compose_defaults
from cluster.model.stack.names import fitted_name

DEFAULT_NETWORK = "default"
NODE_NETWORKS = ("host", "none", "bridge")
"""The predefined node-local networks, which do not support DNS aliases."""
_MODES = {
    "": "Replicated", "replicated": "Replicated", "global": "Global",
    "replicated-job": "ReplicatedJob", "global-job": "GlobalJob",
}  # fmt: skip
_RESTARTS = {"always": "any", "unless-stopped": "any", "on-failure": "on-failure", "no": "none"}
_ARCHITECTURES = {"amd64": "x86_64", "x86_64": "x86_64", "arm64": "aarch64", "aarch64": "aarch64"}
"""The kernel's name for each architecture of a `platform`."""
_CPU_PERIOD_US = 100_000
"""The default of `cpu_period`."""


def read_service(
    name: str,
    node: YamlNode,
    project: Project,
    stack: str,
    *,
    environment: Sequence[str],
    problems: Problems,
) -> Json:
    """Return the body of the request that creates a Compose service.

    References to secrets and configs contain only names; the caller adds the IDs.

    Args:
        name: The service's key in the Compose file.
        node: Its definition.
        project: The project, for its top-level networks, volumes, secrets and configs.
        stack: Name of the stack.
        environment: The resolved environment, as `NAME=VALUE` strings.
        problems: Receives validation errors. Invalid sections are omitted from the result.
    """
    deploy = node.at("deploy")
    spec: Json = {"Name": service_name(stack, name)}
    container: Json = {}
    task: Json = {}
    image = node.at("image").text() or (scoped(stack, name).lower() if node.has("build") else "")
    if not image:
        problems.add(node.problem("missing required key image or build"))
    own = {**labels(deploy.at("labels")), STACK_LABEL: stack, IMAGE_LABEL: image}
    with problems.collect():
        own |= device_labels(node)
    for part, read in (
        (container, lambda: _container(node, environment)),
        (container, lambda: non_empty(Healthcheck=_health(node.at("healthcheck")))),
        (container, lambda: _privileges(node)),
        (container, lambda: non_empty(Mounts=read_mounts(
            node, project.volumes, stack, project.variables.get("HOME", "~")))),
        (container, lambda: non_empty(Secrets=_files(node, "secret", project.secrets, stack))),
        (container, lambda: non_empty(Configs=_files(node, "config", project.configs, stack))),
        (task, lambda: non_empty(LogDriver=_log_driver(node.at("logging")))),
        (task, lambda: non_empty(Resources=_resources(node, deploy.at("resources")))),
        (task, lambda: non_empty(RestartPolicy=_restart(node, deploy.at("restart_policy")))),
        (task, lambda: non_empty(Placement=_placement(node, deploy.at("placement")))),
        (task, lambda: {"Networks": _networks(name, node, project, stack)}),
        (spec, lambda: {"Mode": _mode(node, deploy)}),
        (spec, lambda: non_empty(UpdateConfig=_update(deploy.at("update_config")))),
        (spec, lambda: non_empty(RollbackConfig=_update(deploy.at("rollback_config")))),
        (spec, lambda: _endpoint(node, own)),
    ):  # fmt: skip
        with problems.collect():
            part.update(read())
    container |= {
        "Image": with_tag(image),
        "Labels": {**labels(node.at("labels")), STACK_LABEL: stack},
    }
    return {"Labels": own, **spec, "TaskTemplate": {"ContainerSpec": container, **task}}


def is_written_for_compose(node: YamlNode) -> bool:
    """Return whether a new service gets Compose's defaults instead of Swarm's.

    Their label decides, or else the `deploy` section. Compose documents its `resources` as the way
    to set limits, so only the other keys show that the file was written for Swarm.
    """
    deploy = node.at("deploy")
    own = labels(deploy.at("labels"))
    if DEFAULTS_LABEL in own:
        return has_compose_defaults(own)
    keys = (key for key in deploy.entries() if deploy.has(key) and not key.startswith("x-"))
    return set(keys) <= {"resources"}


def has_implied_defaults(node: YamlNode) -> bool:
    """Return whether only the keys of a `deploy` section select a service's defaults."""
    deploy = node.at("deploy")
    is_job = deploy.at("mode").text().endswith("-job")
    return node.has("deploy") and not is_job and DEFAULTS_LABEL not in labels(deploy.at("labels"))


class PullPolicy(Enum):
    """Whether a deployed service gets the new image when its tag moves."""

    ALWAYS = auto()
    """It gets the new image."""
    MISSING = auto()
    """It keeps its image."""


def pull_policy(node: YamlNode) -> PullPolicy | None:
    """Return the `pull_policy` of a service, or None if it has none, or one without an effect."""
    label = labels(node.at("deploy").at("labels")).get(PULL_POLICY_LABEL)
    match node.at("pull_policy").text() or label:
        case "always":
            return PullPolicy.ALWAYS
        case "missing" | "if_not_present" | "never":
            return PullPolicy.MISSING
        case _:
            return None


def with_compose_defaults(spec: Json, node: YamlNode) -> Json:
    """Let a service that was written for Compose start slowly, and not loop after status 0."""
    task = dict(cast("Json", spec["TaskTemplate"]))
    if not node.has("restart"):
        policy = cast("Json", task.get("RestartPolicy", {}))
        task["RestartPolicy"] = {"Condition": "on-failure", **policy}
    marked = {**cast("Json", spec["Labels"]), DEFAULTS_LABEL: COMPOSE}
    return {**spec, "Labels": marked, "TaskTemplate": task}


def _endpoint(node: YamlNode, own: Mapping[str, str]) -> Json:
    """Return `EndpointSpec`, and the service's labels `own` with the ports' host addresses."""
    mode, ports = node.at("deploy").at("endpoint_mode").text().lower(), node.at("ports")
    return {
        "EndpointSpec": non_empty(Mode=mode, Ports=read_ports(ports)),
        "Labels": with_host_addresses(own, ports),
    }


def with_tag(image: str) -> str:
    """Append `:latest` to a registry reference that has neither a tag nor a digest."""
    is_tagged = ":" in image.rpartition("/")[2] or "@" in image
    return image if is_tagged or image == "host" or image.startswith("/") else f"{image}:latest"


def entry_point(node: YamlNode) -> list[str]:
    """Return the `Command` for a definition's `entrypoint`. An empty one clears the image's."""
    return (words(node.at("entrypoint")) or [*NO_ENTRY_POINT]) if node.has("entrypoint") else []


def _container(node: YamlNode, environment: Sequence[str]) -> Json:
    dns = non_empty(
        Nameservers=[item.text() for item in texts(node.at("dns"))],
        Search=[item.text() for item in texts(node.at("dns_search"))],
        Options=[item.text() for item in texts(node.at("dns_opt"))],
    )
    return _explicit_duration("StopGracePeriod", node.at("stop_grace_period")) | non_empty(
        Command=entry_point(node),
        Args=words(node.at("command")),
        Hostname=node.at("hostname").text(),
        Hosts=[f"{address} {name}" for name, address in extra_hosts(node.at("extra_hosts"))],
        DNSConfig=dns,
        Env=list(environment),
        Dir=node.at("working_dir").text(),
        User=node.at("user").text(),
        Groups=[item.text() for item in node.at("group_add").items()],
        StopSignal=node.at("stop_signal").text(),
        TTY=node.at("tty").flag(),
        OpenStdin=node.at("stdin_open").flag(),
        ReadOnly=node.at("read_only").flag(),
        Isolation=node.at("isolation").text(),
        Init=node.at("init").flag(),
        Sysctls=labels(node.at("sysctls")),
        OomScoreAdj=node.at("oom_score_adj").number(),
        Ulimits=[
            {"Name": name, "Soft": soft, "Hard": hard}
            for name, soft, hard in ulimits(node.at("ulimits"))
        ],
    )


def _health(node: YamlNode) -> Json:
    test = node.at("test")
    if node.at("disable").flag():
        return {"Test": ["NONE"]}
    command = ["CMD-SHELL", test.text()] if isinstance(test.value, str) else words(test)
    if command and command[0] not in ("NONE", "CMD", "CMD-SHELL"):
        raise test.error(
            "invalid health check: expected a list that starts with NONE, CMD or CMD-SHELL, or a "
            "shell command as a string"
        )
    times = {
        "Interval": "interval", "Timeout": "timeout", "StartPeriod": "start_period",
        "StartInterval": "start_interval",
    }  # fmt: skip
    return non_empty(
        Test=command,
        Retries=node.at("retries").number(),
        **{key: _duration(node.at(name)) for key, name in times.items()},
    )


def _duration(node: YamlNode) -> int:
    return 0 if node.is_null else node.read(duration_ns)


def _explicit_duration(key: str, node: YamlNode) -> Json:
    """Return `{key: nanoseconds}` if a duration is set, even to 0, which is not the default."""
    return {} if node.is_null else {key: node.read(duration_ns)}


def security_option(item: YamlNode) -> str:
    """Return an item of `security_opt` in lowercase, and with colons as its separators."""
    return item.text().lower().replace("=", ":")


def _privileges(node: YamlNode) -> Json:
    added, dropped = (
        {_capability(item.text()) for item in node.at(key).items()}
        for key in ("cap_add", "cap_drop")
    )
    dropped -= added
    options = set(map(security_option, node.at("security_opt").items()))
    is_strict = bool(options & {"no-new-privileges", "no-new-privileges:true"})
    return non_empty(
        CapabilityAdd=["ALL"] if "ALL" in added else sorted(added),
        CapabilityDrop=["ALL"] if "ALL" in dropped else sorted(dropped),
        Privileges=non_empty(NoNewPrivileges=is_strict),
    )


def _capability(name: str) -> str:
    name = name.upper()
    return name if name == "ALL" or name.startswith("CAP_") else f"CAP_{name}"


def _files(node: YamlNode, kind: str, known: Mapping[str, YamlNode], stack: str) -> list[Json]:
    """Return a service's secret or config references, sorted by name."""
    references: list[Json] = []
    for item in node.at(f"{kind}s").items():
        is_long = isinstance(item.value, dict)
        key = (item.at("source") if is_long else item).text()
        if key not in known:
            raise item.error(f"undefined {kind} {key!r}: declare it under the top-level `{kind}s`")
        outer = known[key]
        name = external_name(outer, key) if is_external(outer) else outer.at("name").text()
        file: Json = {
            "Name": item.at("target").text(key) if is_long else key,
            "UID": item.at("uid").text("0") if is_long else "0",
            "GID": item.at("gid").text("0") if is_long else "0",
            "Mode": _file_mode(item.at("mode")) if is_long else 0o444,
        }
        references.append({"File": file, f"{kind.capitalize()}Name": name or file_name(stack, key)})
    return sorted(references, key=lambda r: str(r[f"{kind.capitalize()}Name"]))


def _file_mode(node: YamlNode) -> int:
    """Return a file mode. Both the YAML integer 0440 and the string "0440" are octal."""
    if isinstance(node.value, str):
        return node.read(lambda text: int(text, 8))
    return node.number(0o444)


def _log_driver(node: YamlNode) -> Json:
    options = {key: value.text() for key, value in node.at("options").entries().items()}
    return non_empty(Name=node.at("driver").text(), Options=options)


def _resources(node: YamlNode, resources: YamlNode) -> Json:
    limits, reserved = resources.at("limits"), resources.at("reservations")
    return non_empty(
        Limits=non_empty(
            NanoCPUs=_first(nano_cpus, limits.at("cpus"), node.at("cpus")) or _quota(node),
            MemoryBytes=memory_limit(node),
            Pids=max(0, _first(int, limits.at("pids"), node.at("pids_limit"))),
        ),
        Reservations=non_empty(
            NanoCPUs=_first(nano_cpus, reserved.at("cpus")),
            MemoryBytes=_first(size_bytes, reserved.at("memory"), node.at("mem_reservation")),
            GenericResources=[
                {"DiscreteResourceSpec": {
                    "Kind": item.at("discrete_resource_spec").at("kind").text(),
                    "Value": item.at("discrete_resource_spec").at("value").number(),
                }}
                for item in reserved.at("generic_resources").items()
            ],
        ),
    )  # fmt: skip


def memory_limit(node: YamlNode) -> int:
    """Return a service's memory limit in bytes, or 0 if it has none."""
    limits = node.at("deploy").at("resources").at("limits")
    return _first(size_bytes, limits.at("memory"), node.at("mem_limit"))


def _quota(node: YamlNode) -> int:
    """Return `cpu_quota` in billionths of a CPU, or 0 if it sets no limit."""
    period_us = node.at("cpu_period").number() or _CPU_PERIOD_US
    return max(0, node.at("cpu_quota").number() * 1_000_000_000 // period_us)


def _first(reader: Callable[[str], int], *nodes: YamlNode) -> int:
    return next((node.read(reader) for node in nodes if not node.is_null), 0)


def _restart(node: YamlNode, policy: YamlNode) -> Json:
    """Return `deploy.restart_policy`, falling back to the service-level `restart` key."""
    if not policy.is_null:
        return _explicit_duration("Delay", policy.at("delay")) | non_empty(
            Condition=policy.at("condition").text(),
            MaxAttempts=policy.at("max_attempts").number(),
            Window=_duration(policy.at("window")),
        )
    if not node.has("restart"):
        return {}
    restart = node.at("restart")
    # `read_yaml` keeps an unquoted `no` as a string, but other tools rewrite it as `false`.
    word, _, attempts = ("no" if restart.value is False else restart.text()).partition(":")
    if word not in _RESTARTS:
        raise restart.error(f"must be no, always, unless-stopped or on-failure, not {word!r}")
    count = restart.with_value(attempts).number() if attempts else 0
    return {"Condition": _RESTARTS[word], **non_empty(MaxAttempts=count)}


def _platform_constraints(platform: YamlNode) -> list[str]:
    """Return the constraint for the nodes that run a `platform`. No node emulates another one."""
    name = platform.text().lower().removeprefix("linux/")
    if name in ("", "linux"):
        return []
    if (architecture := _ARCHITECTURES.get(name.partition("/")[0])) is None:
        raise platform.error(
            f"invalid platform {platform.text()!r}: expected linux/amd64 or linux/arm64"
        )
    return [f"node.platform.arch=={architecture}"]


def _placement(service: YamlNode, node: YamlNode) -> Json:
    constraints = [item.text() for item in node.at("constraints").items()]
    return non_empty(
        Constraints=constraints + _platform_constraints(service.at("platform")),
        Preferences=[
            {"Spread": {"SpreadDescriptor": item.at("spread").text()}}
            for item in node.at("preferences").items()
        ],
        MaxReplicas=node.at("max_replicas_per_node").number(),
    )


def _mode(node: YamlNode, deploy: YamlNode) -> Json:
    mode = deploy.at("mode")
    if mode.text() not in _MODES:
        raise mode.error(f"must be one of {', '.join(filter(None, _MODES))}, not {mode.text()!r}")
    kind = _MODES[mode.text()]
    replicas = deploy.at("replicas") if deploy.has("replicas") else node.at("scale")
    if replicas.is_null:
        return {kind: {}}
    if kind.startswith("Global"):
        raise replicas.error(
            "replicas cannot be set for a global service, which runs one task on every node"
        )
    count = replicas.number()
    if kind == "ReplicatedJob":
        return {kind: {"MaxConcurrent": count, "TotalCompletions": count}}
    return {kind: {"Replicas": count}}


def _update(node: YamlNode) -> Json:
    if node.is_null:
        return {}
    ratio = node.at("max_failure_ratio")
    return {
        "Parallelism": node.at("parallelism").number(1),
        **non_empty(
            Delay=_duration(node.at("delay")),
            FailureAction=node.at("failure_action").text(),
            Monitor=_duration(node.at("monitor")),
            MaxFailureRatio=0 if ratio.is_null else ratio.read(fraction),
            Order=node.at("order").text(),
        ),
    }


def _names(name: str, node: YamlNode, project: Project) -> list[str]:
    """Return a service's key, its `container_name`, and its aliases in the `links` of services."""
    linked = project.link_aliases.get(name, ())
    return list(dict.fromkeys([name, node.at("container_name").text() or name, *linked]))


def _networks(name: str, node: YamlNode, project: Project, stack: str) -> list[Json]:
    """Return a service's network attachments, with its names as aliases on each overlay."""
    if node.has("network_mode"):
        return [{"Target": _network_mode(node)}]
    known = project.networks
    requested = as_mapping(node.at("networks"), "").entries() or {
        DEFAULT_NETWORK: node.at("networks")
    }
    attachments: list[Json] = []
    for key, options in requested.items():
        if key not in known and key != DEFAULT_NETWORK:
            raise options.error(
                f"undefined network {key!r}: declare it under the top-level `networks`"
            )
        target = network_name(key, known.get(key), stack)
        aliases = [item.text() for item in options.at("aliases").items()]
        drivers = {k: v.text() for k, v in options.at("driver_opts").entries().items()}
        if target not in NODE_NETWORKS:
            aliases += _names(name, node, project)
        attachments.append({"Target": target, **non_empty(Aliases=aliases, DriverOpts=drivers)})
    return sorted(attachments, key=lambda a: str(a["Target"]))


def _network_mode(node: YamlNode) -> str:
    """Return the predefined network that `network_mode` selects."""
    mode = node.at("network_mode")
    if mode.text() not in NODE_NETWORKS:
        raise mode.error(
            f"invalid network_mode {mode.text()!r}: expected host, none or bridge. Services cannot "
            "share a network namespace, so one cannot use the routes of another, such as a VPN "
            "client. If it only connects to the other service, use `networks` and that name"
        )
    if node.at("networks").value:
        raise mode.error("network_mode cannot be combined with `networks`")
    return mode.text()


def network_name(key: str, node: YamlNode | None, stack: str) -> str:
    """Return the cluster-wide name of a network in a Compose file.

    Args:
        key: The network's key in the file.
        node: Its top-level definition, or None for the implicit default network.
        stack: Name of the stack.
    """
    if node is None:
        return fitted_name(scoped(stack, key))
    if is_external(node):
        return external_name(node, key)
    return node.at("name").text() or fitted_name(scoped(stack, key))
