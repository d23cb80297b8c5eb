"""The routes of `hivewire network attach`, `detach` and `attachments`, on managers and workers.

An attachment is created on the node that receives the request, and a path in the request is a path
on that node. Only administrators may attach: as with a bind mount, that is equivalent to root.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from aiohttp import web
from msgspec import structs

from cluster.api.backend.interfaces import StoreAndLocal
from cluster.api.backend.local_guests import LocalGuests
from cluster.api.docker_json.attachment import attachment_view, read_attachment, tunnel_view
from cluster.api.docker_json.fields import Json
from cluster.api.engine.containers.routes import POLL_S, REMOVAL_TIMEOUT_S, remove_container
from cluster.api.http.request import Route, fresh_snapshot, json_response, read_body_untrusted
from cluster.control.guests import AttachGuest
from cluster.control.slots import stop
from cluster.model.errors import (
    ClusterError,
    ConflictError,
    FailedPreconditionError,
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
)
from cluster.model.guest import GuestKind, GuestSpec
from cluster.model.ids import TaskId, is_same_name, new_id
from cluster.model.task import Task, TaskState, is_ended
from cluster.state.guests import guests, is_attached
from dataplane.guests import GuestLink, GuestTarget, GuestUnavailableError

PATH = "/hivewire/attachments"
ATTACH_TIMEOUT_S = 30.0


class AttachmentRoutes:
    """Handlers that create, list and delete attachments."""

    def __init__(self, backend: StoreAndLocal) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the routes of attachments."""
        return [
            Route("GET", PATH, self.list_attachments),
            Route("POST", PATH, self.attach),
            Route("GET", PATH + "/{id}", self.inspect),
            Route("DELETE", PATH + "/{id}", self.detach),
        ]

    async def list_attachments(self, _: web.Request) -> web.Response:
        """List the cluster's attachments on a manager, and the node's own on a worker."""
        tasks = sorted(await self._visible(), key=lambda task: task.service_name)
        return json_response([self._view(task) for task in tasks])

    async def inspect(self, request: web.Request) -> web.Response:
        """Respond with one attachment, given by name or ID."""
        return json_response(self._view(await self._find(request.match_info["id"])))

    async def attach(self, request: web.Request) -> web.Response:
        """Create an attachment or update the one with this name, and respond once it is usable.

        Raises:
            FailedPreconditionError: If this node is rootless.
            InvalidArgumentError: If the request is invalid, or the guest cannot be connected.
            UnavailableError: If no manager is available, or the attachment is not ready in time.
        """
        body = await read_body_untrusted(request)
        wanted = read_attachment(body, TaskId(new_id(self._backend.rng)))
        if not self._local().driver.has_reachable_ports:
            raise FailedPreconditionError(
                f"attaching with --{wanted.guest.kind} requires root, but this node is rootless"
            )
        old = _named(self._own(), wanted.name)
        if wanted.guest.kind is GuestKind.NETNS:
            target = await self._inspect(Path(wanted.guest.path))
            previous = None if old is None else old.guest
            wanted = replace(wanted, guest=_in_namespace(wanted.guest, target, previous))
        await self._backend.change_container(wanted)
        try:
            task = await self._wait_until_usable(wanted, old)
        except ClusterError:
            await self._remove_own(wanted.id)  # an attachment that existed before has another ID
            raise
        return json_response(self._view(task), 201)

    async def detach(self, request: web.Request) -> web.Response:
        """Delete an attachment. A manager can delete those of any node, even if it is down."""
        task = await self._find(request.match_info["id"])
        if task.node == self._backend.membership().node:
            await self._remove_own(task.id)
        else:
            await self._backend.propose(stop(task, TaskState.REMOVE, self._backend.now()))
        return web.Response(status=204)

    def _local(self) -> LocalGuests:
        local = self._backend.local_tasks()
        if local is None or local.guests is None:
            raise UnavailableError("this node is not in a cluster, or is still starting")
        return local.guests

    def _own(self) -> list[Task]:
        return list(filter(is_attached, self._local().tasks.values()))

    async def _visible(self) -> list[Task]:
        if not self._backend.membership().is_manager:
            return self._own()
        # The node's own copies have the latest status.
        own, snapshot = self._local().tasks, await fresh_snapshot(self._backend)
        return [own.get(task.id, task) for task in guests(snapshot)]

    async def _find(self, name: str) -> Task:
        task = _named(self._own(), name) or _named(await self._visible(), name)
        if task is None:
            raise NotFoundError(f"attachment {name} not found")
        return task

    def _view(self, task: Task) -> Json:
        local, snapshot = self._backend.local_tasks(), self._backend.snapshot()
        if task.guest is None or local is None:
            raise UnavailableError("this node is leaving the cluster")
        node = None if task.node is None else snapshot.nodes.get(task.node)
        hostname = (
            self._backend.engine_info().hostname if node is None else node.description.hostname
        )
        networks = {**snapshot.networks, **local.assignment.networks}
        view = attachment_view(task, task.guest, networks, hostname)
        if local.guests is not None and task.id in local.guests.tasks:
            view["Sandbox"] = str(local.guests.driver.sandbox_path(task.id))
            if (tunnel := local.guests.tunnels.get(task.id)) is not None:
                address = self._backend.membership().address
                view["Tunnel"] = tunnel_view(task.guest, tunnel, address)
        return view

    async def _inspect(self, path: Path) -> GuestTarget:
        try:
            return await asyncio.to_thread(self._local().driver.inspect_guest, path)
        except GuestUnavailableError as error:
            raise InvalidArgumentError(f"invalid network namespace: {error}") from error

    async def _wait_until_usable(self, wanted: AttachGuest, old: Task | None) -> Task:
        last: Task | None = None
        try:
            async with asyncio.timeout(ATTACH_TIMEOUT_S):
                while True:
                    task = self._local().tasks.get(wanted.id) or _named(self._own(), wanted.name)
                    if task is None and last is not None:
                        reason = last.status.error or "it was removed before it was ready"
                        raise InvalidArgumentError(f"failed to attach {wanted.name}: {reason}")
                    if task is not None and not _is_same_request(task, old):
                        last = task
                        if await self._is_usable(task):
                            return task
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            last = last or self._backend.snapshot().tasks.get(wanted.id)
            reason = "" if last is None else last.status.error or last.status.message
            raise UnavailableError(
                f"attachment {wanted.name} is not ready after {ATTACH_TIMEOUT_S:g} s: "
                + (reason or "the network may have no free address, or this node no free task slot")
            ) from None

    async def _is_usable(self, task: Task) -> bool:
        """Return whether an attachment runs, and its status matches its guest's device.

        Raises:
            InvalidArgumentError: If the attachment has ended, or its guest cannot be connected.
        """
        guest, status = await self._local().status(task), task.status
        if is_ended(status.state) or (guest is not None and guest.error):
            reason = (guest.error if guest else "") or status.error or status.message
            raise InvalidArgumentError(f"failed to attach {task.service_name}: {reason}")
        if guest is None or guest.link is GuestLink.MISSING:
            return False
        if task.guest is not None and task.guest.kind is GuestKind.WIREGUARD:
            tunnel = self._local().tunnels.get(task.id)
            if tunnel is None or tunnel.peer.key != task.guest.public_key:
                return False
        is_down = guest.link is GuestLink.DOWN
        return status.state is TaskState.RUNNING and status.is_opening == is_down

    async def _remove_own(self, task_id: TaskId) -> None:
        """Remove an attachment, and wait until its name and its guest's interface are free."""
        await remove_container(self._backend, task_id)
        sandbox = self._local().driver.sandbox_path(task_id)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REMOVAL_TIMEOUT_S):
                while task_id in self._local().tasks or sandbox.exists():  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)


def _named(tasks: Iterable[Task], name: str) -> Task | None:
    """Return the task with this ID or name. A worker chooses both, so the name comes first."""
    ordered = sorted(tasks, key=lambda task: task.id == name)
    return next((t for t in ordered if is_same_name(t.service_name, name) or t.id == name), None)


def _is_same_request(task: Task, old: Task | None) -> bool:
    return old is not None and (task.id, task.guest) == (old.id, old.guest)


def _in_namespace(guest: GuestSpec, target: GuestTarget, previous: GuestSpec | None) -> GuestSpec:
    """Complete a guest's settings with its namespace's identity, interface and default route.

    Raises:
        ConflictError: If the requested interface name is in use.
    """
    is_repeated = previous is not None and previous.namespace == target.identity
    replaced = [previous.interface] if previous is not None and is_repeated else []
    taken = target.interfaces.difference(replaced)
    if guest.interface in taken:
        raise ConflictError(f"interface {guest.interface} already exists in {guest.path}")
    numbered = (f"eth{number}" for number in itertools.count())
    free = (name for name in itertools.chain(replaced, numbered) if name not in taken)
    return structs.replace(
        guest,
        namespace=target.identity,
        interface=guest.interface or next(free),
        has_default_route=target.default_routes.issubset(replaced),
    )
