"""Lets one client at a time change a stack, and never after a client that started later.

The lock is a config: its name is unique, and its ID identifies one holder. The holder keeps raising
its version. A waiting client deletes a lock whose version stands still, so no clocks are compared.

A command's *start* is the Raft index when it first reaches a manager. Its lock and its release
record that index, so that a command that was slower can see that it has been overtaken.

Invariant: each request of the holder names the lock, and the manager commits it only if that config
still exists (`cluster.api.http.fencing`).

Source: `docs/design/deployments.md`.
"""

import hashlib
import os
import socket
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from http import HTTPStatus

from cluster.client.connection.api import Client
from cluster.client.connection.termination import unwind_on_termination
from cluster.client.errors import ApiError, CliError
from cluster.client.terminal.output import echo
from cluster.formats.engine_api.json_object import JsonObject
from cluster.model.stack.release import LOCK_HEADER, LOCK_LABEL, LOCK_LOST
from cluster.model.syntax.text import printable

RENEWAL_PERIOD_S = 5.0
EXPIRY_S = 30.0
"""Time for which a waiting client must see no renewal before it takes the lock."""
REQUEST_TIMEOUT_S = 10.0
POLL_PERIOD_S = 0.5
WAIT_MAX_S = 3600.0
UNKNOWN_START = 0
"""The start of a command that is not ordered."""
_START_LABEL = "com.docker.stack.start"


def read_start(daemon: Client) -> int:
    """Return the start of this command. Call it before anything that can be slow."""
    return daemon.get("/hivewire/raft-index").number("Index")


def start_labels(start: int) -> dict[str, str]:
    """Return the labels with which a lock or a release records the start of its command."""
    return {} if start == UNKNOWN_START else {_START_LABEL: str(start)}


def check_not_overtaken(stack: str, start: int, configs: Iterable[JsonObject]) -> None:
    """Check that no later command has written one of a stack's `configs`: its releases or lock.

    Equal starts cannot be ordered, so the command that comes second fails. A config without a
    start counts from its last change, which is the latest time at which its command can have begun.

    Raises:
        CliError: If one has.
    """
    if start == UNKNOWN_START:
        return
    for config in configs:
        recorded = str(config.fields("Spec.Labels").get(_START_LABEL, ""))
        is_written_since = config.number("Version.Index") > start
        is_by_earlier_command = recorded.isdecimal() and int(recorded) < start
        if is_written_since and not is_by_earlier_command:
            raise CliError(
                f"failed to change stack {stack}: a command that may have started after this one "
                f"came first. Check `hivewire stack history {stack}`, and run this command again "
                "if it should replace the other's result.\nNothing was changed."
            )


@contextmanager
def locked(daemon: Client, stack: str, start: int = UNKNOWN_START) -> Generator[Client]:
    """Wait for a stack's lock, and yield a client that works only while it holds the lock.

    A later command may have come and gone, so pass the stack's releases to `check_not_overtaken`
    before the first change.

    Raises:
        CliError: If a later command has the lock, the wait exceeds `WAIT_MAX_S`, or the lock is
            lost before the block ends.
    """
    unwind_on_termination()  # releases the lock, stops a builder, and deletes its archives
    lease = _acquire(daemon, stack, start)
    try:
        threading.Thread(target=lease.keep_alive, daemon=True).start()
        yield daemon.with_headers(lease.headers)
    finally:
        lease.release()
    lease.check()


def _acquire(daemon: Client, stack: str, start: int) -> _Lease:
    # Docker accepts stack names that are too long to be a part of a config's name.
    name = f"stack-lock.{hashlib.sha256(os.fsencode(stack)).hexdigest()[:16]}"
    holder = f"process {os.getpid()} on {socket.gethostname()}"
    # Without the stack's own label, because `stack rm` deletes the configs that have it.
    spec = {
        "Name": name,
        "Labels": {LOCK_LABEL: stack, **start_labels(start)},
        "Data": b64encode(holder.encode()).decode(),
    }
    deadline = time.monotonic() + WAIT_MAX_S
    while time.monotonic() < deadline:
        try:
            return _Lease(daemon, daemon.post("/configs/create", body=spec).text("ID"))
        except ApiError as error:
            if error.status != HTTPStatus.CONFLICT:
                raise
        with _ignoring(HTTPStatus.NOT_FOUND):
            held = daemon.get(f"/configs/{name}")
            # A holder that is killed records no release, so its lock is the only evidence.
            if _START_LABEL in held.fields("Spec.Labels"):
                check_not_overtaken(stack, start, [held])
            _wait_for_holder(daemon, stack, held, deadline)
    raise CliError(f"failed to lock stack {stack}: it is still in use\nNothing was changed.")


def _wait_for_holder(daemon: Client, stack: str, seen: JsonObject, deadline: float) -> None:
    """Watch a lock until a monotonic deadline, and delete it if it expires.

    Raises:
        ApiError: With status 404, as soon as another client has deleted it.
    """
    seen_at = time.monotonic()
    path = f"/configs/{seen.text('ID')}"
    holder = printable(b64decode(seen.text("Spec.Data")).decode(errors="replace"))
    echo(
        f"Waiting for {holder}, which is changing stack {stack}. If it has died, this takes "
        f"{EXPIRY_S:.0f} s. To stop it, run `hivewire config rm {seen.text('ID')}`",
        err=True,
    )
    while (asked_at := time.monotonic()) < deadline:
        latest = daemon.get(path)
        if latest.get("Version") != seen.get("Version"):
            seen = latest
            seen_at = time.monotonic()
        elif asked_at - seen_at >= EXPIRY_S:
            daemon.delete(path)
            return
        time.sleep(POLL_PERIOD_S)


@contextmanager
def _ignoring(status: HTTPStatus) -> Generator[None]:
    try:
        yield
    except ApiError as error:
        if error.status != status:
            raise


class _Lease:
    """A lock that this client has acquired."""

    def __init__(self, daemon: Client, lock_id: str) -> None:
        self._daemon = daemon
        self._id = lock_id
        self._path = f"/configs/{lock_id}"
        self._is_lost = False
        self._released = threading.Event()

    def check(self) -> None:
        """Raise `CliError` if the lock is known to be lost."""
        if self._is_lost:
            raise CliError(LOCK_LOST)

    def headers(self) -> dict[str, str]:
        """Return the header with which the manager fences a request."""
        self.check()
        return {LOCK_HEADER: self._id}

    def keep_alive(self) -> None:
        """Renew the lock until it is released, also while the client builds or asks a question."""
        while not self._released.wait(RENEWAL_PERIOD_S):
            with suppress(CliError):  # for example, during an election
                self._renew(self._daemon.with_timeout(REQUEST_TIMEOUT_S))

    def _renew(self, daemon: Client) -> None:
        config = daemon.find(self._path)
        if config is None:
            if not self._released.is_set():
                self._is_lost = True
            return
        query = {"version": str(config.number("Version.Index"))}
        # Docker's status for an outdated version: another of our requests has just raised it.
        with _ignoring(HTTPStatus.INTERNAL_SERVER_ERROR):
            daemon.post(f"{self._path}/update", query, config.get("Spec"))

    def release(self) -> None:
        """Delete the lock. If that fails, the next client lets it expire."""
        self._released.set()
        try:
            self._daemon.with_timeout(REQUEST_TIMEOUT_S).delete(self._path)
        except CliError as error:
            self._is_lost |= isinstance(error, ApiError) and error.status == HTTPStatus.NOT_FOUND
