"""Shortening and rate limiting of the HTTP servers' log records."""

import asyncio
import logging
from collections.abc import Callable, Generator
from contextvars import Context

import pytest
from aiohttp import web
from aiohttp.http_exceptions import BadStatusLine

from cluster.aio.request_shares import CLIENT
from cluster.node.process import http_log

LOGGER = logging.getLogger("aiohttp.server")


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> Generator[pytest.LogCaptureFixture]:
    loggers = [LOGGER, *logging.getLogger().handlers]
    before = [list(logger.filters) for logger in loggers]
    http_log.install_filters()
    yield caplog
    for logger, filters in zip(loggers, before, strict=True):
        logger.filters[:] = filters


def test_a_malformed_request_is_one_line_and_a_bug_keeps_its_traceback(
    caplog: pytest.LogCaptureFixture,
) -> None:
    for error in (BadStatusLine("GET %s\x00"), ValueError("ours")):
        try:
            raise error  # noqa: TRY301 - `exception` needs an active exception
        except Exception:
            LOGGER.exception("Error handling request from %s", "192.0.2.1")
    malformed, bug = caplog.records
    assert malformed.exc_info is None
    assert malformed.levelno == logging.INFO
    assert malformed.getMessage().startswith("malformed request rejected: reason=")
    assert "\n" not in malformed.getMessage()
    assert bug.exc_info is not None


def on_behalf_of(client: str, function: Callable[..., object], *arguments: object) -> object:
    context = Context()
    context.run(CLIENT.set, client)
    return context.run(function, *arguments)


@pytest.mark.promise("daemon-shares")
@pytest.mark.parametrize("level", [logging.INFO, logging.ERROR])
def test_client_that_floods_any_logger_loses_only_its_own_lines(
    caplog: pytest.LogCaptureFixture, level: int
) -> None:
    caplog.set_level(logging.INFO)
    log = logging.getLogger("cluster.api.http.access").log
    for client in [*["greedy"] * 1000, "modest", ""]:
        on_behalf_of(client, log, level, "user=%s path=%r", client, "x" * 10_000)
    *flood, modest, own = caplog.messages
    assert len(flood) < 2 * http_log.CLIENT_LINES
    assert max(map(len, flood)) < 2 * http_log.ARGUMENT_CHARS_MAX
    assert modest.startswith("user=modest")
    assert len(own) > 10_000


@pytest.mark.promise("daemon-shares")
def test_flood_of_rejected_requests_hides_no_audit_line(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    for number in range(10 * http_log.CLIENT_LINES):
        client = str(number // http_log.CLIENT_LINES)
        on_behalf_of(client, logging.getLogger("cluster.dispatch.handlers").info, "rejected")
    on_behalf_of("0", logging.getLogger("cluster.dispatch.admission").info, "node joined")
    assert caplog.messages[-1].startswith("node joined")


def test_info_records_are_rate_limited() -> None:
    now = 0.0
    lines = http_log.RateLimitedLog(lambda: now)

    def passes(level: int) -> str | None:
        message, address = "refused: address=%s", "192.0.2.1"
        record = logging.LogRecord(LOGGER.name, level, "", 0, message, (address,), None)
        return record.getMessage() if lines.filter(record) else None

    found = [on_behalf_of(str(number), passes, logging.INFO) for number in range(2000)]
    assert sum(it is not None for it in found) == http_log.LINES
    assert passes(logging.WARNING) == "refused: address=192.0.2.1"
    now = 1.0
    assert passes(logging.INFO) == f"refused: address=192.0.2.1 suppressed={2000 - 500}"


async def test_client_disconnect_is_logged_as_one_line(caplog: pytest.LogCaptureFixture) -> None:
    has_come, is_over = asyncio.Event(), asyncio.Event()

    async def late(request: web.Request) -> web.StreamResponse:
        has_come.set()
        while request.transport is not None:
            await asyncio.sleep(0)
        is_over.set()
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        return socket

    app = web.Application()
    app.router.add_get("/", late)
    runner = web.AppRunner(app)
    try:
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        _, writer = await asyncio.open_connection(*runner.addresses[0][:2])
        headers = ("Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13")
        key = "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=="
        writer.write("\r\n".join(("GET / HTTP/1.1", "Host: x", *headers, key, "", "")).encode())
        await has_come.wait()
        writer.transport.abort()
        await is_over.wait()
    finally:
        await runner.cleanup()
    (line,) = [record for record in caplog.records if record.name == LOGGER.name]
    assert line.exc_info is None
    assert line.levelno == logging.INFO
    assert line.getMessage().startswith("client disconnected before the response: reason=")
