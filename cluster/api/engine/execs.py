"""The `docker exec` routes, which run additional processes in this node's containers.

A client creates an exec instance, starts it over a hijacked connection (see `hijack`), and then
requests its exit code. Unlike in Docker, the process is killed when its client disconnects, because
its output could no longer be read. A process started with `--detach` keeps running.

Invariant: at most `EXECS_MAX` instances are stored. The oldest one that is not running is evicted
first.
"""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import sha256

from aiohttp import web

from cluster.api.backend.local_node import LocalNode, LocalTasks
from cluster.api.docker_json.canonical import canonical
from cluster.api.docker_json.container import ContainerState, container_state
from cluster.api.docker_json.exec_spec import (
    TERMINAL_SIZE_MAX,
    ExecRequest,
    read_console_size,
    read_exec,
)
from cluster.api.docker_json.fields import Fields, Json
from cluster.api.docker_json.request_keys import EXEC_START
from cluster.api.engine.containers.events import emit
from cluster.api.engine.containers.routes import find_container
from cluster.api.engine.hijack import attach_streams, send_error_output
from cluster.api.http.request import Route, json_response, query_integer, read_body_untrusted
from cluster.model.errors import (
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
)
from cluster.model.task import Task, container_id
from cluster.runtime.base import Exec, TaskRuntimeError

EXECS_MAX = 256
_NOT_FOUND, _CANNOT_RUN = 127, 126
"""The exit codes that shells and Docker use for a command that could not be started."""

_KILLED = 137


@dataclass(slots=True)
class _ExecInstance:
    """The state of one exec instance, from creation to exit."""

    id: str
    local: LocalTasks
    task: Task
    request: ExecRequest
    program: Exec | None = None
    """The process, or None if it is not running."""
    is_started: bool = False
    pid: int = 0
    code: int | None = None


class ExecRoutes:
    """Handlers that create, start, resize and inspect exec instances on this node."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend
        self._instances: dict[str, _ExecInstance] = {}

    def routes(self) -> list[Route]:
        """Return the exec routes."""
        return [
            Route("POST", "/containers/{id}/exec", self.create),
            Route("POST", "/exec/{id}/start", self.start),
            Route("POST", "/exec/{id}/resize", self.resize),
            Route("GET", "/exec/{id}/json", self.inspect),
        ]

    async def create(self, request: web.Request) -> web.Response:
        """Create an exec instance without starting it, and respond with its ID.

        Raises:
            ConflictError: If the container is not running.
            UnavailableError: If `EXECS_MAX` exec processes are already running.
        """
        local, task = find_container(self._backend, request.match_info["id"])
        options = read_exec(await read_body_untrusted(request))
        if container_state(task) is not ContainerState.RUNNING:
            raise ConflictError(f"container {container_id(task.id)} is not running")
        self._evict_if_full()
        exec_id = exec_id_prefix(task.node or "") + self._backend.rng.randbytes(24).hex()
        self._instances[exec_id] = _ExecInstance(exec_id, local, task, options)
        emit(self._backend, task, f"exec_create: {' '.join(options.spec.command)}", execID=exec_id)
        return json_response({"Id": exec_id}, 201)

    async def start(self, request: web.Request) -> web.StreamResponse:
        """Start an exec instance, and attach the client to it unless `Detach` is set.

        Raises:
            ConflictError: If the instance has already been started.
            InvalidArgumentError: If a detached process fails to start. An attached client receives
                that error as output instead.
        """
        instance = self._find(request)
        body = Fields(canonical(await read_body_untrusted(request), EXEC_START))
        if instance.is_started:
            raise ConflictError(f"exec {instance.id} has already been started")
        instance.is_started = True
        options, is_detached = instance.request, body.flag("Detach")
        action = f"exec_start: {' '.join(options.spec.command)}"
        emit(self._backend, instance.task, action, execID=instance.id)
        try:
            program = await instance.local.execute(instance.task.id, options.spec)
        except TaskRuntimeError as error:
            instance.code = _NOT_FOUND if "not found" in str(error) else _CANNOT_RUN
            self._emit_exit(instance)
            message = f"OCI runtime exec failed: {error}"
            if is_detached:
                raise InvalidArgumentError(message) from error
            return await send_error_output(request, f"{message}\r\n", is_raw=options.spec.has_tty)
        instance.program, instance.pid = program, program.pid
        try:
            rows, columns = max(options.size, read_console_size(body))
            if rows and columns:
                program.resize(rows, columns)

            async def wait_for_exit() -> None:
                instance.code, instance.program = await program.wait(), None

            if is_detached:
                response = await _run_detached(request, program)
                await wait_for_exit()
                return response
            return await attach_streams(
                request, program, is_raw=options.spec.has_tty, wait_for_exit=wait_for_exit
            )
        finally:
            await program.close()
            instance.program = None
            if instance.code is None:  # the client disconnected
                instance.code = _KILLED
            self._emit_exit(instance)

    def _emit_exit(self, instance: _ExecInstance) -> None:
        emit(
            self._backend,
            instance.task,
            "exec_die",
            execID=instance.id,
            exitCode=str(instance.code),
        )

    async def resize(self, request: web.Request) -> web.Response:
        """Resize the terminal of an exec process.

        Raises:
            ConflictError: If the process is not running.
        """
        program = self._find(request).program
        if program is None:
            raise ConflictError(f"exec {request.match_info['id']} is not running")
        program.resize(*read_terminal_size(request))
        return web.Response(status=200)

    async def inspect(self, request: web.Request) -> web.Response:
        """Respond with the state of an exec instance, including any exit code."""
        return json_response(_view(self._find(request)))

    def _find(self, request: web.Request) -> _ExecInstance:
        exec_id = request.match_info["id"]
        found = self._instances.get(exec_id)
        if found is None:
            raise NotFoundError(f"No such exec instance: {exec_id}")
        return found

    def _evict_if_full(self) -> None:
        if len(self._instances) >= EXECS_MAX:
            idle = next((e for e in self._instances.values() if e.program is None), None)
            if idle is None:
                raise UnavailableError(
                    f"too many exec processes on this node (limit: {EXECS_MAX}): stop some and "
                    "try again"
                )
            del self._instances[idle.id]


def exec_id_prefix(node: str) -> str:
    """Return the 16 hex digits with which all exec IDs of a node start.

    The prefix lets any manager route a request for an exec ID to its node.
    """
    return sha256(node.encode()).hexdigest()[:16]


def read_terminal_size(request: web.Request) -> tuple[int, int]:
    """Return (rows, columns) from the query parameters `h` and `w`, clamped to the valid range."""
    rows, columns = query_integer(request, "h"), query_integer(request, "w")
    return max(0, min(rows, TERMINAL_SIZE_MAX)), max(0, min(columns, TERMINAL_SIZE_MAX))


async def _run_detached(request: web.Request, program: Exec) -> web.StreamResponse:
    """Respond immediately, then discard the process's output until it ends."""
    response = web.Response(status=200)
    response.force_close()  # the connection cannot be reused while this handler runs
    await response.prepare(request)
    await response.write_eof()
    await program.close_input()
    async for _ in program.output():
        pass
    return response


def _view(instance: _ExecInstance) -> Json:
    options = instance.request
    entry_point, *arguments = options.spec.command
    return {
        "ID": instance.id,
        "Running": instance.program is not None,
        "ExitCode": instance.code,
        "ProcessConfig": {
            "tty": options.spec.has_tty,
            "entrypoint": entry_point,
            "arguments": arguments,
            "privileged": False,
            "user": options.spec.user,
        },
        "OpenStdin": options.spec.has_input,
        "OpenStderr": options.has_errors,
        "OpenStdout": options.has_output,
        "CanRemove": False,
        "ContainerID": container_id(instance.task.id),
        "DetachKeys": "",
        "Pid": instance.pid,
    }
