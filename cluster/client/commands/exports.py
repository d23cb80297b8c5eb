"""`hivewire stack export`, and the transfer of `hivewire volume export`.

Invariant: a command succeeds only if standard output has accepted a complete archive. After any
failure, no restore accepts what it has written.
"""

import io
import json
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from typing import IO, TYPE_CHECKING

import click
import msgspec

from cluster.client.connection.api import Client, segment
from cluster.client.errors import ApiError, CliError
from cluster.client.names import stack_argument
from cluster.client.terminal.options import client
from cluster.client.terminal.output import echo
from cluster.client.terminal.output_file import standard_output
from cluster.client.terminal.transfer import transfer_progress
from cluster.client.terminal.values import duration_ns
from cluster.formats.volumes.export_stream import HEADER, Event, Receipt, Summary
from cluster.formats.volumes.pause import PAUSE_S
from cluster.formats.volumes.record import EXTENT_BYTES_MAX
from cluster.formats.volumes.stack_archive import StackEncoder, StackManifest, Stream
from cluster.formats.volumes.tar_format import ArchiveReader
from cluster.model.syntax.text import printable
from cluster.model.syntax.units import human_size

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_PATH = "/hivewire/exports"
_HOSTNAMES_PATH = "/hivewire/volume-hostnames"
_NO_ROUTE = (404, 501)

max_pause_option = click.option(
    "--max-pause",
    "max_pause_ns",
    type=duration_ns,
    default=f"{PAUSE_S:g}s",
    show_default=True,
    metavar="DURATION",
    help="Longest pause of the tasks that write the data. The export fails if it needs more.",
)


class _Events:
    """Reads the events of a manager's response. Raises CliError if the export has failed."""

    def __init__(self, response: IO[bytes]) -> None:
        self._response = response
        self.summary = Summary(0)
        """The result, after the last event."""

    def __iter__(self) -> Iterator[tuple[Event, int, bytes]]:
        while True:
            kind, number, size_bytes = HEADER.unpack(self._read(HEADER.size))
            payload = self._read(size_bytes)
            if kind == Event.FAILED:
                lines = payload.decode(errors="replace").splitlines()
                raise CliError("\n".join(map(printable, lines)))
            if kind == Event.DONE:
                self.summary = msgspec.json.decode(payload, type=Summary)
                return
            yield Event(kind), number, payload

    def _read(self, size_bytes: int) -> bytes:
        data = self._response.read(size_bytes)
        if len(data) != size_bytes:
            raise CliError("lost the connection to the manager")
        return data


class _Payloads(io.RawIOBase):
    """The payloads of events, as a file."""

    def __init__(self, events: _Events) -> None:
        self._payloads = (payload for _, _, payload in events if payload)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        target = memoryview(buffer)
        self._rest = self._rest or memoryview(next(self._payloads, b""))
        size_bytes = min(len(target), len(self._rest))
        target[:size_bytes] = self._rest[:size_bytes]
        self._rest = self._rest[size_bytes:]
        return size_bytes


@click.command()
@stack_argument()
@click.option(
    "--exclude",
    "exclusions",
    multiple=True,
    metavar="NAME",
    help="Leave out a volume, a host path or a loaded image. Repeatable.",
)
@max_pause_option
def export(*, name: str, exclusions: tuple[str, ...], max_pause_ns: int) -> None:
    """Write all data of a stack to standard output, as of one moment.

    The stack keeps running. Its volumes and host directories on all nodes are copied first. The
    tasks that write to them are then paused briefly, for the last changes. A database therefore
    finds its files as after a power cut.

    The tar archive also has the images that are in no registry, but no secrets or variables. Data
    that cannot be included, such as an NFS volume, fails the export unless you exclude it.
    """
    check_output()
    daemon = client()
    query = {"exclude": json.dumps(exclusions), "max_pause": str(max_pause_ns / 1e9)}
    encoder = StackEncoder()
    with (
        _archive_output(f"stack {name}") as output,
        daemon.stream(f"{_PATH}/stacks/{segment(name)}", query) as response,
    ):
        events = _Events(response)
        try:
            manifest, size_bytes = _write_stack(iter(events), encoder, output)
        except CliError as error:
            with suppress(OSError):
                output.write(encoder.fail(str(error)))
            raise
    _confirm(daemon, events.summary, [(it.name, it.node_id) for it in manifest.volumes])
    contents = f"{_count(len(manifest.volumes), 'volume')}, {_count(len(manifest.images), 'image')}"
    _report(f"stack {name} ({contents}, {human_size(size_bytes)})", events.summary)
    if manifest.excluded:
        echo(f"Excluded {', '.join(manifest.excluded)}.", err=True)
    if read_only := ", ".join(events.summary.read_only):
        echo(f"Left out {read_only}, which the stack only reads. See `volume export`.", err=True)


def _write_stack(
    events: Iterator[tuple[Event, int, bytes]], encoder: StackEncoder, output: IO[bytes]
) -> tuple[StackManifest, int]:
    """Write the archive, and return its manifest and size."""
    write = output.write
    manifest = msgspec.json.decode(next(events)[2], type=StackManifest)
    size_bytes = write(encoder.begin(manifest))
    total_bytes = sum(it.size_bytes for it in manifest.volumes)
    with transfer_progress(f"Exporting {manifest.stack}", total_bytes) as advance:
        for event, number, data in events:
            is_image = event is Event.IMAGE
            stream = Stream("images" if is_image else "volumes", number)
            end = encoder.end if is_image else encoder.flush
            size_bytes += write(encoder.add(stream, data) if data else end(stream))
            advance(len(data))
    for number in range(len(manifest.volumes)):
        size_bytes += write(encoder.end(Stream("volumes", number)))
    return manifest, size_bytes + write(encoder.finish())


def check_output() -> None:
    """Raise CliError if standard output is a terminal."""
    if sys.stdout.isatty():
        raise CliError("refusing to write an archive to a terminal: redirect it with >FILE")


def export_volume(
    daemon: Client, name: str, node: str, *, max_pause_ns: int, is_live: bool
) -> None:
    """Write a node's volume to standard output, and verify it meanwhile."""
    hostnames = daemon.get(_HOSTNAMES_PATH, {"volume": name, "node": node}).fields()
    query = {"node": node, "live": str(is_live), "max_pause": str(max_pause_ns / 1e9)}
    with _archive_output(f"volume {name}") as output:
        try:
            with daemon.stream(f"{_PATH}/volumes/{segment(name)}", query) as response:
                events = _Events(response)
                archive = io.BufferedReader(_Payloads(events), EXTENT_BYTES_MAX)
                reader = _write_volume(archive, output, name, hostnames)
        except ApiError as error:
            if error.status not in _NO_ROUTE:
                raise
            reader = _export_without_pause(daemon, output, name, node, hostnames, is_live=is_live)
            events = None
    if events and not is_live:
        _confirm(daemon, events.summary, [(name, node)])
    _report(f"{name} ({human_size(reader.tell())})", events.summary if events else Summary(0))


def _write_volume(
    archive: IO[bytes], output: IO[bytes], name: str, hostnames: dict[str, object]
) -> ArchiveReader:
    reader = ArchiveReader(archive, output.write)
    if reader.hostnames != hostnames:  # a restore would give them to replicas
        raise ValueError("the node has changed the hostnames in the archive")
    with transfer_progress(f"Exporting {name}", reader.size_bytes) as advance:
        for _, extents in reader.members_untrusted():
            for _, data in extents:
                advance(len(data))
    return reader


# COMPAT(0.6): its managers and nodes cannot pause, so any task that had the volume is a change.
def _export_without_pause(
    daemon: Client,
    output: IO[bytes],
    name: str,
    node: str,
    hostnames: dict[str, object],
    *,
    is_live: bool,
) -> ArchiveReader:
    path = f"/hivewire/nodes/{segment(node)}/hivewire/volume-exports/{segment(name)}"
    before = daemon.get(f"{path}/users")
    query = {"hostnames": json.dumps(hostnames), "live": str(is_live)}
    with daemon.stream(f"{path}/archive", query) as response:
        reader = _write_volume(response, output, name, hostnames)
    is_consistent = False
    try:
        started = {*daemon.get(f"{path}/users").texts("All")} - {*before.texts("All")}
        is_consistent = is_live or not (started or before.texts("Active"))
    finally:
        if not is_consistent:
            reader.spoil_copy()
    if not is_consistent:
        raise ValueError(
            "it was in use, and tasks can be paused only after the upgrade. Scale its services "
            "to 0 first or, if its files are independent, add --live"
        )
    return reader


@contextmanager
def _archive_output(subject: str) -> Generator[IO[bytes]]:
    """Yield standard output, and turn any failure into one message."""
    try:
        with standard_output() as output:
            yield output
    except (CliError, ValueError, OSError, msgspec.MsgspecError) as error:
        raise CliError(f"failed to export {subject}: {error}\nThe file is unusable.") from error


def _confirm(daemon: Client, summary: Summary, copies: list[tuple[str, str]]) -> None:
    """Let the managers record the export. The archive is good even if they cannot."""
    receipt = msgspec.to_builtins(Receipt(summary.exported_at, tuple(copies)))
    try:
        daemon.post(f"{_PATH}/receipts", body=receipt)
    except CliError as error:
        echo(f"WARNING: failed to record the time of the export: {error}", err=True)


def _report(subject: str, summary: Summary) -> None:
    text = f"Exported {subject}."
    if summary.paused_tasks:
        text += f" Paused {_count(summary.paused_tasks, 'task')} for {summary.pause_s:.2f} s."
    echo(text, err=True)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
