"""Backs up a manager, and reads the state that a recovery must preserve."""

from __future__ import annotations

import json

from deploy.demo.api import Api
from tests.support.clusters.scenario import AnyCluster


def running_tasks(api: Api) -> set[str]:
    """Return the running tasks, including those that are kept on a node that is down."""
    tasks = json.loads(api.call("GET", "/tasks"))
    return {it["ID"] for it in tasks if it["Status"]["State"] == it["DesiredState"] == "running"}


def join_tokens(api: Api) -> set[str]:
    return set(json.loads(api.call("GET", "/swarm"))["JoinTokens"].values())


def preserved_state(api: Api) -> dict[str, object]:
    """Return the cluster state that a recovery must preserve."""
    swarm = json.loads(api.call("GET", "/swarm"))
    services = json.loads(api.call("GET", "/services"))
    networks = json.loads(api.call("GET", "/networks"))
    return {
        "swarm": (swarm["ID"], swarm["TLSInfo"]),
        "services": [(s["ID"], s["Spec"], s["Endpoint"]) for s in services],
        "networks": sorted((n["Id"], str(n["IPAM"])) for n in networks),
        "secrets": [s["ID"] for s in json.loads(api.call("GET", "/secrets"))],
        "tasks": running_tasks(api),
    }


def back_up(cluster: AnyCluster) -> str:
    """Back up m1, and return the command that restores the backup."""
    file, key = cluster.directory / "hive.backup", cluster.directory / "key"
    key.write_text(cluster["m1"].hivewire(f"swarm backup {file}"))
    return f"swarm restore {file} --key-file {key}"
