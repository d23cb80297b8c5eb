"""Finds the container that a user means: by a service, a slot (`web.2`), a task, or its name."""

from __future__ import annotations

from contextlib import suppress
from http import HTTPStatus

from cluster.client.api import Client, segment
from cluster.client.errors import ApiError, CliError
from cluster.client.json_object import JsonObject
from cluster.model.ids import ID_LENGTH


def container_path(daemon: Client, name: str) -> str:
    """Return the API's path of that container; of a service, that of its first running replica.

    Raises:
        Failure: there is none.
    """
    try:
        task = find_task(daemon, name)
    except ApiError as error:  # a worker, or no leader: the node still knows its own containers
        if error.status != HTTPStatus.SERVICE_UNAVAILABLE:
            raise
        query = {"filters": {"label": [f"com.docker.swarm.service.name={name}"]}}
        found = daemon.get("/containers/json", query).items()
        with suppress(ApiError):
            return _path(daemon, found[0].text("Id") if found else name)
        raise CliError(f"{name} does not run on this node. {error.reason}") from None
    if task is None:
        return _path(daemon, name)
    if (state := task.text("Status.State")) != "running":
        raise CliError(f"{name} is not running, but {state}: `hivewire service ps` says why")
    return f"/containers/{task.text('Status.ContainerStatus.ContainerID')}"


def find_task(daemon: Client, name: str) -> JsonObject | None:
    """Return the task of a service, `service.slot` or task id: one that runs, else the latest."""
    service, _, slot = name.rpartition(".")
    is_slot = slot.isdecimal() or len(slot) == ID_LENGTH  # of a global service: a node's id
    service, slot = (service, slot) if service and is_slot else (name, "")
    found = _get(daemon, f"/services/{segment(service)}")
    if found is None:
        return _get(daemon, f"/tasks/{segment(name)}")
    tasks = daemon.get("/tasks", {"filters": {"service": [found.text("ID")]}}).items()
    tasks = [it for it in tasks if slot in ("", str(it.number("Slot") or it.text("NodeID")))]
    if not tasks:
        raise CliError(f"{name} has no task: `hivewire service ps {service}` lists them")
    return max(tasks, key=_rank)


def _rank(task: JsonObject) -> tuple[bool, bool, bool, int, str]:
    runs = task.text("Status.State") == "running"
    has_run = task.text("Status.State") in ("running", "failed", "complete", "shutdown")
    stays = runs and task.text("DesiredState") == "running"
    return stays, runs, has_run, -task.number("Slot"), task.text("CreatedAt")


def _path(daemon: Client, container: str) -> str:
    return f"/containers/{daemon.get(f'/containers/{segment(container)}/json').text('Id')}"


def _get(daemon: Client, path: str) -> JsonObject | None:
    try:
        return daemon.get(path)
    except ApiError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        return None
