"""Decodes the Engine API's multiplexed log stream and prints it with task names."""

from collections.abc import Callable, Iterator
from functools import wraps
from itertools import chain, groupby
from operator import itemgetter
from typing import Any, NamedTuple, Protocol

import click

from cluster.client.connection.api import Client, segment
from cluster.client.errors import ApiError, CliError
from cluster.client.terminal.options import time_option
from cluster.client.terminal.service_status import slot_of
from cluster.model.confirmed_stream import HEADER, STDERR

_ERROR = 3
_READ_BYTES = 256 * 1024
_MALFORMED = "invalid log stream from the daemon: malformed frame header"
FRAME_BYTES_MAX = 1024 * 1024
"""Limit on the frame size. Log lines have at most 16 KiB, so a larger frame indicates corruption.
"""
_TASK_KEY = "com.docker.swarm.task.id"
_SERVICE_KEY = "com.docker.swarm.service.id"
_NODE_KEY = "com.docker.swarm.node.id"


class _Readable(Protocol):
    def read1(self, amt: int, /) -> bytes: ...


def read_frames(stream: _Readable) -> Iterator[tuple[bool, bytes]]:
    """Yield (is_stderr, data) for each frame of Docker's multiplexed stream format.

    Raises:
        CliError: If the stream is malformed or truncated, or contains an error frame.
    """
    return chain.from_iterable(_read_batches(stream))


def _read_batches(stream: _Readable) -> Iterator[list[tuple[bool, bytes]]]:
    """Yield the frames that each read completes, and fail like `read_frames`."""
    data = b""
    while chunk := stream.read1(_READ_BYTES):
        data += chunk
        frames: list[tuple[bool, bytes]] = []
        at, error = 0, None
        while error is None and len(data) - at >= HEADER.size:
            number, size = HEADER.unpack_from(data, at)
            start = at + HEADER.size
            if size > FRAME_BYTES_MAX:
                error = _MALFORMED
            elif (end := start + size) > len(data):
                break
            elif number == _ERROR:
                error = data[start:end].decode(errors="replace").strip()
            else:
                frames.append((number == STDERR, data[start:end]))
                at = end
        yield frames
        if error is not None:
            raise CliError(error)
        data = data[at:]
    if len(data) >= HEADER.size:
        raise CliError("lost the connection to the daemon: the output is incomplete")
    if data:
        raise CliError(_MALFORMED)


class LogStyle(NamedTuple):
    """Options of `hivewire service logs` that control the prefix of each line."""

    raw: bool = False
    task_ids: bool = True
    full: bool = False
    resolve: bool = True
    details: bool = False


def log_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options of `service logs`, which the command receives as `query` and `style`."""

    @click.option("-f", "--follow", is_flag=True, help="Follow log output.")
    @click.option(
        "-n",
        "--tail",
        default="all",
        show_default=True,
        metavar="N",
        help="Number of lines to show from the end of the logs.",
    )
    @time_option("--since", "Show logs since")
    @click.option("-t", "--timestamps", is_flag=True, help="Show timestamps.")
    @click.option(
        "--details", is_flag=True, help="Show the node, service and task IDs of each line."
    )
    @click.option("--raw", is_flag=True, help="Do not prefix lines with the task and node name.")
    @click.option("--no-task-ids", is_flag=True, help="Do not include task IDs in the output.")
    @click.option("--no-trunc", is_flag=True, help="Do not truncate task IDs.")
    @click.option("--no-resolve", is_flag=True, help="Do not map IDs to names in the output.")
    @wraps(command)
    def with_options(**options: Any) -> None:  # noqa: ANN401
        query = {"stdout": "1", "stderr": "1", "tail": options.pop("tail")}
        query |= {flag: "1" for flag in ("follow", "timestamps") if options.pop(flag)}
        if since := options.pop("since"):
            query["since"] = since
        style = LogStyle(
            raw=options.pop("raw"),
            task_ids=not options.pop("no_task_ids"),
            full=options.pop("no_trunc"),
            resolve=not options.pop("no_resolve"),
            details=options.pop("details"),
        )
        command(query=query, style=style, **options)

    return with_options


def print_logs(daemon: Client, path: str, query: dict[str, str], style: LogStyle) -> None:
    """Stream logs from the daemon and print each line with its task and node name.

    Args:
        daemon: Client for a manager.
        path: API path of a stack's, service's or task's logs.
        query: Query parameters of the logs request.
        style: Format of the line prefix.
    """
    formatter = _Formatter(daemon, style, has_timestamps="timestamps" in query)
    with daemon.stream(path, {**query, "details": "1", "frames": "1"}) as response:
        for frames in _read_batches(response):
            for is_stderr, run in groupby(frames, itemgetter(0)):
                text = b"".join(formatter.format(frame) for _, frame in run)
                click.echo(text, nl=False, err=is_stderr)


class _Formatter:
    """Replaces the details of a line with a prefix such as `web.1.abcdef@n1 | `."""

    def __init__(self, daemon: Client, style: LogStyle, *, has_timestamps: bool) -> None:
        self._daemon = daemon
        self._style = style
        self._has_timestamps = has_timestamps
        self._names: dict[bytes, bytes] = {}
        """The name for each text of details."""
        self._width = 0

    def format(self, frame: bytes) -> bytes:
        prefix = b""
        if self._has_timestamps:
            timestamp, _, frame = frame.partition(b" ")
            prefix = timestamp + b" "
        details, _, text = frame.partition(b" ")
        if not self._style.raw:
            if details not in self._names:
                self._names[details] = self._name(details).encode()
                self._width = max(self._width, len(self._names[details]))
            prefix += self._names[details].ljust(self._width) + b" | "
        if self._style.details:
            prefix += details + b" "
        # Without a prefix, the parts of a long line are joined again.
        return prefix + text.rstrip(b"\n") + b"\n" if prefix else text

    def _name(self, details: bytes) -> str:
        pairs = (pair.partition("=") for pair in details.decode(errors="replace").split(","))
        ids = {key: value for key, _, value in pairs}
        if task_id := ids.get(_TASK_KEY):
            return self._look_up(task_id, ids.get(_NODE_KEY, ""))
        return self._service_name(ids.get(_SERVICE_KEY, ""))  # a notice, if it has no task

    def _service_name(self, service_id: str) -> str:
        if not (service_id and self._style.resolve):
            return service_id
        service = self._daemon.find(f"/services/{segment(service_id)}")
        return service_id if service is None else service.text("Spec.Name")

    def _look_up(self, task_id: str, node_id: str) -> str:
        if not self._style.resolve:
            return f"{task_id}@{node_id}"
        shown = task_id if self._style.full else task_id[:12]
        try:
            task = self._daemon.get(f"/tasks/{segment(task_id)}")
            service = self._daemon.get(f"/services/{segment(task.text('ServiceID'))}")
            node = self._daemon.get(f"/nodes/{segment(node_id)}")
        except ApiError:
            return f"{shown}@{node_id}"
        name = f"{service.text('Spec.Name')}.{slot_of(service, task)}"
        suffix = f".{shown}" if self._style.task_ids else ""
        return f"{name}{suffix}@{node.text('Description.Hostname')}"
