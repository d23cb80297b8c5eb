"""Pauses tasks through the `freezer` of their shims, and checks that no process has run meanwhile.

Invariant: `Pauser.paused` ends without an error only if all processes of its tasks were frozen
throughout the block. No exec process starts in a paused task.
"""

import asyncio
import contextlib
import os
import signal
import socket
from collections import Counter
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from cluster.aio.waiting import poll_until
from cluster.linux.confinement import helper_command
from cluster.runtime.base import PauseError
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.shim import freezer
from cluster.runtime.stats import PROC, processes_of
from cluster.runtime.supervision.shim_lock import open_shim, shim_pid

POLL_S = 0.002
REPLY_TIMEOUT_S = 10.0
"""The time that a shim gets to reply, and an exec process to finish its start."""
_V1, _V2 = "freezer.state", "cgroup.freeze"
_VALUES = {_V1: (b"FROZEN", b"THAWED"), _V2: (b"1", b"0")}
"""The values that freeze and thaw a cgroup, by its control file."""
_CAUSES = {
    freezer.SIGNALED: "was stopped or got a signal during the pause",
    freezer.EXITED: "exited during the pause",
}
_STOPPED_STATES, _DEAD_STATES = (b"T", b"t"), (b"Z", b"X")


class Pauser:
    """Pauses the tasks of one runtime."""

    def __init__(self, cgroups: Cgroups) -> None:
        self._cgroups = cgroups
        self._thawed: dict[str, asyncio.Event] = {}
        """For each paused task, an event that is set at the end of its pause."""
        self._entering = Counter[str]()

    @asynccontextmanager
    async def entering(self, task_id: str) -> AsyncGenerator[None]:
        """Wait until a task is not paused, and delay pauses while an exec process starts in it."""
        while thawed := self._thawed.get(task_id):
            await thawed.wait()
        self._entering[task_id] += 1
        try:
            yield
        finally:
            self._entering -= Counter([task_id])

    @asynccontextmanager
    async def paused(self, directories: Sequence[Path], limit_s: float) -> AsyncGenerator[None]:
        """Freeze the tasks with the given directories. See `Runtime.paused`."""
        pauses: list[_Pause] = []
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._reserved([it.name for it in directories]))
            for directory in directories:
                pause = _Pause(directory, self._control_file(directory.name), limit_s)
                stack.push_async_callback(pause.close)
                pauses.append(pause)
                await pause.connect()
            for pause in pauses:
                await pause.freeze()
            for pause in pauses:
                await pause.wait_until_frozen()
            yield
            for pause in pauses:
                await pause.end()

    def thaw_abandoned(self, task_ids: Sequence[str]) -> None:
        """Thaw the tasks whose shim was killed during the pause of an earlier daemon.

        With cgroup v1, the SIGKILL that their processes have got takes effect only then.
        """
        for task_id in set(task_ids) - self._thawed.keys():
            _thaw_cgroup(self._control_file(task_id))

    @asynccontextmanager
    async def _reserved(self, task_ids: Sequence[str]) -> AsyncGenerator[None]:
        if taken := self._thawed.keys() & task_ids:
            raise PauseError(min(taken), "is paused by another export", is_busy=True)
        thawed = asyncio.Event()
        self._thawed |= dict.fromkeys(task_ids, thawed)
        try:
            for key in task_ids:
                if not await self._await_execs(key):
                    raise PauseError(key, "has an exec process that does not finish its start")
            yield
        finally:
            for key in task_ids:
                del self._thawed[key]
            thawed.set()

    async def _await_execs(self, task_id: str) -> bool:
        return await poll_until(lambda: not self._entering[task_id], REPLY_TIMEOUT_S, POLL_S)

    def _control_file(self, task_id: str) -> Path | None:
        groups = (Path(it).parent for it in self._cgroups.members_files(task_id))
        return next((it / name for it in groups for name in _VALUES if (it / name).exists()), None)


class _Pause:
    """The connection to one task's shim. Its methods raise PauseError."""

    def __init__(self, directory: Path, control: Path | None, limit_s: float) -> None:
        self._directory = directory
        self._control = control
        self._limit_s = limit_s
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self._stand_in: asyncio.subprocess.Process | None = None
        self._is_frozen = False
        """Whether the shim may have frozen the task, and has not reported the thaw."""
        self._stopped: Sequence[int] = ()
        """The PIDs of the task's processes, if there is no cgroup."""
        self._threads: Mapping[Path, bool] = {}
        """Their `_halted_threads`, when all had first stopped."""

    async def connect(self) -> None:
        try:
            opened = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
            try:
                self._socket.connect(freezer.address(opened))
            except FileNotFoundError:
                await self._start_stand_in()
            finally:
                os.close(opened)
        except ConnectionRefusedError as error:
            raise self._error(_CAUSES[freezer.EXITED]) from error
        except OSError as error:
            raise self._error(f"cannot be paused: {error.strerror}") from error

    # COMPAT(0.6): see `freezer.main`.
    async def _start_stand_in(self) -> None:
        if (shim := open_shim(self._directory)) is None:
            raise self._error(_CAUSES[freezer.EXITED])
        self._socket.close()
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        command = helper_command(freezer.__name__, str(shim))
        try:
            self._stand_in = await asyncio.create_subprocess_exec(
                *command, stdin=theirs.fileno(), pass_fds=[shim], env={}, start_new_session=True
            )
        finally:
            theirs.close()
            os.close(shim)

    async def freeze(self) -> None:
        words, descriptors = [b"%f" % self._limit_s], []
        try:
            if self._control is not None:
                words += _VALUES[self._control.name]
                descriptors.append(os.open(self._control, os.O_WRONLY))
            self._is_frozen = True
            socket.send_fds(self._socket, [b" ".join(words)], descriptors)
        except BrokenPipeError:
            pass  # the reply says why
        except OSError as error:
            raise self._error(f"cannot be paused: {error.strerror}") from error
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    async def wait_until_frozen(self) -> None:
        await self._expect(freezer.FREEZING)
        if self._control is None:
            found = await asyncio.to_thread(processes_of, shim_pid(self._directory))
            stand_in = self._stand_in.pid if self._stand_in else None
            self._stopped = [it.pid for it in found if it.parent != stand_in]
        if not await poll_until(self._is_halted, self._limit_s, POLL_S):
            raise self._error(f"did not freeze within {self._limit_s:g} s: its disk may hang")

    async def end(self) -> None:
        was_halted = self._is_halted()
        self._socket.shutdown(socket.SHUT_WR)
        await self._expect(freezer.COMPLETE)
        if not was_halted:
            raise self._error("was thawed by another program during the pause")

    async def close(self) -> None:
        """Disconnect, and thaw the task in case the shim or its stand-in was killed."""
        self._socket.close()
        if self._is_frozen:
            _thaw_cgroup(self._control)
        if self._stand_in is not None:
            await self._close_stand_in(self._stand_in)

    async def _close_stand_in(self, stand_in: asyncio.subprocess.Process) -> None:
        if self._is_frozen and self._control is None:
            for process in await asyncio.to_thread(processes_of, shim_pid(self._directory)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGCONT)
        with contextlib.suppress(TimeoutError):  # its second SIGCONT must not end the next pause
            await asyncio.wait_for(stand_in.wait(), REPLY_TIMEOUT_S)

    async def _expect(self, expected: bytes) -> None:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                reply = await loop.sock_recv(self._socket, freezer.MESSAGE_BYTES_MAX)
        except TimeoutError:
            raise self._error("has a shim that does not respond") from None
        except ConnectionError:
            reply = b""
        if reply and reply != freezer.FREEZING:
            self._is_frozen = False
        if reply == freezer.BUSY:
            raise PauseError(self._directory.name, "is paused by another export", is_busy=True)
        if reply == freezer.EXPIRED:
            raise self._error(
                f"was thawed because the pause reached its limit, {self._limit_s:g} s"
            )
        if reply != expected:
            raise self._error(_CAUSES.get(reply, "lost its shim during the pause"))

    def _is_halted(self) -> bool:
        if self._control is None:
            threads = _halted_threads(self._stopped)
            self._threads = self._threads or threads
            return bool(threads) and threads == self._threads
        try:
            if self._control.name == _V1:
                return self._control.read_bytes() == b"FROZEN\n"
            return b"frozen 1" in self._control.with_name("cgroup.events").read_bytes()
        except OSError:
            return False

    def _error(self, cause: str) -> PauseError:
        return PauseError(self._directory.name, cause)


def _thaw_cgroup(control: Path | None) -> None:
    if control is not None:
        with contextlib.suppress(OSError):  # the cgroup is gone
            control.write_bytes(_VALUES[control.name][1])


def _halted_threads(pids: Sequence[int]) -> dict[Path, bool]:
    """Return whether each live thread `_awaits_vfork`, or nothing if one can still run."""
    found: dict[Path, bool] = {}
    for thread in (it for pid in pids for it in (PROC / f"{pid}/task").glob("*")):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            state = (thread / "stat").read_bytes().rpartition(b")")[2].split()[0]
            if state in _DEAD_STATES:
                continue
            found[thread] = state not in _STOPPED_STATES
            if found[thread] and not _awaits_vfork(thread):
                return {}
    return found


def _awaits_vfork(thread: Path) -> bool:
    """Return whether a thread is in vfork(2), where it waits for a child that is stopped too."""
    function = (thread / "wchan").read_bytes()
    return b"clone" in function or b"fork" in function
