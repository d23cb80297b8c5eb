"""Writing, rotating and reading task logs, including corrupt ones."""

import asyncio
import contextlib
import os
import resource
import tempfile
from collections import deque
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cluster.model.task import STABLE_RUN_S, LogStream
from cluster.runtime import logs, restart
from cluster.runtime.base import LogLine
from cluster.runtime.logs import LogReader, read_logs, split_records
from cluster.runtime.shim.log_format import (
    CURRENT,
    FILE_BYTES_MAX,
    FILE_BYTES_MIN,
    HEADER,
    LINE_BYTES_MAX,
    PREVIOUS,
    STDERR,
    STDOUT,
    LogWriter,
    file_bytes_max,
)
from cluster.runtime.shim.main import ALIVE, EXIT
from tests.support.logs import each_line

NOTICE = b"hivewire: lines are missing here\n"


def read_directory(directory: Path) -> list[LogLine]:
    with contextlib.closing(LogReader(directory)) as reader:
        lines: list[LogLine] = []
        while new := reader.read():
            lines += new
        return lines


def read_all(reader: LogReader) -> list[bytes]:
    lines: list[bytes] = []
    while new := reader.read():
        lines += [line.data for line in new]
    return lines


def test_lines_are_assembled_per_stream(tmp_path: Path) -> None:
    writer = LogWriter(str(tmp_path))
    writer.write(STDOUT, b"on", 1)
    writer.write(STDERR, b"error\nmo", 2)
    writer.write(STDOUT, b"e\ntwo\nthr", 3)
    writer.close(4)
    assert read_directory(tmp_path) == [
        LogLine(LogStream.STDERR, 2, b"error\n"),
        LogLine(LogStream.STDOUT, 3, b"one\n"),
        LogLine(LogStream.STDOUT, 3, b"two\n"),
        LogLine(LogStream.STDOUT, 4, b"thr"),
        LogLine(LogStream.STDERR, 4, b"mo"),
    ]


@given(st.lists(st.binary(max_size=100), max_size=20), st.integers(0, 40_000))
def test_long_lines_are_split_without_loss(chunks: list[bytes], filler: int) -> None:
    with tempfile.TemporaryDirectory() as name:
        writer = LogWriter(name)
        for chunk in [*chunks, b"x" * filler]:
            writer.write(STDOUT, chunk, 0)
        writer.close(0)
        lines = [line.data for line in read_directory(Path(name))]
    assert b"".join(lines) == b"".join(chunks) + b"x" * filler
    assert all(len(line) <= LINE_BYTES_MAX for line in lines)


@pytest.mark.promise("node-shares")
def test_rotation_keeps_newest_output_in_two_files(tmp_path: Path) -> None:
    writer = LogWriter(str(tmp_path), file_bytes_max=1000)
    for number in range(500):
        writer.write(STDOUT, b"%06d\n" % number, number)
    writer.close(500)
    assert sorted(path.name for path in tmp_path.iterdir()) == [CURRENT, PREVIOUS]
    assert all(path.stat().st_size <= 1000 for path in tmp_path.iterdir())
    lines = [line.data for line in read_directory(tmp_path)]
    assert lines == [b"%06d\n" % number for number in range(500 - len(lines), 500)]
    assert len(lines) > 50


def test_reader_follows_across_rotations(tmp_path: Path) -> None:
    writer = LogWriter(str(tmp_path), file_bytes_max=100)
    reader = LogReader(tmp_path)
    assert reader.read() == []
    seen: list[bytes] = []
    for number in range(100):
        writer.write(STDOUT, b"%06d\n" % number, number)
        if number % 3 == 0:
            seen += read_all(reader)
    seen += read_all(reader)
    writer.close(0)
    reader.close()
    assert seen == [b"%06d\n" % number for number in range(100)]


def test_slow_reader_keeps_order_and_newest_lines(tmp_path: Path) -> None:
    writer = LogWriter(str(tmp_path), file_bytes_max=100)
    reader = LogReader(tmp_path)
    seen: list[bytes] = []
    for number in range(100):
        writer.write(STDOUT, b"%06d\n" % number, number)
        if number % 20 == 0:
            seen += read_all(reader)
    seen += read_all(reader)
    writer.close(0)
    reader.close()
    assert NOTICE in seen
    seen = [it for it in seen if it != NOTICE]
    assert seen == sorted(seen)
    assert seen[-1] == b"000099\n"


@pytest.mark.promise("complete-output")
@given(st.lists(st.integers(1, 20), max_size=8))
@example([20, 1, 8, 20])
def test_reader_gets_a_notice_exactly_where_lines_are_missing(bursts: list[int]) -> None:
    with tempfile.TemporaryDirectory() as name, contextlib.closing(LogReader(Path(name))) as reader:
        writer = LogWriter(name, file_bytes_max=100)
        reader.reports_gaps = True
        count, seen = 0, list[bytes]()
        for burst in bursts:
            for number in range(count, count + burst):
                writer.write(STDOUT, b"%06d\n" % number, number)
            count += burst
            seen += read_all(reader)
        writer.close(count)
    expected: list[bytes] = []
    for line in (b"%06d\n" % number for number in range(count)):
        if line in seen:
            expected.append(line)
        elif expected[-1:] != [NOTICE]:
            expected.append(NOTICE)
    assert seen == expected


async def test_strict_reader_notices_a_failed_write(tmp_path: Path) -> None:
    writer, limits = LogWriter(str(tmp_path)), resource.getrlimit(resource.RLIMIT_FSIZE)
    writer.write(STDOUT, b"kept\n", 1)
    resource.setrlimit(resource.RLIMIT_FSIZE, (20, limits[1]))
    try:
        writer.write(STDOUT, b"lost\n", 2)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    writer.close(3)
    lines = read_logs(tmp_path, is_ended=bool, follow=False, tail=None, since_ns=0, is_strict=True)
    assert [line.data async for line in each_line(lines)] == [b"kept\n", NOTICE]


@given(
    st.randoms(use_true_random=True), st.sampled_from([None, 0, 1, 10, 200, 5000]), st.booleans()
)
def test_recent_lines_equal_the_end_of_a_complete_read(rng, tail, has_since) -> None:
    """The output imitates records, and the headers contain newlines."""
    forged = HEADER.pack(10, 0x0A0A0A0A0A0A0A0A, STDOUT)
    pieces = [b"\n", b"\0\0", b"\x01", b"123456789\n", forged, b"\n" + forged, b"x" * 3000]
    with tempfile.TemporaryDirectory() as name, patch.object(logs, "_FIRST_WINDOW_BYTES", 200):
        writer, now_ns = LogWriter(name, file_bytes_max=30_000), 0x180A0A0A0A0A0A00
        for _ in range(rng.randrange(150)):
            now_ns += rng.randrange(3)
            writer.write(STDOUT, b"".join(rng.choices(pieces, k=8)), now_ns)
        writer.close(now_ns)
        since_ns = now_ns - rng.randrange(100) if has_since else 0

        async def read(**options) -> list[LogLine]:
            lines = read_logs(Path(name), is_ended=bool, follow=False, **options)
            return [line async for line in each_line(lines)]

        everything = asyncio.run(read(tail=None, since_ns=0))
        expected = deque((it for it in everything if it.written_at_ns >= since_ns), maxlen=tail)
        assert asyncio.run(read(tail=tail, since_ns=since_ns)) == list(expected)


@pytest.mark.parametrize("options", [{"tail": 10, "since_ns": 0}, {"tail": None, "since_ns": 91}])
async def test_recent_lines_are_found_without_reading_the_whole_log(
    tmp_path: Path, options, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = LogWriter(str(tmp_path), file_bytes_max=2_000_000)
    writer.write(STDOUT, b"an earlier line\n" * 100_000, 1)
    for number in range(91, 101):  # the first of these rotates the file
        writer.write(STDOUT, b"%d\n" % number, number)
    writer.close(101)
    parser = Mock(wraps=split_records)
    monkeypatch.setattr(logs, "split_records", parser)
    lines = read_logs(tmp_path, is_ended=bool, follow=False, **options)
    assert [int(line.data) async for line in each_line(lines)] == list(range(91, 101))
    assert sum(len(call.args[0]) for call in parser.call_args_list) < 100_000


def test_output_is_dropped_and_counted_when_disk_is_full(tmp_path: Path) -> None:
    (tmp_path / CURRENT).symlink_to("/dev/full")
    writer = LogWriter(str(tmp_path))
    writer.write(STDOUT, b"lost\n", 0)
    writer.close(0)
    assert writer.dropped_bytes == HEADER.size + 5


@given(st.binary(max_size=200))
def test_parser_stays_within_corrupt_data(data: bytes) -> None:
    lines, rest = split_records(data)
    assert sum(HEADER.size + len(line.data) for line in lines) + len(rest) <= len(data)


async def test_truncated_last_record_is_skipped(tmp_path: Path) -> None:
    record = HEADER.pack(4, 7, STDOUT) + b"one\n"
    (tmp_path / CURRENT).write_bytes(record + record[:-1])
    lines = read_logs(tmp_path, is_ended=lambda: True, follow=True, tail=None, since_ns=0)
    assert [line.data async for line in each_line(lines)] == [b"one\n"]


async def test_log_is_empty_when_no_file_exists(tmp_path: Path) -> None:
    lines = read_logs(tmp_path, is_ended=lambda: True, follow=True, tail=3, since_ns=0)
    assert [line async for line in each_line(lines)] == []


def test_log_size_limit_is_applied(tmp_path: Path) -> None:
    assert [file_bytes_max(it) for it in ("", "0", "2000000", "10")] == [
        FILE_BYTES_MAX, 0, 1_000_000, FILE_BYTES_MIN,
    ]  # fmt: skip
    writer = LogWriter(str(tmp_path), file_bytes_max=0)
    writer.write(STDOUT, b"discarded\n", 1)
    writer.close(2)
    assert (tmp_path / CURRENT).read_bytes() == b""


def run_in_place(directory: Path, number: int, *, code: int = 1, duration_s: float = 0) -> None:
    """Simulate a run that fills a log file, and prepare the task for its restart."""
    writer = LogWriter(str(directory), file_bytes_max=1)
    writer.write(STDOUT, b"%d\n" % number, number)
    writer.close(number)
    (directory / ALIVE).touch()
    (directory / EXIT).write_bytes(b"%d\n" % code)
    os.utime(directory / ALIVE, (0, (directory / EXIT).stat().st_mtime - duration_s))
    restart.clear(directory)


@pytest.mark.promise("crash-logs")
def test_first_failure_survives_restarts_in_place_and_rotation(tmp_path: Path) -> None:
    def kept() -> list[int]:
        return [int(line.data) for line in read_directory(tmp_path)]

    run_in_place(tmp_path, 0, code=0)
    for number, expected in enumerate(([0, 1], [1, 2], [1, 2, 3], [1, 3, 4], [1, 4, 5]), 1):
        run_in_place(tmp_path, number)
        assert kept() == expected
    run_in_place(tmp_path, 6, duration_s=STABLE_RUN_S + 1)
    for number in range(7, 12):
        run_in_place(tmp_path, number)
    assert kept() == [6, 10, 11]


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_since_finds_lines_from_before_the_clock_was_set_back(tmp_path, is_restarted) -> None:
    writer = LogWriter(str(tmp_path))
    writer.write(STDOUT, b"wanted\n", 200)
    if is_restarted:
        writer.close(200)
        os.utime(tmp_path / "output", ns=(200, 200))
        writer = LogWriter(str(tmp_path))
    writer.write(STDOUT, b"stamped earlier\n" * 10_000, 100)
    writer.close(100)
    lines = read_logs(tmp_path, is_ended=bool, follow=False, tail=None, since_ns=150)
    assert [line.data async for line in each_line(lines)] == [b"wanted\n"]
