"""A fake runtime without processes, whose tasks are small scripts that run on the event loop.

It is used by tests and the simulator, and passes the same tests as the real runtime. A command is
one of `true`, `false`, `exit N`, `sleep SECONDS|infinity`, `echo WORDS`, `trap '' SIGNAL`, or
`sh -c SCRIPT` with these commands separated by `;` (`echo ... >&2` writes to stderr, and `cat PATH`
prints a secret). An empty command and `exec serve 80` sleep forever, which stands for a server.

Time passes only through the event loop (`call_later`), so virtual time works. Real tasks outlive
the daemon; to simulate that, keep this object across a simulated restart.
"""

import asyncio
import shlex
import signal as signals
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from contextvars import Context
from dataclasses import dataclass
from pathlib import Path

from cluster.formats.images.image import Image
from cluster.model.task import HOST_OUT_OF_MEMORY, OUT_OF_MEMORY, LogStream, Reason
from cluster.model.task_data import NO_DATA, TaskData
from cluster.runtime.base import (
    Exec,
    ExecSpec,
    Exit,
    LogLine,
    PauseError,
    RunSpec,
    Streams,
    TaskFile,
    TaskRuntimeError,
    TaskUsage,
    ignore,
)
from cluster.runtime.prepare import signal_number

LINES_MAX = 10_000
"""Number of log lines that are kept per task."""
_KILLED = Exit(128 + signals.SIGKILL)
_PROGRAMS = frozenset({"true", "false", "exit", "sleep", "echo", "trap", "sh"})
_NOT_FOUND = 127
_FIRST_PID = 1000


@dataclass(frozen=True, slots=True)
class _Sleep:
    duration_s: float


@dataclass(frozen=True, slots=True)
class _Echo:
    stream: LogStream
    data: bytes


@dataclass(frozen=True, slots=True)
class _Ignore:
    signal: int


_Step = _Sleep | _Echo | _Ignore | Exit


class MemoryRuntime:
    """A `Runtime` that simulates tasks in memory."""

    def __init__(
        self,
        *,
        images: Collection[str] | None = None,
        clock_ns: Callable[[], int] = time.time_ns,
    ) -> None:
        """Create a runtime in which only `images` exist, or every image if that is None."""
        self._images = images
        self._clock_ns = clock_ns
        self._tasks: dict[str, _Task] = {}
        self.data: dict[str, TaskData] = {}
        """The result of `find_data`, by image."""
        self.thaws_at: dict[str, float] = {}
        """For each paused task, the loop's time at which its pause reaches the limit."""
        self.awaits_disks: dict[str, Callable[[], bool] | None] = {}
        """The argument of the latest `stop` of each task."""

    async def close(self) -> None:
        """See `Runtime.close`."""

    async def prepare(
        self,
        run_spec: RunSpec,
        on_progress: Callable[[str], None] = ignore,  # noqa: ARG002
    ) -> None:
        """See `Runtime.prepare`."""
        if self._images is not None and run_spec.image not in self._images:
            raise TaskRuntimeError(f"No such image: {run_spec.image}", Reason.IMAGE)
        arguments = run_spec.arguments
        if arguments and arguments[0] not in _PROGRAMS:
            name = arguments[0]
            raise TaskRuntimeError(
                f'exec: "{name}": executable file not found in $PATH', Reason.NO_COMMAND
            )
        signal_number(run_spec.stop_signal)
        self._tasks.setdefault(run_spec.task_id, _Task(arguments, self._clock_ns))

    async def start(self, run_spec: RunSpec, sandbox: Path | None) -> int:  # noqa: ARG002
        """See `Runtime.start`. The PID is fake."""
        task = self._tasks.get(run_spec.task_id)
        if task is None:
            raise TaskRuntimeError(f"task {run_spec.task_id} was not prepared")
        if not task.is_started:
            task.start(run_spec.files)
        return self.pid(run_spec.task_id)

    def kept_file(self, task_id: str) -> str:  # noqa: ARG002
        """See `Runtime.kept_file`. No file is copied."""
        return ""

    def pid(self, task_id: str) -> int:
        """See `Runtime.pid`."""
        task = self._tasks.get(task_id)
        is_running = task is not None and task.is_started and not task.ended.is_set()
        return _FIRST_PID + list(self._tasks).index(task_id) if is_running else 0

    async def usage(self, task_ids: Sequence[str]) -> dict[str, TaskUsage]:
        """See `Runtime.usage`. A running task uses half a CPU and 1 MiB, and has no cgroups."""
        now = asyncio.get_running_loop().time()
        return {it: TaskUsage(now, now / 2, 0, 2**20, 1, {}) for it in task_ids if self.pid(it)}

    async def main_pid(self, task_id: str) -> int:
        """See `Runtime.main_pid`. Simulated tasks have no supervisor."""
        return self.pid(task_id)

    def image(self, task_id: str) -> Image | None:  # noqa: ARG002
        """Return None, because simulated tasks have no image."""
        return None

    async def execute(self, run_spec: RunSpec, spec: ExecSpec) -> Exec:
        """See `Runtime.execute`."""
        if not self.pid(run_spec.task_id):
            raise TaskRuntimeError(f"container {run_spec.task_id} is not running")
        return _Exec(_Task(spec.command, self._clock_ns))

    async def find_data(self, run_spec: RunSpec) -> TaskData:
        """Return the entry of `data` for the task's image."""
        return self.data.get(run_spec.image, NO_DATA)

    async def keep_data(self, run_spec: RunSpec) -> None:
        """Do nothing, because simulated tasks have no mounts."""

    async def resume(self, run_spec: RunSpec) -> None:
        """Do nothing, because simulated tasks have no mounts."""

    async def update_dns(self, run_spec: RunSpec) -> None:
        """Do nothing, because simulated tasks have no files."""

    async def announce_client(self, task_id: str) -> None:
        """Do nothing, because `attach` is not supported."""

    async def attach(
        self, task_id: str, *, is_watching: bool = True, is_strict: bool = False
    ) -> Streams:
        """Raise TaskRuntimeError, because simulated tasks have no console."""
        del is_watching, is_strict
        raise TaskRuntimeError(f"failed to attach to task {task_id}: it has no console")

    async def wait(self, task_id: str) -> Exit:
        """See `Runtime.wait`."""
        task = self._tasks.get(task_id)
        if task is None or not task.is_started:
            raise TaskRuntimeError(f"task {task_id} has never been started on this node")
        await task.ended.wait()
        return task.exit

    async def stop(
        self,
        task_id: str,
        *,
        signal: str,
        grace_s: float,
        awaits_disks: Callable[[], bool] | None = None,
    ) -> None:
        """See `Runtime.stop`. Simulated tasks have no disks."""
        self.awaits_disks[task_id] = awaits_disks
        number = signal_number(signal)
        task = self._tasks.get(task_id)
        if task is None or not task.is_started:
            return
        task.receive_signal(number)
        try:
            async with asyncio.timeout(grace_s):
                await task.ended.wait()
        except TimeoutError:
            task.end(_KILLED)

    async def evict(self, task_id: str, reason: str) -> None:
        """See `Runtime.evict`."""
        if self.pid(task_id):
            self.finish(task_id, _KILLED.code, reason)

    async def watch_disk(self) -> None:
        """Do nothing, because simulated tasks have no writable layers."""

    def send_signal(self, task_id: str, signal: str) -> None:
        """See `Runtime.send_signal`."""
        number = signal_number(signal)
        task = self._tasks.get(task_id)
        if task is not None and task.is_started:
            task.receive_signal(number)

    @asynccontextmanager
    async def paused(self, task_ids: Sequence[str], limit_s: float) -> AsyncGenerator[None]:
        """See `Runtime.paused`. Scripts go on, so a simulated writer must follow `thaws_at`."""
        clock = asyncio.get_running_loop().time
        if taken := self.thaws_at.keys() & task_ids:
            raise PauseError(min(taken), "is paused by another export", is_busy=True)
        runs = {it: self._tasks[it] for it in task_ids}
        self.thaws_at |= dict.fromkeys(task_ids, clock() + limit_s)
        try:
            yield
            for key, run in runs.items():
                if run.ended.is_set():
                    raise PauseError(key, "was stopped or got a signal during the pause")
                if clock() >= self.thaws_at[key]:
                    cause = f"was thawed because the pause reached its limit, {limit_s:g} s"
                    raise PauseError(key, cause)
        finally:
            for key in task_ids:
                del self.thaws_at[key]

    async def reset(self, run_spec: RunSpec) -> None:
        """See `Runtime.reset`."""
        old = self._tasks.get(run_spec.task_id)
        if old is None or old.is_retired or self.pid(run_spec.task_id):
            raise TaskRuntimeError(f"task {run_spec.task_id} cannot be restarted")
        new = self._tasks[run_spec.task_id] = _Task(run_spec.arguments, self._clock_ns)
        new.lines, new.lines_written = old.lines, old.lines_written

    async def retire(self, task_id: str) -> None:
        """See `Runtime.retire`."""
        if task_id in self._tasks:
            self._tasks[task_id].is_retired = True

    async def reopen(self, task_id: str) -> None:
        """See `Runtime.reopen`."""
        if task_id not in self._tasks:
            raise TaskRuntimeError(f"task {task_id} was not prepared")
        self._tasks[task_id].is_retired = False

    async def remove(self, task_id: str) -> None:
        """See `Runtime.remove`."""
        task = self._tasks.pop(task_id, None)
        if task is not None and task.is_started:
            task.end(_KILLED)

    async def adopt(self) -> Sequence[str]:
        """See `Runtime.adopt`."""
        return sorted(self._tasks)

    async def logs(
        self,
        task_id: str,
        *,
        follow: bool,
        tail: int | None,
        since_ns: int,
        is_strict: bool = False,  # noqa: ARG002
    ) -> AsyncGenerator[list[LogLine]]:
        """See `Runtime.logs`."""
        task = self._tasks.get(task_id)
        if task is None:
            return
        seen = task.lines_written
        kept = [line for line in task.lines if line.written_at_ns >= since_ns]
        for line in kept if tail is None else kept[len(kept) - min(tail, len(kept)) :]:
            yield [line]
        while follow and not (task.ended.is_set() and seen == task.lines_written):
            if seen == task.lines_written:
                await task.wait_until_changed()
            new = min(task.lines_written - seen, len(task.lines))
            seen = task.lines_written
            for line in list(task.lines)[len(task.lines) - new :]:
                if line.written_at_ns >= since_ns:
                    yield [line]

    def finish(self, task_id: str, code: int, message: str = "", signal: int | None = None) -> None:
        """Simulate that a running task exits on its own with `code`."""
        self._tasks[task_id].end(
            Exit(
                code,
                message,
                signal,
                is_out_of_memory=message in (OUT_OF_MEMORY, HOST_OUT_OF_MEMORY),
                is_host_shortage=message == HOST_OUT_OF_MEMORY,
            )
        )


class _Task:
    """A script, its progress and its output."""

    def __init__(self, command: tuple[str, ...], clock_ns: Callable[[], int]) -> None:
        self._command = command
        self._steps = deque[_Step]()
        self._clock_ns = clock_ns
        self._ignored: set[int] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._changed = asyncio.Event()
        self.is_started = False
        self.is_server = False
        self.is_retired = False
        self.ended = asyncio.Event()
        self.exit = Exit(0)
        self.lines: deque[LogLine] = deque(maxlen=LINES_MAX)
        self.lines_written = 0

    def start(self, files: Sequence[TaskFile] = ()) -> None:
        self._steps.extend(_parse(self._command, files))
        self.is_started = True
        self._run()

    def receive_signal(self, number: int) -> None:
        if number == signals.SIGKILL or number not in self._ignored:
            self.end(Exit(128 + number))

    def end(self, how: Exit) -> None:
        if self.ended.is_set():
            return
        if self._timer is not None:
            self._timer.cancel()
        self.exit = how
        self.ended.set()
        self._wake()

    async def wait_until_changed(self) -> None:
        await self._changed.wait()

    def _run(self) -> None:
        while self._steps:
            match self._steps.popleft():
                case _Sleep(duration_s=duration_s):
                    self.is_server = duration_s == float("inf")
                    if not self.is_server:
                        loop = asyncio.get_running_loop()
                        # In its own context, the task outlives a simulated daemon.
                        self._timer = loop.call_later(duration_s, self._run, context=Context())
                    return
                case _Echo(stream=stream, data=data):
                    self.lines.append(LogLine(stream, self._clock_ns(), data))
                    self.lines_written += 1
                    self._wake()
                case _Ignore(signal=number):
                    self._ignored.add(number)
                case Exit() as how:
                    self.end(how)
                    return
        self.end(Exit(0, signal=0))

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


class _Exec:
    """A simulated exec process."""

    pid = 0

    def __init__(self, task: _Task) -> None:
        self._task = task
        task.start()

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        await self._task.ended.wait()
        for line in self._task.lines:
            yield line.stream, line.data

    async def write(self, data: bytes) -> None:
        """Discard the data."""

    async def close_input(self) -> None:
        """Do nothing, because there is no input."""

    def resize(self, rows: int, columns: int) -> None:
        """Do nothing, because there is no terminal."""

    async def wait(self) -> int:
        await self._task.ended.wait()
        return self._task.exit.code

    async def close(self) -> None:
        self._task.end(_KILLED)


def _parse(command: Sequence[str], files: Sequence[TaskFile]) -> list[_Step]:
    steps: list[_Step]
    match tuple(command):
        case ("sh" | "/bin/sh", "-c", script):
            parts = (shlex.split(part) for part in script.split(";"))
            steps = [step for part in parts if part for step in _parse(part, files)]
        case () | ("sleep", "infinity") | ("exec", "serve", "80"):
            steps = [_Sleep(float("inf"))]
        case ("sleep", duration):
            steps = [_Sleep(float(duration))]
        case ("true",):
            steps = []
        case ("false",):
            steps = [Exit(1)]
        case ("exit", code):
            steps = [Exit(int(code))]
        case ("trap", "", name):
            steps = [_Ignore(signal_number(name))]
        case ("echo", *words):
            steps = [_echo(words)]
        case ("cat", path):
            steps = [_Echo(LogStream.STDOUT, it.content) for it in files if it.path == path]
        case _:
            steps = [Exit(_NOT_FOUND)]
    return steps


def _echo(words: list[str]) -> _Echo:
    if words[-1:] == [">&2"]:
        return _Echo(LogStream.STDERR, " ".join(words[:-1]).encode() + b"\n")
    return _Echo(LogStream.STDOUT, " ".join(words).encode() + b"\n")
