"""Client-side decoding of the multiplexed log stream."""

import asyncio
import contextlib
import io
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.backend.remote_nodes import TaskLogLine
from cluster.api.swarm.logs import frame
from cluster.cli.root import main
from cluster.client.errors import CliError
from cluster.client.terminal.logs import LogStyle, print_logs, read_frames
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.task import LogStream
from cluster.runtime.base import LogLine


def line(stream: LogStream, text: bytes) -> TaskLogLine:
    return TaskLogLine(TaskId("t"), NodeId("n"), LogLine(stream, 10**9, text), ServiceId("s"))


class Trickle(io.BytesIO):
    """Returns a few bytes per read, so that frames are split."""

    def read1(self, _size):
        return super().read1(7)


@given(st.lists(st.tuples(st.sampled_from(LogStream), st.binary(max_size=50)), max_size=5))
def test_api_frames_round_trip(lines: list[tuple[LogStream, bytes]]) -> None:
    sent = b"".join(frame(line(s, t)) for s, t in lines)
    for source in (io.BytesIO, Trickle):
        assert list(read_frames(source(sent))) == [(s is LogStream.STDERR, t) for s, t in lines]


def test_lines_before_an_error_are_printed_with_time_and_task(capsys) -> None:
    lines = [line(LogStream.STDOUT, b"a b\n"), line(LogStream.STDERR, b"c")]
    sent = b"".join(frame(it, details=True, timestamps=True) for it in lines)
    body = io.BytesIO(sent + b"\x03\0\0\0\0\0\0\x04gone")
    daemon = SimpleNamespace(stream=lambda *_: body)
    with pytest.raises(CliError, match="gone"):
        print_logs(daemon, "/logs", {"timestamps": "1"}, LogStyle(resolve=False))
    prefix = "1970-01-01T00:00:01.000000000Z t@n | "
    assert tuple(capsys.readouterr()) == (f"{prefix}a b\n", f"{prefix}c\n")


@given(st.binary(max_size=64))
def test_arbitrary_bytes_raise_only_cli_error(data: bytes) -> None:
    with contextlib.suppress(CliError):
        list(read_frames(io.BytesIO(data)))


@pytest.mark.parametrize("command", ["events", "service logs -f web"])
async def test_command_exits_125_when_daemon_disconnects_mid_stream(
    tmp_path: Path, command: str
) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n9\r\n")
        writer.close()

    async with await asyncio.start_unix_server(answer, tmp_path / "d.sock"):
        host = f"unix://{tmp_path}/d.sock"
        result = await asyncio.to_thread(CliRunner().invoke, main, ["-H", host, *command.split()])
    assert "lost the connection" in result.output
    assert result.exit_code == 125


@pytest.mark.parametrize(
    "data", [b"\x01\0\0", b"\x01\0\0\0\xff\xff\xff\xff", b"\x01\0\0\0\0\0\0\x05a"]
)
def test_truncated_or_oversized_frame_is_rejected(data: bytes) -> None:
    with pytest.raises(CliError):
        list(read_frames(io.BytesIO(data)))
