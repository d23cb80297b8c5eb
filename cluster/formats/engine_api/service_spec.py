"""Parses Docker's ServiceSpec JSON into a `ServiceSpec` (pure).

Unsupported Docker features are rejected or produce a warning; they are not silently ignored.
`container_spec` parses the ContainerSpec. Checks that need the cluster state, such as port
conflicts, are in `cluster.api.admission.service_changes`.
"""

from collections.abc import Mapping
from dataclasses import replace

import msgspec

from cluster.formats.engine_api.container_spec import read_container_spec
from cluster.formats.engine_api.fields import UINT64_MAX, Fields, Json, as_object
from cluster.formats.engine_api.generic_resources import read_generic_reservations
from cluster.formats.engine_api.log_driver import read_log_driver
from cluster.formats.engine_api.node_network import (
    find_node_network,
    split_networks,
)
from cluster.formats.engine_api.port_lists import COUNT, with_ranges, without_ranges
from cluster.formats.engine_api.request_keys import (
    SERVICE_SPEC,
    canonical,
    reject_misplaced_protections,
)
from cluster.formats.engine_api.service_defaults import (
    normalized_spec,
    objects_at,
    replace_network_targets,
)
from cluster.formats.engine_api.traefik import with_traefik_stop_delay
from cluster.formats.engine_api.updates import read_update_config
from cluster.formats.engine_api.values import check_dns_name, check_service_name
from cluster.model.access import with_access
from cluster.model.errors import InvalidArgumentError, UnimplementedError
from cluster.model.https.settings import read_https
from cluster.model.ids import NetworkId
from cluster.model.label_names import SCHEDULE_LABEL
from cluster.model.labels import read_devices, read_settings
from cluster.model.service import (
    EndpointMode,
    NetworkAttachmentSpec,
    Placement,
    Platform,
    PortSpec,
    PublishMode,
    Resources,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    as_ranges,
)
from cluster.model.syntax.host_port import PORT_MAX
from cluster.model.volume import check_node_bound, check_shared_volumes
from dataplane.port_ranges import RANGE_PORTS_MIN

REPLICAS_MAX = 10_000
"""Maximum number of replicas per service. A larger number is most likely a typo."""
CPU_NANOS_MIN = 1_000_000
"""Smallest CPU limit or reservation: 0.001 CPU, as in SwarmKit's controlapi/service.go."""
MEMORY_BYTES_MIN = 4 * 1024 * 1024
PIDS_MAX = 2**22
"""Highest process limit, equal to the kernel's PID_MAX_LIMIT on 64-bit systems."""
JOB_RESTARTS_MAX = 12
"""Default limit on the restarts of a job's slot: a minute of retries with the default delay."""
_INVALID = "rpc error: code = InvalidArgument desc = "


def read_service_spec(body: Json) -> ServiceSpec:
    """Parse the body of a service create or update request. Network names are not yet resolved.

    Raises:
        InvalidArgumentError: If a value is malformed, out of range or inconsistent with another.
        UnimplementedError: If the spec uses a Docker feature that is not supported.
    """
    _check_mode_is_known(body)
    reject_misplaced_protections(body, SERVICE_SPEC)
    value = normalized_spec(body)
    spec = Fields(value)
    name = spec.text("Name")
    check_service_name(name)
    mode, replicas, concurrency_max = _mode(spec.fields("Mode"))
    if mode.is_job and (spec.has("UpdateConfig") or spec.has("RollbackConfig")):
        raise InvalidArgumentError(
            "a job cannot have an update or rollback config: updating a job runs it again"
        )
    endpoint = spec.fields("EndpointSpec")
    endpoint_mode = _choice(EndpointMode, endpoint, "Mode", EndpointMode.VIP)
    ports = read_ports(endpoint, endpoint_mode)
    task = _task(spec.fields("TaskTemplate"), spec)
    networks, own = split_networks(task.networks, ports)
    labels = spec.text_map("Labels")
    options = msgspec.structs.replace(task.options, network=own, devices=read_devices(labels))
    settings = read_settings(labels)
    check_node_bound(task, settings)
    check_shared_volumes(task, settings)
    if settings.schedule:
        restart = _restart_of_run(mode, replicas, task.restart)
    else:
        restart = _restart_of(mode, task.restart)
    requested = ServiceSpec(
        name=name,
        task=replace(task, networks=networks, options=options, restart=restart),
        labels=labels,
        mode=mode,
        replicas=replicas,
        concurrency_max=concurrency_max,
        update=read_update_config(spec, "UpdateConfig"),
        rollback=read_update_config(spec, "RollbackConfig"),
        endpoint_mode=endpoint_mode,
        ports=with_access(ports, labels),
        https=read_https(labels, tuple(p.target_port for p in ports if p.protocol == "tcp")),
        settings=settings,
        docker=msgspec.json.encode(value).decode(),
    )
    return with_traefik_stop_delay(requested)


def _check_mode_is_known(body: Json) -> None:
    """Reject a misspelled mode, which would be dropped and result in a replicated service."""
    sent = as_object(next((value for key, value in body.items() if key.lower() == "mode"), None))
    if sent and not canonical(body, SERVICE_SPEC)["Mode"] and (names := Fields(sent).present()):
        raise InvalidArgumentError(f"unknown service mode: {', '.join(names)}")


def _mode(mode: Fields) -> tuple[ServiceMode, int, int]:
    """Return the service mode, the number of replicas or completions, and a job's concurrency."""
    match mode.present():
        case ["Replicated"]:
            replicas = mode.fields("Replicated").integer("Replicas", 1, maximum=UINT64_MAX)
            return ServiceMode.REPLICATED, _check_replicas(replicas), 1
        case ["Global"]:
            mode.fields("Global")
            return ServiceMode.GLOBAL, 1, 1
        case ["ReplicatedJob"]:
            job = mode.fields("ReplicatedJob")
            concurrency = job.integer("MaxConcurrent", 1, maximum=UINT64_MAX)
            total = job.integer("TotalCompletions", concurrency, maximum=UINT64_MAX)
            return ServiceMode.REPLICATED_JOB, _check_replicas(total), concurrency
        case ["GlobalJob"]:
            mode.fields("GlobalJob")
            return ServiceMode.GLOBAL_JOB, 1, 1
        case _:
            raise InvalidArgumentError("must specify only one service mode")


def _check_replicas(replicas: int) -> int:
    if replicas > REPLICAS_MAX:
        raise InvalidArgumentError(
            f"a service can have at most {REPLICAS_MAX} replicas, not {replicas}"
        )
    return replicas


def _task(task: Fields, spec: Fields) -> TaskSpec:
    runtime = "plugin" if task.has("PluginSpec") else task.text("Runtime")
    if runtime != "container":
        raise UnimplementedError(
            f"task runtime {runtime!r} is not supported: run a container instead"
        )
    if task.has("NetworkAttachmentSpec"):
        raise UnimplementedError(
            f"{task.path('NetworkAttachmentSpec')} is not supported: use `docker network connect`"
        )
    resources = task.fields("Resources")
    # Clients before API 1.25 put the networks beside the task template.
    networks = task if task.items("Networks") else spec
    return replace(
        read_container_spec(task.fields("ContainerSpec")),
        limits=_limits(resources.fields("Limits")),
        reservations=_resources(resources.fields("Reservations")),
        generic_reservations=read_generic_reservations(resources),
        restart=_restart(task.fields("RestartPolicy")),
        placement=_placement(task.fields("Placement")),
        networks=_networks(networks),
        log_driver=read_log_driver(task),
        is_init_declined=task.fields("ContainerSpec").raw().get("Init") is False,
        force_update=task.integer("ForceUpdate", maximum=UINT64_MAX),
    )


def _limits(limits: Fields) -> Resources:
    return replace(_resources(limits), pids=limits.integer("Pids", maximum=PIDS_MAX))


def _resources(resources: Fields) -> Resources:
    cpus = resources.integer("NanoCPUs")
    memory = resources.integer("MemoryBytes")
    if 0 < cpus < CPU_NANOS_MIN:
        raise InvalidArgumentError(
            f"{_INVALID}invalid cpu value {cpus / 1e9:g}: Must be at least {CPU_NANOS_MIN / 1e9:g}"
        )
    if 0 < memory < MEMORY_BYTES_MIN:
        raise InvalidArgumentError(
            f"{_INVALID}invalid memory value {memory}: Must be at least 4MiB"
        )
    return Resources(nano_cpus=cpus, memory_bytes=memory)


def _restart(policy: Fields) -> RestartPolicy:
    return RestartPolicy(
        condition=_choice(RestartCondition, policy, "Condition", RestartCondition.ANY),
        delay_s=policy.seconds("Delay", 5.0),
        attempts_max=policy.integer("MaxAttempts", maximum=UINT64_MAX),
        window_s=policy.seconds("Window", 0.0),
    )


def _restart_of(mode: ServiceMode, policy: RestartPolicy) -> RestartPolicy:
    """Return the effective restart policy. A job restarts only failed tasks, and not forever."""
    if not mode.is_job or policy.condition is RestartCondition.NONE:
        return policy
    if not policy.attempts_max:
        policy = replace(policy, attempts_max=JOB_RESTARTS_MAX, window_s=0.0)
    return replace(policy, condition=RestartCondition.ON_FAILURE)


def _restart_of_run(mode: ServiceMode, replicas: int, policy: RestartPolicy) -> RestartPolicy:
    """Check that each run of a scheduled job is a single task, and return its restart policy."""
    if mode is not ServiceMode.REPLICATED_JOB or replicas != 1:
        raise InvalidArgumentError(
            f"label {SCHEDULE_LABEL} needs the mode replicated-job, with one replica"
        )
    if policy.condition is RestartCondition.ON_FAILURE or policy.attempts_max:
        raise InvalidArgumentError(
            f"a job with the label {SCHEDULE_LABEL} is never restarted: remove its restart policy"
        )
    return replace(policy, condition=RestartCondition.NONE)


def _placement(placement: Fields) -> Placement:
    return Placement(
        constraints=placement.texts("Constraints"),
        spread_over=tuple(
            preference.fields("Spread").text("SpreadDescriptor")
            for preference in placement.items("Preferences")
        ),
        replicas_max_per_node=placement.integer("MaxReplicas", maximum=UINT64_MAX),
        platforms=tuple(
            Platform(platform.text("OS"), platform.text("Architecture"))
            for platform in placement.items("Platforms")
        ),
    )


def _networks(holder: Fields) -> tuple[NetworkAttachmentSpec, ...]:
    attachments: list[NetworkAttachmentSpec] = []
    for network in holder.items("Networks"):
        if options := network.text_map("DriverOpts"):
            raise UnimplementedError(
                f"{network.path('DriverOpts')} is not supported ({min(options)!r}): set sysctls on "
                "the service (--sysctl), and the MTU on the network"
            )
        aliases = network.texts("Aliases")
        for alias in aliases:
            check_dns_name(network.path("Aliases"), alias)
        attachments.append(NetworkAttachmentSpec(NetworkId(network.text("Target")), aliases))
    return tuple(attachments)


def read_ports(endpoint: Fields, mode: EndpointMode) -> tuple[PortSpec, ...]:
    """Parse the `Ports` of an endpoint with the given mode."""
    ports: list[PortSpec] = []
    for port in endpoint.items("Ports"):
        protocol = port.text("Protocol") or "tcp"
        if protocol not in ("tcp", "udp", "sctp"):
            raise InvalidArgumentError(f"invalid protocol value {protocol!r}")
        publish_mode = _choice(PublishMode, port, "PublishMode", PublishMode.INGRESS)
        if mode is EndpointMode.DNSRR and publish_mode is PublishMode.INGRESS:
            raise InvalidArgumentError(
                f"{_INVALID}EndpointSpec: port published with ingress mode can't be used with "
                "dnsrr mode"
            )
        ports.append(
            PortSpec(
                protocol=protocol,
                target_port=port.integer("TargetPort", -1, minimum=1, maximum=PORT_MAX),
                published_port=port.integer("PublishedPort", maximum=PORT_MAX),
                mode=publish_mode,
                name=port.text("Name"),
            )
        )
    _check_ports(ports)
    return tuple(ports)


def _check_ports(ports: list[PortSpec]) -> None:
    if any(p.target_port < 1 for p in ports):
        raise InvalidArgumentError(f"{_INVALID}EndpointSpec: a published port needs a target port")
    published = [(p.protocol, p.published_port) for p in ports if p.published_port]
    if len(published) != len(set(published)):
        raise InvalidArgumentError(f"{_INVALID}EndpointSpec: duplicate published ports provided")


def _choice[Member: (EndpointMode, PublishMode, RestartCondition)](
    kind: type[Member], fields: Fields, key: str, default: Member
) -> Member:
    text = fields.text(key)
    if not text:
        return default
    try:
        return kind(text)
    except ValueError:
        raise InvalidArgumentError(f"invalid {kind.__name__}: {text!r}") from None


def with_port_ranges(spec: ServiceSpec) -> ServiceSpec:
    """Return a copy of a service spec that stores each large range of ports as one entry."""
    ports = as_ranges(spec.ports)
    if len(ports) == len(spec.ports):
        return spec
    value = as_object(msgspec.json.decode(spec.docker)) or {}
    for endpoint in objects_at(value, "EndpointSpec"):
        endpoint["Ports"] = with_ranges(objects_at(endpoint, "Ports"), RANGE_PORTS_MIN)
    return replace(spec, ports=ports, docker=msgspec.json.encode(value).decode())


def stored_json(spec: ServiceSpec) -> Json:
    """Return a service spec as its client has sent it, normalized, and with each port listed."""
    value = as_object(msgspec.json.decode(spec.docker)) or {}
    view = normalized_spec(value)  # before ranges are expanded, because clients poll services
    stored = objects_at(value, "EndpointSpec", "Ports")
    if any(COUNT in port for port in stored):
        for endpoint in objects_at(view, "EndpointSpec"):
            pairs = zip(objects_at(endpoint, "Ports"), stored, strict=True)
            ports = [port | {COUNT: entry.get(COUNT, 1)} for port, entry in pairs]
            endpoint["Ports"] = without_ranges(ports)
    return view


def with_network_ids(spec: ServiceSpec, ids: Mapping[str, NetworkId]) -> ServiceSpec:
    """Return a copy of a service spec in which each network target is replaced by `ids[target]`."""
    networks = tuple(
        NetworkAttachmentSpec(ids[str(a.target)], a.aliases) for a in spec.task.networks
    )
    value = as_object(msgspec.json.decode(spec.docker)) or {}
    # Predefined networks are stored by name, which is the same on every node.
    replace_network_targets(value, lambda text: ids.get(text) or find_node_network(text) or text)
    return replace(
        spec,
        task=replace(spec.task, networks=networks),
        docker=msgspec.json.encode(value).decode(),
    )
