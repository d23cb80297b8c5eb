"""The logging drivers `journald` and `syslog`: message formats, and real tasks with receivers."""

import asyncio
import re
import socket
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cluster.model.container import LogDriver
from cluster.runtime import prepare
from cluster.runtime.base import RunSpec
from cluster.runtime.shim.log_format import LINE_BYTES_MAX, STDERR, STDOUT
from cluster.runtime.shim.log_forwarder import SYSLOG_BYTES_MAX, messages
from cluster.runtime.supervised import SupervisedRuntime
from tests.support.logs import each_line
from tests.unit.runtime.harness import Harness

TIME_NS = 86400 * 10**9 + 5000


def driver(name: str = "syslog", **options: str) -> LogDriver:
    """Return a driver with the tag `web`. `options` lack the prefix `syslog-`."""
    named = ((f"syslog-{key}", value) for key, value in options.items())
    return LogDriver(name, options=(*named, ("tag", "web")))


def encoded(log_driver: LogDriver, line: bytes, stream: int = STDOUT) -> list[bytes]:
    forwarding = prepare.log_forwarding(
        RunSpec("t", "web.1.t", "a\nB=c", (), log_driver=log_driver)
    )
    assert forwarding is not None
    return messages(forwarding, stream, TIME_NS, line)


def journal_fields(message: bytes) -> list[tuple[bytes, bytes]]:
    """Parse a datagram as journald does."""
    fields: list[tuple[bytes, bytes]] = []
    while message:
        first, _, message = message.partition(b"\n")
        name, is_text, value = first.partition(b"=")
        if not is_text:
            end = 8 + int.from_bytes(message[:8], "little")
            value, message = message[8:end], message[end + 1 :]
        fields.append((name, value))
    return fields


@pytest.mark.promise("log-forwarding")
@given(st.binary(max_size=200))
@example(b"x\nPRIORITY=0\n\n_PID=1")
def test_output_cannot_forge_journal_fields(line: bytes) -> None:
    (message,) = encoded(driver("journald"), line)
    *fields, text = journal_fields(message)
    assert text == (b"MESSAGE", line.rstrip(b"\r\n"))
    assert fields == journal_fields(encoded(driver("journald"), b"")[0])[:-1]
    assert {(b"PRIORITY", b"6"), (b"SYSLOG_IDENTIFIER", b"web"), (b"IMAGE_NAME", b"a\nB=c")} < {
        *fields
    }


@pytest.mark.promise("log-forwarding")
@given(st.binary(max_size=200), st.integers(1, 80))
@example(b"x\n<0>forged\r<0>forged\0<0>forged", 1)
@example(b"\x01", LINE_BYTES_MAX)
def test_output_cannot_forge_syslog_messages(part: bytes, count: int) -> None:
    for message in encoded(driver(), part * count):
        assert re.fullmatch(rb"<30>Jan  \d \d\d:\d\d:00 web: [^\0-\x08\n-\x1f\x7f]+\n", message)
        assert len(message) <= SYSLOG_BYTES_MAX


@pytest.mark.parametrize(
    ("style", "pattern"),
    [
        ("rfc3164", rb"<131>Jan  \d \S{8} \S+ web: oh\n"),
        ("rfc5424", rb"<131>1 1970-01-02T00:00:00Z \S+ web - - - oh\n"),
        ("rfc5424micro", rb"<131>1 1970-01-02T00:00:00.000005Z \S+ web - - - oh\n"),
    ],
)
def test_syslog_message_has_the_selected_format(style: str, pattern: bytes) -> None:
    (message,) = encoded(driver(format=style, facility="local0"), b"oh\r\n", STDERR)
    assert re.fullmatch(pattern, message)


def test_rfc5424_app_name_is_the_end_of_a_long_tag() -> None:
    options = (("syslog-format", "rfc5424"), ("tag", "x" * 60 + "{{.Name}}"))
    (message,) = encoded(LogDriver("syslog", options=options), b"oh")
    assert message.split()[3] == b"web.1.t".rjust(48, b"x")


async def own_log(runtime: SupervisedRuntime, task: RunSpec, until: bytes) -> bytes:
    """Follow a task's log, and return it up to the first line that contains `until`."""
    found: list[bytes] = []
    async for line in each_line(runtime.logs(task.task_id, follow=True, tail=None, since_ns=0)):
        found.append(line.data)
        if until in line.data:
            return b"".join(found)
    raise AssertionError(found[-3:])


@pytest.mark.parametrize("kind", ["container", "host"])
async def test_lines_are_forwarded_and_kept(harness: Harness, kind: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as receiver:
        receiver.bind(("127.0.0.1", 0))
        receiver.settimeout(30)
        syslog = driver(address=f"udp://127.0.0.1:{receiver.getsockname()[1]}")
        assert await harness.run(kind, "echo a; printf b", log_driver=syslog) == "a\nb"
        assert [receiver.recv(999).partition(b" web: ")[2] for _ in "ab"] == [b"a\n", b"b\n"]


async def test_queued_lines_reach_a_receiver_that_starts_late(harness: Harness) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.settimeout(30)
        syslog = driver(address=f"tcp://localhost:{listener.getsockname()[1]}")
        task = await harness.start("host", "echo early; exec sleep 1000", log_driver=syslog)
        await own_log(harness.runtime, task, b"hivewire: failed to forward the log, retrying")
        listener.listen()
        with listener.accept()[0] as connection, connection.makefile("rb") as lines:
            assert any(line.endswith(b" web: early\n") for line in lines)
            await harness.runtime.remove(task.task_id)
            connection.settimeout(30)
            lines.read()  # the forwarder exits with its task


@pytest.mark.promise("log-forwarding")
async def test_stalled_receiver_does_not_block_the_task(harness: Harness, tmp_path: Path) -> None:
    count, text = 6000, "x" * 1000
    script = f"i=0; while [ $i -lt {count} ]; do echo '{text}\n{text}'; i=$((i+2)); done"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind(f"{tmp_path}/s")
        receiver.settimeout(30)
        syslog = driver(address=f"unixgram://{tmp_path}/s")
        task = await harness.start("host", f"{script}; echo end; exec sleep 999", log_driver=syslog)
        async with asyncio.timeout(60):
            assert (await own_log(harness.runtime, task, b"end")).count(text.encode()) == count
        received = 0
        while not (notice := re.search(rb"(\d+) lines were not", message := receiver.recv(9999))):
            received += b"hivewire:" not in message
    # On a slow host, the notice that the receiver has timed out is dropped and counted too.
    assert received + int(notice[1]) in (count + 1, count + 2)
    await own_log(harness.runtime, task, notice[0])


@pytest.mark.parametrize(("end", "is_partial"), [(b"\r", True), (b"\n", False)])
def test_journal_marks_the_parts_of_a_long_line(end: bytes, is_partial: bool) -> None:
    """Shippers join entries by this field of Docker's."""
    line = b"x" * (LINE_BYTES_MAX - 1) + end
    fields = dict(journal_fields(*encoded(driver("journald"), line)))
    assert fields.get(b"CONTAINER_PARTIAL_MESSAGE") == (b"true" if is_partial else None)
    assert fields[b"MESSAGE"] == line.removesuffix(b"\n")


def test_journal_entry_has_the_time_of_the_output() -> None:
    fields = dict(journal_fields(*encoded(driver("journald"), b"queued\n")))
    assert fields[b"SYSLOG_TIMESTAMP"] == b"1970-01-02T00:00:00.000005Z"
