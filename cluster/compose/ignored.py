"""Keys that a cluster of nodes has no use for, and what happens instead (pure)."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.compose.project import Project

_NOTES: Mapping[str, str] = {
    "build": "is not looked at: the nodes pull `image` from its registry",
    "container_name": "is not used: a service has many containers, which reach it by its own name",
    "depends_on": "orders the start only; a service must try again while another is not there yet",
    "links": "is not needed: services in one network know each other's names",
    "external_links": "is not used: join the other's network instead",
    "expose": "is not needed: services in one network reach every port",
    "network_mode": "is not used: name a network below `networks`; `host` may be an external one",
    "privileged": "is not given to services: name what is needed with `cap_add`",
    "devices": "is not given to services: mount the device with `volumes`",
    "ipc": "is not used: every container has its own",
    "pid": "is not used: every container has its own",
    "userns_mode": "is not used",
    "cgroup_parent": "is not used",
    "mac_address": "is not used: addresses are the cluster's to give",
    "pull_policy": "is not used: a node pulls an image that it does not have",
    "platform": "is not used: use the constraint node.platform.arch == …",
    "profiles": "",
    "develop": "is not used",
    "runtime": "is not used",
    "gpus": "is not used",
    "volumes_from": "is not used: mount the same volume in both services",
}


def notes_of(project: Project) -> list[str]:
    """Return one line for each key that some service has and the cluster does not use."""
    users: dict[str, list[str]] = {}
    for name, service in project.services.items():
        for key in service.entries():
            if _NOTES.get(key) and service.has(key):
                users.setdefault(key, []).append(name)
    return [f"{key} ({', '.join(names)}) {_NOTES[key]}" for key, names in sorted(users.items())]
