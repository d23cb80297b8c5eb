"""Parses the container create request of `docker run` into a `TaskSpec` (pure).

The request is first translated to a ContainerSpec, the format in which services describe their
containers. The module `container_spec` then validates it, so containers and services support the
same features. An option with no ContainerSpec equivalent must have its default value, or the
request is rejected.
"""

import dataclasses
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address
from itertools import starmap

import msgspec

from cluster.api.docker_json.run.settings import check_restart, check_settings, read_restart
from cluster.api.docker_json.service_view import task_spec_view
from cluster.control.standalone.containers import ConnectContainer, CreateContainer, UpdateContainer
from cluster.endpoint_records.records import ALIASES_MAX
from cluster.formats.engine_api.container_spec import read_container_spec
from cluster.formats.engine_api.fields import Fields, Json, as_list, as_object
from cluster.formats.engine_api.log_driver import ignored_log_options, read_log_driver
from cluster.formats.engine_api.node_network import split_networks
from cluster.formats.engine_api.request_keys import (
    CONTAINER_CREATE,
    CONTAINER_UPDATE,
    canonical,
    reject_misplaced_protections,
    unknown_key_warnings,
)
from cluster.formats.engine_api.values import check_dns_name
from cluster.formats.images.manifest import is_digest
from cluster.model.container import NO_ENTRY_POINT, NodeNetwork, parse_tmpfs
from cluster.model.errors import InvalidArgumentError, UnimplementedError
from cluster.model.ids import NetworkId
from cluster.model.service import NetworkAttachmentSpec, Resources, TaskSpec
from cluster.model.standalone import ContainerRestart

_CONFIG = {
    "Cmd": "Args", "Entrypoint": "Command", "Env": "Env", "Hostname": "Hostname", "Image": "Image",
    "Labels": "Labels", "OpenStdin": "OpenStdin", "TTY": "TTY", "User": "User",
    "WorkingDir": "Dir", "StopSignal": "StopSignal", "Healthcheck": "Healthcheck",
}  # fmt: skip
"""Maps keys of a container's configuration to the equivalent ContainerSpec keys."""
_CONFIG_READ = frozenset({
    "AttachStdin", "AttachStdout", "AttachStderr", "StdinOnce", "HostConfig", "NetworkingConfig",
    "StopTimeout", "Volumes", "ExposedPorts", "OnBuild", "ArgsEscaped",
})  # fmt: skip
"""Accepted keys that are handled separately, or that only repeat image metadata."""
_HOST_CONFIG = {
    "CapAdd": "CapabilityAdd", "CapDrop": "CapabilityDrop", "GroupAdd": "Groups", "Init": "Init",
    "OomScoreAdj": "OomScoreAdj", "ReadonlyRootfs": "ReadOnly", "Sysctls": "Sysctls",
    "Ulimits": "Ulimits",
}  # fmt: skip
_HOST_CONFIG_READ = frozenset({
    "AutoRemove", "Binds", "ConsoleSize", "Dns", "DnsOptions", "DnsSearch", "ExtraHosts",
    "LogConfig", "Memory", "Mounts", "NanoCPUs", "NetworkMode", "PidsLimit", "PortBindings",
    "PublishAllPorts", "RestartPolicy", "SecurityOpt", "Tmpfs",
})  # fmt: skip
_ENDPOINT_STATE = ("IPAddress", "IPv6Gateway")
"""Output fields that Compose fills with copies of `IPAMConfig`. Docker ignores them in requests."""
_UNSET_VALUES = (None, False, 0, -1, "", "private", "default")
"""Values that clients send for options that the user did not set."""
_BIND_PARTS = (2, 3)
_PROPAGATIONS = ("private", "rprivate", "shared", "rshared", "slave", "rslave")


def read_run(body: Json) -> TaskSpec:
    """Parse the body of `POST /containers/create`. Network names are not yet resolved to IDs.

    `run.settings` parses the options that a task spec has no place for.

    Raises:
        InvalidArgumentError: If a value is malformed or out of range.
        UnimplementedError: If the request sets an unsupported option, which the message names.
    """
    reject_misplaced_protections(body, CONTAINER_CREATE)
    config = Fields(canonical(body, CONTAINER_CREATE))
    host = config.fields("HostConfig")
    _reject_unsupported(config, {*_CONFIG, *_CONFIG_READ})
    _reject_unsupported(host, {*_HOST_CONFIG, *_HOST_CONFIG_READ})
    return _task_spec(Fields(_container(config, host)), config, host)


def run_warnings(body: Json) -> list[str]:
    """Return warnings about the settings that `read_run` accepts but that have no effect."""
    config = canonical(body, CONTAINER_CREATE)
    warnings = unknown_key_warnings(body, CONTAINER_CREATE, is_unset=_is_unset)
    logging = _logging(Fields(config).fields("HostConfig"))
    ignored = ignored_log_options(logging, "HostConfig.LogConfig.Config")
    return warnings + [f"{path} has no effect" for path in ignored]


def read_update(body: Json) -> tuple[ContainerRestart | None, list[str]]:
    """Parse the body of `docker update` into a new restart policy, if any, and warnings.

    Raises:
        InvalidArgumentError: If the restart policy is invalid.
        UnimplementedError: If the request changes anything else.
    """
    host = Fields(canonical(body, CONTAINER_UPDATE))
    for key, value in host.raw().items():
        if key != "RestartPolicy" and (not _is_unset(value) or value == -1):
            raise UnimplementedError(
                f"updating {key} is not supported: create the container again, or use a service"
            )
    policy = host.fields("RestartPolicy")
    warnings = unknown_key_warnings(body, CONTAINER_UPDATE, is_unset=_is_unset)
    return read_restart(policy) if policy.text("Name") else None, warnings


def validate_container(request: CreateContainer | ConnectContainer | UpdateContainer) -> None:
    """Validate a container spec that an untrusted node has sent to a manager.

    The spec may contain only settings that `docker run` could have produced. To check this, it is
    converted to Docker's JSON and parsed again like a `docker run` request. A field that `docker
    run` cannot set is lost in this round trip, so any difference from the original is an error. No
    list of forbidden fields is needed.

    Raises:
        InvalidArgumentError: If a field is invalid or cannot be set by `docker run`.
        UnimplementedError: If the spec uses an unsupported feature.
    """
    if isinstance(request, ConnectContainer):
        _check_endpoint(request.network)
        return
    if isinstance(request, UpdateContainer):
        check_restart(request.restart or ContainerRestart())
        if request.name:
            check_dns_name("container name", request.name)
        return
    check_dns_name("--name", request.name)
    check_settings(request.settings)
    spec, limits = request.spec, request.spec.limits
    view = Fields(task_spec_view(spec))
    endpoints: Json = {
        network.text("Target"): {"Aliases": list(network.texts("Aliases"))}
        for network in view.items("Networks")
    }
    for it in spec.networks:
        addresses = {"IPv4Address": it.address, "IPv6Address": it.address6}
        endpoints[it.target] = {"Aliases": list(it.aliases), "IPAMConfig": addresses}
    config = Fields({"NetworkingConfig": {"EndpointsConfig": endpoints}})
    logging = {"Type": spec.log_driver.name, "Config": dict(spec.log_driver.options)}
    sizes = {"NanoCPUs": limits.nano_cpus, "Memory": limits.memory_bytes, "PidsLimit": limits.pids}
    host = Fields({**sizes, "LogConfig": logging})
    container = view.fields("ContainerSpec").raw()
    parsed = _task_spec(Fields(container | {"Secrets": None, "Configs": None}), config, host)
    for field in dataclasses.fields(TaskSpec):
        if getattr(parsed, field.name) != getattr(spec, field.name):
            raise InvalidArgumentError(
                f"invalid {field.name}: expected a value that `docker run` can set"
            )


def _task_spec(container: Fields, config: Fields, host: Fields) -> TaskSpec:
    spec = read_container_spec(container, has_templates=False)
    requested = _networks(config, host)
    networks, own = split_networks(requested, ())
    if any(it.address or it.address6 for it in requested if it not in networks):
        raise InvalidArgumentError(
            "user specified IP address is supported on user defined networks only"
        )
    return replace(
        spec,
        networks=networks,
        log_driver=read_log_driver(_logging(host)),
        options=msgspec.structs.replace(spec.options, network=own),
        limits=Resources(
            nano_cpus=host.integer("NanoCPUs"),
            memory_bytes=host.integer("Memory"),
            pids=max(0, host.integer("PidsLimit", minimum=-1)),
        ),
    )


def _logging(host: Fields) -> Fields:
    """Convert a container's `LogConfig` to a TaskTemplate with only a `LogDriver`."""
    log = host.fields("LogConfig")
    return Fields({"LogDriver": {"Name": log.text("Type"), "Options": log.text_map("Config")}})


def _reject_unsupported(fields: Fields, known: set[str]) -> None:
    for key, value in fields.raw().items():
        if key not in known and not _is_unset(value):
            raise UnimplementedError(f"{fields.path(key)} is not supported for containers")


def _is_unset(value: object) -> bool:
    items = as_list(value)
    inner = as_object(value)
    if items is not None or inner is not None:
        return all(map(_is_unset, items or (inner or {}).values()))
    return value in _UNSET_VALUES


def _container(config: Fields, host: Fields) -> Json:
    container: Json = {
        new: config.raw()[old] for old, new in _CONFIG.items() if config.has(old)
    } | {new: host.raw()[old] for old, new in _HOST_CONFIG.items() if host.has(old)}
    for key in ("Command", "Args"):  # clients may send a string instead of a list
        if isinstance(container.get(key), str):
            container[key] = [container[key]]
    if container.get("Command") == []:  # unlike null, this removes the image's entry point
        container["Command"] = list(NO_ENTRY_POINT)
    if is_digest(f"sha256:{config.text('Image')}"):  # an ID, which is not a valid reference
        container["Image"] = f"sha256:{config.text('Image')}"
    if config.has("StopTimeout"):
        container["StopGracePeriod"] = config.integer("StopTimeout") * 1_000_000_000
    mounts: list[Json] = [
        *map(_bind, host.texts("Binds")),
        *(mount.raw() for mount in host.items("Mounts")),
        *starmap(_tmpfs, host.text_map("Tmpfs").items()),
    ]
    # Compose lists a path in both places when it passes an anonymous volume on to a new container.
    targets = [mount.get("Target") for mount in mounts]
    anonymous = (path for path in config.fields("Volumes").raw() if path not in targets)
    container["Mounts"] = [*mounts, *({"Type": "volume", "Target": path} for path in anonymous)]
    container["DNSConfig"] = {
        "Nameservers": list(host.texts("Dns")),
        "Search": list(host.texts("DnsSearch")),
        "Options": list(host.texts("DnsOptions")),
    }
    hosts = [line.partition(":") for line in host.texts("ExtraHosts")]
    container["Hosts"] = [f"{address} {name}" for name, _, address in hosts]
    for option in host.texts("SecurityOpt"):
        if option not in ("no-new-privileges", "no-new-privileges:true"):
            raise UnimplementedError(f"--security-opt {option} is not supported")
        container["Privileges"] = {"NoNewPrivileges": True}
    return container


def _bind(text: str) -> Json:
    """Convert `-v SOURCE:TARGET[:OPTIONS]` to an item of `Mounts`."""
    parts = text.split(":")
    if len(parts) not in _BIND_PARTS:
        raise InvalidArgumentError(f"invalid volume specification: '{text}'")
    source, target, *rest = parts
    options = [option for option in ",".join(rest).split(",") if option]
    mount: Json = {"Type": "volume", "Source": source, "Target": target}
    if source.startswith("/"):  # Docker creates a missing source directory
        mount |= {"Type": "bind", "BindOptions": {"CreateMountpoint": True}}
    for option in options:
        if option in ("ro", "rw"):
            mount["ReadOnly"] = option == "ro"
        elif option == "nocopy" and mount["Type"] == "volume":
            mount["VolumeOptions"] = {"NoCopy": True}
        elif option in _PROPAGATIONS and mount["Type"] == "bind":
            mount["BindOptions"] = {"CreateMountpoint": True, "Propagation": option}
        elif option not in ("z", "Z"):  # SELinux relabeling is ignored
            raise InvalidArgumentError(f"invalid mode: {option} in volume specification '{text}'")
    return mount


def _tmpfs(target: str, options: str) -> Json:
    """Convert `--tmpfs TARGET[:OPTIONS]` to an item of `Mounts`."""
    try:
        mount, unsupported = parse_tmpfs(target, options)
    except ValueError as error:
        raise InvalidArgumentError(f"invalid --tmpfs {target}:{options}: {error}") from None
    if unsupported:
        raise UnimplementedError(f"--tmpfs {target}: option {unsupported[0]} is not supported")
    return mount


def _networks(config: Fields, host: Fields) -> tuple[NetworkAttachmentSpec, ...]:
    """Return the attachments from `NetworkMode` and `EndpointsConfig`, without duplicates."""
    endpoints = config.fields("NetworkingConfig").fields("EndpointsConfig")
    networks: list[NetworkAttachmentSpec] = []
    for name in dict.fromkeys([host.text("NetworkMode"), *endpoints.raw()]):
        if name in ("", "default"):
            default = read_endpoint(NodeNetwork.BRIDGE, endpoints.fields(name))
            networks += [default] if default.address or default.address6 else []  # an error
            continue
        if name.startswith("container:"):
            raise UnimplementedError("--network container:… is not supported")
        networks.append(read_endpoint(name, endpoints.fields(name)))
    return tuple(networks)


def read_endpoint(network: str, endpoint: Fields) -> NetworkAttachmentSpec:
    """Parse a container's `EndpointSettings` for a network, which is given by name or ID.

    Raises:
        InvalidArgumentError: If an alias or an address is invalid.
        UnimplementedError: If a setting other than aliases and addresses is used.
    """
    ipam = endpoint.fields("IPAMConfig")
    _reject_unsupported(endpoint, {"Aliases", "DNSNames", "IPAMConfig", *_ENDPOINT_STATE})
    _reject_unsupported(ipam, {"IPv4Address", "IPv6Address"})
    aliases = tuple(dict.fromkeys(endpoint.texts("Aliases")))
    requested = NetworkAttachmentSpec(
        NetworkId(network), aliases, ipam.text("IPv4Address"), ipam.text("IPv6Address")
    )
    _check_endpoint(requested)
    return requested


def _check_endpoint(requested: NetworkAttachmentSpec) -> None:
    if len(requested.aliases) > ALIASES_MAX:
        raise InvalidArgumentError(f"too many network aliases: expected at most {ALIASES_MAX}")
    for alias in requested.aliases:
        check_dns_name("network alias", alias)
    for text, kind in ((requested.address, IPv4Address), (requested.address6, IPv6Address)):
        try:
            kind(text.replace("%", "?") or 0)  # a zone is meaningless here
        except ValueError:
            raise InvalidArgumentError(
                f"invalid {kind.__name__} {text!r}: expected an address without a prefix length"
            ) from None
