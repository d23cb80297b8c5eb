"""Parses the container create request of `docker run` into a `TaskSpec` (pure).

The request is first translated to a ContainerSpec, the format in which services describe their
containers. The module `container_spec` then validates it, so containers and services support the
same features. An option with no ContainerSpec equivalent must have its default value, or the
request is rejected.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import replace

import msgspec

from cluster.allocation.records import ALIASES_MAX
from cluster.api.docker_json.canonical import canonical, unknown_key_warnings
from cluster.api.docker_json.container_spec import read_container_spec
from cluster.api.docker_json.fields import Fields, Json, as_list, as_object
from cluster.api.docker_json.formats import check_dns_name
from cluster.api.docker_json.log_driver import read_log_driver
from cluster.api.docker_json.node_network import split_networks
from cluster.api.docker_json.request_keys import CONTAINER_CREATE
from cluster.api.docker_json.service_view import task_spec_view
from cluster.control.standalone import ConnectContainer, CreateContainer
from cluster.images.manifest import is_digest
from cluster.model.errors import InvalidArgumentError, UnimplementedError
from cluster.model.ids import NetworkId
from cluster.model.service import NetworkAttachmentSpec, Resources, TaskSpec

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
    "RestartPolicy", "SecurityOpt", "Tmpfs",
})  # fmt: skip
_UNSET_VALUES = (None, False, 0, -1, "", "private", "default")
"""Values that clients send for options that the user did not set."""
_BIND_PARTS = (2, 3)
_PROPAGATIONS = ("private", "rprivate", "shared", "rshared", "slave", "rslave")


def read_run(body: Json) -> TaskSpec:
    """Parse the body of `POST /containers/create`. Network names are not yet resolved to IDs.

    Raises:
        InvalidArgumentError: If a value is malformed or out of range.
        UnimplementedError: If the request sets an unsupported option, which the message names.
    """
    config = Fields(canonical(body, CONTAINER_CREATE))
    host = config.fields("HostConfig")
    _reject_unsupported(config, {*_CONFIG, *_CONFIG_READ})
    _reject_unsupported(host, {*_HOST_CONFIG, *_HOST_CONFIG_READ})
    restart = host.fields("RestartPolicy").text("Name")
    if restart not in ("", "no"):
        raise UnimplementedError(
            f"--restart {restart} is not supported for containers: use `docker service "
            "create` for automatic restarts"
        )
    if host.fields("PortBindings").raw():
        raise UnimplementedError(
            "--publish is not supported for containers: use `docker service create --publish`"
        )
    # This rejects a driver that would send the logs elsewhere. The others get a warning.
    read_log_driver(Fields({"LogDriver": {"Name": host.fields("LogConfig").text("Type")}}))
    return _task_spec(Fields(_container(config, host)), config, host)


def run_warnings(body: Json) -> list[str]:
    """Return warnings about the settings that `read_run` accepts but that have no effect."""
    config = canonical(body, CONTAINER_CREATE)
    warnings = unknown_key_warnings(body, CONTAINER_CREATE, is_unset=_is_unset)
    if not _is_unset(Fields(config).fields("HostConfig").raw().get("LogConfig")):
        warnings.append("HostConfig.LogConfig has no effect: only services support log options")
    return warnings


def validate_container(request: CreateContainer | ConnectContainer) -> None:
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
        _check_aliases(request.network.aliases)
        return
    check_dns_name("--name", request.name)
    spec, limits = request.spec, request.spec.limits
    view = Fields(task_spec_view(spec))
    endpoints: Json = {
        network.text("Target"): {"Aliases": list(network.texts("Aliases"))}
        for network in view.items("Networks")
    }
    config = Fields({"NetworkingConfig": {"EndpointsConfig": endpoints}})
    host = Fields(
        {"NanoCPUs": limits.nano_cpus, "Memory": limits.memory_bytes, "PidsLimit": limits.pids}
    )
    container = view.fields("ContainerSpec").raw()
    parsed = _task_spec(Fields(container | {"Secrets": None, "Configs": None}), config, host)
    for field in dataclasses.fields(TaskSpec):
        if getattr(parsed, field.name) != getattr(spec, field.name):
            raise InvalidArgumentError(
                f"invalid {field.name}: expected a value that `docker run` can set"
            )


def _task_spec(container: Fields, config: Fields, host: Fields) -> TaskSpec:
    spec = read_container_spec(container)
    networks, own = split_networks(_networks(config, host), ())
    return replace(
        spec,
        networks=networks,
        options=msgspec.structs.replace(spec.options, network=own),
        limits=Resources(
            nano_cpus=host.integer("NanoCPUs"),
            memory_bytes=host.integer("Memory"),
            pids=max(0, host.integer("PidsLimit", minimum=-1)),
        ),
    )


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
    if is_digest(f"sha256:{config.text('Image')}"):  # an ID, which is not a valid reference
        container["Image"] = f"sha256:{config.text('Image')}"
    if config.has("StopTimeout"):
        container["StopGracePeriod"] = config.integer("StopTimeout") * 1_000_000_000
    container["Mounts"] = [
        *map(_bind, host.texts("Binds")),
        *(mount.raw() for mount in host.items("Mounts")),
        *({"Type": "tmpfs", "Target": path} for path in _tmpfs(host)),
        *({"Type": "volume", "Target": path} for path in config.fields("Volumes").raw()),
    ]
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


def _tmpfs(host: Fields) -> Mapping[str, str]:
    requested = host.text_map("Tmpfs")
    for path, options in requested.items():
        if options:
            raise UnimplementedError(
                f"--tmpfs {path}:{options}: options are not supported; use --mount type=tmpfs,…"
            )
    return requested


def _networks(config: Fields, host: Fields) -> tuple[NetworkAttachmentSpec, ...]:
    """Return the attachments from `NetworkMode` and `EndpointsConfig`, without duplicates."""
    endpoints = config.fields("NetworkingConfig").fields("EndpointsConfig")
    networks: list[NetworkAttachmentSpec] = []
    for name in dict.fromkeys([host.text("NetworkMode"), *endpoints.raw()]):
        if name in ("", "default"):
            continue
        if name.startswith("container:"):
            raise UnimplementedError("--network container:… is not supported")
        networks.append(read_endpoint(name, endpoints.fields(name)))
    return tuple(networks)


def read_endpoint(network: str, endpoint: Fields) -> NetworkAttachmentSpec:
    """Parse a container's `EndpointSettings` for a network, which is given by name or ID.

    Raises:
        InvalidArgumentError: If an alias is invalid.
        UnimplementedError: If a setting other than aliases is used.
    """
    if not _is_unset(endpoint.raw().get("IPAMConfig")):
        raise UnimplementedError(
            f"--ip, --ip6 and --link-local-ip ({endpoint.path('IPAMConfig')}) are not supported: "
            "reach the container by its name or an alias"
        )
    _reject_unsupported(endpoint, {"Aliases", "DNSNames"})
    aliases = tuple(dict.fromkeys(endpoint.texts("Aliases")))
    _check_aliases(aliases)
    return NetworkAttachmentSpec(NetworkId(network), aliases)


def _check_aliases(aliases: Sequence[str]) -> None:
    if len(aliases) > ALIASES_MAX:
        raise InvalidArgumentError(f"too many network aliases: expected at most {ALIASES_MAX}")
    for alias in aliases:
        check_dns_name("network alias", alias)
