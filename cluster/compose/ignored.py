"""Reports the Compose service keys that have no effect in a cluster (pure)."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.compose.project import Project

_USED = frozenset({
    "cap_add", "cap_drop", "command", "configs", "cpus", "deploy", "dns", "dns_opt", "dns_search",
    "entrypoint", "env_file", "environment", "extra_hosts", "group_add", "healthcheck", "hostname",
    "image", "init", "isolation", "labels", "logging", "mem_limit", "mem_reservation", "networks",
    "oom_score_adj", "pids_limit", "ports", "profiles", "read_only", "restart", "scale", "secrets",
    "security_opt", "shm_size", "stdin_open", "stop_grace_period", "stop_signal", "sysctls",
    "tmpfs", "tty", "ulimits", "user", "volumes", "working_dir",
})  # fmt: skip
"""Service keys that are translated. Every other key, except `x-` extensions, produces a note."""
_NOTES: Mapping[str, str] = {
    "build": "is ignored: nodes pull `image` from its registry",
    "container_name": "is ignored: a service has several containers; connect to the service name",
    "depends_on": "only sets the creation order: services must retry until dependencies are up",
    "links": "is not needed: services on the same network resolve each other by name",
    "external_links": "is ignored: attach both services to the same network instead",
    "expose": "is not needed: services on the same network can reach all of each other's ports",
    "network_mode": "is ignored: use `networks`; for host networking, declare `host` as external",
    "privileged": "is ignored for services: add the required capabilities with `cap_add`",
    "devices": "is ignored for services: mount the device with `volumes`",
    "ipc": "is ignored: each container has its own IPC namespace",
    "pid": "is ignored: each container has its own PID namespace",
    "mac_address": "is ignored: the cluster assigns MAC addresses",
    "pull_policy": "is ignored: a node pulls an image when it does not have it",
    "platform": "is ignored: use a constraint on node.platform.arch",
    "volumes_from": "is ignored: mount the same volume in both services",
    'restart: "no"': "is ignored, as in Docker Swarm: set `deploy.restart_policy.condition: none`",
}


def ignored_key_notes(project: Project) -> list[str]:
    """Return one note for each ignored key, naming the services that set it."""
    users: dict[str, list[str]] = {}
    for name, service in project.services.items():
        for key in service.entries():
            if key not in _USED and not key.startswith("x-") and service.has(key):
                users.setdefault(key, []).append(name)
        has_policy = service.at("deploy").has("restart_policy")
        if service.at("restart").value in ("no", False) and not has_policy:
            users.setdefault('restart: "no"', []).append(name)
    return [
        f"{key} ({', '.join(names)}) {_NOTES.get(key, 'is not supported and is ignored')}"
        for key, names in sorted(users.items())
    ]
