"""Responds to log requests from managers of 0.2.0 during a rolling upgrade.

Those managers request logs over sessions, whereas later releases use the reverse tunnel
(`cluster.api.swarm.node_logs`). They do not display errors, so each requested log is replaced with
one line that explains why it is missing. Remove this module when support for 0.2.0 ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from cluster.dispatch.channel import Channel, ChannelClosedError, CloseCode
from cluster.dispatch.messages import LogData, LogEnd, LogRecord, LogRequest, MalformedMessageError
from cluster.dispatch.requests import LogPage, LogQuery, decode_untrusted, encode_body
from cluster.model.ids import TaskId
from cluster.model.logs import LogStream

NOTICE = "logs are unavailable here during the upgrade: request them from an upgraded manager"
QUERY_TIMEOUT_S = 10.0


async def reject_log_request(
    request: LogRequest, send: Callable[[LogData | LogEnd], Awaitable[None]]
) -> None:
    """Reply to a version 0.2.0 manager's request for task logs that the logs are unavailable.

    The reply is a single log line that advises using an upgraded manager, followed by the end
    marker.
    """
    await send(LogData(request.request, (_notice(request.task),)))
    await send(LogEnd(request.request, NOTICE))


async def reject_log_query(channel: Channel, is_reached_here: Callable[[TaskId], bool]) -> None:
    """Reply to a version 0.2.0 manager's log query that the logs are unavailable, and disconnect.

    Args:
        channel: The WebSocket on which the query arrives.
        is_reached_here: Returns whether a task's node is connected to this manager. Only such tasks
            get a reply.
    """
    try:
        async with asyncio.timeout(QUERY_TIMEOUT_S):
            query = decode_untrusted(await channel.receive(), LogQuery)
            for task in filter(is_reached_here, query.tasks):
                await channel.send(encode_body(LogPage((_notice(task),))))
    except (ChannelClosedError, TimeoutError):
        pass
    except MalformedMessageError as error:
        await channel.close(CloseCode.MALFORMED, str(error))
    await channel.close(CloseCode.NORMAL, "")


def _notice(task: TaskId) -> LogRecord:
    return LogRecord(task, LogStream.STDERR, 0, f"hivewire: {NOTICE}\n".encode())
