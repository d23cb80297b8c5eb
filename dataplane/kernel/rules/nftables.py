"""Runs nftables commands through libnftables or, if that is missing, the `nft` program.

Each call is one transaction in the calling thread's network namespace. The library is several times
faster than the program, because it needs no fork or dynamic linking, and it releases the GIL.

The library waits for the kernel with select(2), and aborts the process if its socket's descriptor
is 1024 or higher. Each call therefore runs in a new thread with a private descriptor table that
contains only the standard streams, so the socket always gets a low number.

Neither runner is safe in a namespace whose ruleset a task can write: see `confined_nft`.

Source: libnftables(3), select(2), close_range(2).
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import signal
import socket
import subprocess
import threading
from concurrent.futures import Future
from typing import Protocol

from dataplane.kernel.netlink.channel import NETLINK_NETFILTER
from dataplane.kernel.netns import run_in_thread

_LIBRARY = "libnftables.so.1"
_SIGNALS = signal.valid_signals()
_COMMAND_TIMEOUT_S = 30.0
_MESSAGE_LENGTH_MAX = 500
_SYS_CLOSE_RANGE = 436
"""System call number of close_range(2) on all architectures. glibc has no wrapper before 2.34."""
_CLOSE_RANGE_UNSHARE = 2
_FIRST_DESCRIPTOR, _LAST_DESCRIPTOR = 3, 0xFFFFFFFF


class NftError(Exception):
    """An nftables transaction was rejected. None of its commands took effect."""


class Nft(Protocol):
    """Runs nftables commands in the calling thread's network namespace."""

    is_in_process: bool
    """Whether commands run in this process, so that the kernel attributes the changes to its PID.
    """

    def run(self, commands: str, *, is_check: bool = False) -> None:
        """Run nftables commands as one atomic transaction.

        Args:
            commands: The commands, in the syntax of `nft -f`.
            is_check: Whether to only validate the commands (dry run).

        Raises:
            NftError: If the transaction is rejected.
        """
        ...


class LibraryNft:
    """Runs nftables commands in this process through libnftables."""

    is_in_process = True

    def __init__(self) -> None:
        """Load libnftables.

        Raises:
            OSError: If the library is not installed.
        """
        library = ctypes.CDLL(_LIBRARY)
        library.nft_ctx_new.restype = ctypes.c_void_p
        library.nft_ctx_new.argtypes = [ctypes.c_uint32]
        library.nft_ctx_free.argtypes = [ctypes.c_void_p]
        library.nft_ctx_buffer_output.argtypes = [ctypes.c_void_p]
        library.nft_ctx_buffer_error.argtypes = [ctypes.c_void_p]
        library.nft_ctx_get_error_buffer.argtypes = [ctypes.c_void_p]
        library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
        library.nft_ctx_set_dry_run.argtypes = [ctypes.c_void_p, ctypes.c_bool]
        library.nft_run_cmd_from_buffer.argtypes = [ctypes.c_void_p, ctypes.c_char_p]
        self._library = library

    def run(self, commands: str, *, is_check: bool = False) -> None:
        """Run `commands` as one nftables transaction, or only validate them if `is_check` is set.

        Raises:
            NftError: If the transaction is rejected.
        """

        def run() -> None:
            _take_own_descriptors()
            self.run_in_this_thread(commands, is_check=is_check)

        run_in_thread(run)

    def run_in_this_thread(self, commands: str, *, is_check: bool) -> None:
        """Like `run`, for a process that has few open descriptors."""
        with contextlib.ExitStack() as cleanup:
            self._run(commands, cleanup, is_check=is_check)

    def hold(self, commands: str) -> contextlib.ExitStack:
        """Like `run`, but keep the socket, and the tables that it owns, until the result is closed.

        Raises:
            NftError: If the transaction is rejected.
            OSError: If another thread has a netfilter socket open. A later call may succeed.
        """
        created, is_released = Future[None](), threading.Event()

        def own() -> None:
            with contextlib.ExitStack() as cleanup:
                try:
                    _take_own_descriptors()
                    self._run(commands, cleanup, is_check=False)
                except Exception as error:  # noqa: BLE001 - re-raised in the calling thread
                    created.set_exception(error)
                else:
                    created.set_result(None)
                    is_released.wait()

        thread = threading.Thread(target=own, name="nft-owner", daemon=True)
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as placeholder:
            # The held socket must not take this port ID, by which `watch` recognizes our changes.
            placeholder.bind((os.getpid(), 0))
            thread.start()
            created.result()
        held = contextlib.ExitStack()
        held.callback(thread.join)
        held.callback(is_released.set)
        return held

    def _run(self, commands: str, cleanup: contextlib.ExitStack, *, is_check: bool) -> None:
        library = self._library
        # A context's socket is tied to the namespace it was created in, so contexts are not reused.
        context = library.nft_ctx_new(0)
        cleanup.callback(library.nft_ctx_free, context)
        library.nft_ctx_buffer_output(context)
        library.nft_ctx_buffer_error(context)
        library.nft_ctx_set_dry_run(context, is_check)
        if library.nft_run_cmd_from_buffer(context, commands.encode()) != 0:
            error: bytes = library.nft_ctx_get_error_buffer(context) or b""
            raise NftError(shortened(error.decode(errors="replace")))


class CommandNft:
    """Runs nftables commands with the `nft` program, on hosts without libnftables."""

    is_in_process = False

    def run(self, commands: str, *, is_check: bool = False) -> None:
        """Run `commands` as one nftables transaction, or only validate them if `is_check` is set.

        Raises:
            NftError: If the transaction is rejected, or `nft` cannot be run or times out.
        """
        arguments = ["nft", *(["-c"] if is_check else []), "-f", "-"]
        try:
            finished = subprocess.run(
                arguments,
                input=commands,
                text=True,
                capture_output=True,
                timeout=_COMMAND_TIMEOUT_S,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise NftError(f"failed to run nft: {error}") from error
        if finished.returncode != 0:
            raise NftError(shortened(finished.stderr))


def _take_own_descriptors() -> None:
    """Give the calling thread a private file descriptor table with only the standard streams.

    This cannot be undone, so the thread must not be reused.
    """
    # A signal handler in this thread would miss the descriptor that wakes the event loop.
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    first, last = ctypes.c_uint(_FIRST_DESCRIPTOR), ctypes.c_uint(_LAST_DESCRIPTOR)
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.syscall(_SYS_CLOSE_RANGE, first, last, ctypes.c_uint(_CLOSE_RANGE_UNSHARE)) != 0:
        code = ctypes.get_errno()
        raise OSError(code, f"close_range: {os.strerror(code)}")


def release_memory() -> None:
    """Return freed heap memory to the operating system after a large nftables transaction.

    Without this, the per-thread malloc arenas would retain it.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:  # glibc only
        trim(0)


def find_nft() -> Nft | None:
    """Return an nftables runner, preferring the library, or None if nftables is not installed."""
    try:
        return LibraryNft()
    except OSError:
        return CommandNft() if shutil.which("nft") else None


def shortened(message: str) -> str:
    """Return one printable line. nft's suggestions quote names that a task may have chosen."""
    line = " ".join(message.split())[:_MESSAGE_LENGTH_MAX]
    return "".join(it if it.isprintable() else "?" for it in line)
