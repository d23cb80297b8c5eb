"""Reports the keys and values of a Compose file that have no effect in a cluster (pure).

A key path is dotted, as in `services.*.ports.mode`. `*` stands for a name that the user chooses,
and a list has the same path as its items. The Compose reference is generated from these tables.
The module `rejected` refuses every key that they do not list.
"""

from collections.abc import Iterator, Mapping

from cluster.client.compose.dependencies import PRE_START_KEYS
from cluster.client.compose.fields import texts
from cluster.client.compose.mounts import (
    is_docker_socket,
    is_external,
    read_tmpfs,
    unapplied_options,
)
from cluster.client.compose.project import SECTIONS, Project
from cluster.client.compose.service import is_written_for_compose, pull_policy, security_option
from cluster.client.compose.tree import YamlNode

_ONE_NODE = (
    "lists only the containers of its own node: a proxy must discover services instead, as "
    "Traefik's `--providers.swarm` does with `deploy.labels`"
)
_FILE_REFERENCE = "source target uid gid mode"
_UPDATE = "parallelism delay failure_action monitor max_failure_ratio order"
TRANSLATED: Mapping[str, str] = {
    "services.*": (
        "build cap_add cap_drop command configs cpus depends_on deploy dns dns_opt dns_search "
        "entrypoint env_file environment extends extra_hosts group_add healthcheck hostname image "
        "init labels logging mem_limit mem_reservation networks oom_score_adj pids_limit ports "
        "pre_start profiles read_only restart scale secrets security_opt shm_size stdin_open "
        "stop_grace_period stop_signal sysctls tmpfs tty ulimits user volumes working_dir "
        "container_name cpu_period cpu_quota devices links network_mode platform pull_policy "
        "label_file volumes_from"
    ),
    "services.*.build": (
        "additional_contexts args cache_from cache_to context dockerfile dockerfile_inline "
        "entitlements extra_hosts isolation labels network no_cache no_cache_filter platforms "
        "privileged provenance pull sbom secrets shm_size ssh tags target ulimits"
    ),
    "services.*.build.secrets": _FILE_REFERENCE,
    "services.*.build.ulimits.*": "hard soft",
    "services.*.configs": _FILE_REFERENCE,
    "services.*.depends_on.*": "condition required",
    "services.*.deploy": (
        "endpoint_mode labels mode placement replicas resources restart_policy rollback_config "
        "update_config"
    ),
    "services.*.deploy.placement": "constraints max_replicas_per_node preferences",
    "services.*.deploy.placement.preferences": "spread",
    "services.*.deploy.resources": "limits reservations",
    "services.*.deploy.resources.limits": "cpus memory pids",
    "services.*.deploy.resources.reservations": "cpus generic_resources memory",
    "services.*.deploy.resources.reservations.generic_resources": "discrete_resource_spec",
    "services.*.deploy.resources.reservations.generic_resources.discrete_resource_spec": (
        "kind value"
    ),
    "services.*.deploy.restart_policy": "condition delay max_attempts window",
    "services.*.deploy.rollback_config": _UPDATE,
    "services.*.deploy.update_config": _UPDATE,
    "services.*.devices": "permissions source target",
    "services.*.env_file": "format path required",
    "services.*.extends": "file service",
    "services.*.healthcheck": "disable interval retries start_interval start_period test timeout",
    "services.*.logging": "driver options",
    "services.*.networks.*": "aliases driver_opts",
    "services.*.ports": "host_ip mode name protocol published target",
    "services.*.pre_start": PRE_START_KEYS,
    "services.*.pre_start.env_file": "format path required",
    "services.*.secrets": _FILE_REFERENCE,
    "services.*.ulimits.*": "hard soft",
    "services.*.volumes": "bind read_only source target tmpfs type volume",
    "services.*.volumes.bind": "create_host_path propagation recursive",
    "services.*.volumes.tmpfs": "mode size",
    "services.*.volumes.volume": "labels nocopy subpath",
    "networks.*": "attachable driver driver_opts enable_ipv6 external internal ipam labels name",
    "networks.*.external": "name",
    "networks.*.ipam": "config driver",
    "networks.*.ipam.config": "aux_addresses gateway ip_range subnet",
    "volumes.*": "driver driver_opts external labels name",
    "volumes.*.external": "name",
    "secrets.*": "driver environment external file labels name template_driver",
    "secrets.*.external": "name",
    "configs.*": "content environment external file labels name template_driver",
    "configs.*.external": "name",
}
"""The Compose keys that hivewire handles, by either applying them or reporting an error.

Maps the dotted path of a section, such as `services.*.deploy`, to its keys, separated by spaces.
Any other key in such a section is in `ADVICE` or is rejected, except for `x-` extensions.
Sections that are not listed, such as `labels`, may contain any key.
"""
ADVICE: Mapping[str, str] = {
    "services.*.external_links": "attach both services to the same network instead",
    "services.*.expose": "services on the same network can reach all of each other's ports",
    "services.*.privileged": "add the required capabilities with `cap_add`, and list the `devices`",
    "services.*.device_cgroup_rules": "list each device in `devices`",
    "services.*.ipc": "each container has its own IPC namespace",
    "services.*.pid": "each container has its own PID namespace",
    "services.*.mac_address": "the cluster assigns MAC addresses",
    "services.*.depends_on.*.restart": "a service is updated only if its own spec changes",
    **dict.fromkeys(
        (f"services.*.{it}" for it in ("cpu_count", "cpu_percent", "credential_spec", "isolation")),
        "it applies only to Windows",
    ),
    **dict.fromkeys(
        ("services.*.cpu_rt_period", "services.*.cpu_rt_runtime"), "tasks get no real-time budget"
    ),
    **dict.fromkeys(
        ("services.*.gpus", "services.*.deploy.resources.reservations.devices"),
        "list each device in `devices`",
    ),
    **dict.fromkeys(
        ("services.*.networks.*.gw_priority", "services.*.networks.*.priority"),
        "outbound traffic uses none of the service's networks",
    ),
    "models": "no service can use one",
    "services.*.annotations": "use `labels`",
    "services.*.attach": "a deployment shows no logs",
    "services.*.cgroup": "a container sees only its own cgroups",
    "services.*.cpu_shares": "all tasks have the same CPU weight",
    "services.*.develop": "a deployment does not watch files",
    "services.*.mem_swappiness": "the node's setting applies",
    "services.*.memswap_limit": "a task may use as much swap as its memory limit",
    "services.*.oom_kill_disable": "a task that exceeds its memory limit is killed",
    "services.*.pull_refresh_after": "each deployment looks the tag up",
    "services.*.runtime": "containers run with crun",
    "services.*.use_api_socket": "mount /var/run/docker.sock",
    "services.*.userns_mode": "a task has the user IDs of its node",
    "services.*.uts": "each container has its own UTS namespace",
    "services.*.networks.*.interface_name": "the node names the interfaces",
    "services.*.networks.*.link_local_ips": "the cluster assigns addresses",
    "services.*.networks.*.use_service_name_alias": "a service's name always resolves",
    "services.*.ports.app_protocol": "it only describes the port",
    "services.*.volumes.bind.selinux": "tasks have no SELinux label",
    "networks.*.ipam.options": "the default IPAM driver has no options",
    "secrets.*.driver_opts": "there are no secret drivers",
    "services.*.networks.*.ipv4_address": "addresses are dynamic; connect to the service name",
    "services.*.networks.*.ipv6_address": "a task's IPv6 address is derived from its IPv4 address",
    "services.*.networks.*.mac_address": "the cluster assigns MAC addresses",
    "services.*.volumes.consistency": "it applies only to Docker Desktop",
    "networks.*.enable_ipv4": "IPv4 is always enabled",
}
"""The keys that are harmless to ignore, by their dotted path, each with the hint for its note.

Each hint explains why the key has no effect, or what to use instead.
"""
_UNSUPPORTED = "is not supported and is ignored"
_NO_NEW_PRIVILEGES = ("no-new-privileges", "no-new-privileges:true", "no-new-privileges:false")

type _Note = tuple[str, str]
"""The ignored key or value, and the rest of the sentence about it."""


def ignored_key_notes(project: Project) -> list[str]:
    """Return one warning for each key or value in the Compose files that has no effect.

    A warning about a service's key lists the services that set it.
    """
    users: dict[_Note, list[str]] = {}
    for name, service in project.services.items():
        for note in dict.fromkeys([*_ignored_keys(service, "services.*"), *_values(service)]):
            users.setdefault(note, []).append(name)
    notes = [f"{key} ({', '.join(names)}) {text}" for (key, text), names in sorted(users.items())]
    others = [(key, _explanation(key)) for key in project.ignored_sections]
    for section in SECTIONS[1:]:
        objects: Mapping[str, YamlNode] = getattr(project, section)
        for name, node in objects.items():
            others += _object_keys(node, section, f"{section}.{name}.")
    return notes + [f"{key} {text}" for key, text in dict.fromkeys(others)]


def _explanation(path: str) -> str:
    return f"is ignored: {ADVICE[path]}" if path in ADVICE else _UNSUPPORTED


def _keys(node: YamlNode) -> list[str]:
    """Return the keys of a mapping that have a value, except `x-` extensions."""
    return [key for key in node.entries() if node.has(key) and not key.startswith("x-")]


def untranslated_keys(
    node: YamlNode, path: str, prefix: str = ""
) -> Iterator[tuple[str, str, YamlNode]]:
    """Yield the path, name and value of each key below a node that is not in `TRANSLATED`.

    The name starts with `prefix`, and has the user's names where the path has `*`.
    """
    if isinstance(node.value, list):
        for item in node.value:
            yield from untranslated_keys(item, path, prefix)
    elif isinstance(node.value, dict) and f"{path}.*" in TRANSLATED:
        for name, item in node.value.items():
            yield from untranslated_keys(item, f"{path}.*", f"{prefix}{name}.")
    elif isinstance(node.value, dict) and path in TRANSLATED:
        for key in _keys(node):
            if key in TRANSLATED[path].split():
                yield from untranslated_keys(node.at(key), f"{path}.{key}", f"{prefix}{key}.")
            else:
                yield f"{path}.{key}", prefix + key, node.at(key)


def _ignored_keys(node: YamlNode, section: str, prefix: str = "") -> Iterator[_Note]:
    for path, name, _ in untranslated_keys(node, section, prefix):
        if path in ADVICE:
            yield name, _explanation(path)


def _object_keys(node: YamlNode, section: str, prefix: str) -> Iterator[_Note]:
    """Yield the ignored keys of a top-level network, volume, secret or config."""
    if not is_external(node):
        yield from _ignored_keys(node, f"{section}.*", prefix)
        return
    for key in _keys(node):
        if key not in ("external", "name"):
            yield prefix + key, "is ignored: the stack does not create or change external objects"


def _pull_policy(service: YamlNode) -> Iterator[_Note]:
    if service.has("pull_policy") and pull_policy(service) is None:
        yield "pull_policy", "is ignored: only `always` and `missing` decide when an image changes"


def _values(service: YamlNode) -> Iterator[_Note]:
    """Yield the values of a service's translated keys that have no effect, or only a part of it."""
    yield from _pull_policy(service)
    for item in service.at("security_opt").items():
        if security_option(item) not in _NO_NEW_PRIVILEGES:
            yield f"security_opt: {item.text()}", _UNSUPPORTED
    for item in texts(service.at("tmpfs")):
        yield from ((f"tmpfs option {option}", _UNSUPPORTED) for option in read_tmpfs(item)[1])
    for item in service.at("volumes").items():
        if is_docker_socket(item) and is_written_for_compose(service):
            yield "the Docker socket", _ONE_NODE
        yield from ((f"volumes option {it}", _UNSUPPORTED) for it in unapplied_options(item))
