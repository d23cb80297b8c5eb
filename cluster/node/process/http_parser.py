"""Corrects aiohttp's Python parsers of chunked bodies and of WebSocket frames.

In aiohttp 3.14, a request to pause stays set if the buffer fills up with the end of a chunk. After
the reader has emptied the buffer, the parser therefore sets the next input aside, and nothing
resumes it. If that input was the last, the reader waits forever.

aiohttp also accepts any number of empty fragments of a WebSocket message. No limit on messages
would count them, although they occupy the event loop. Nodes never fragment a message.
"""

from typing import Any

from aiohttp import WebSocketError, WSCloseCode, WSMsgType, http_parser
from aiohttp._websocket.reader_py import WebSocketReader

_handle_frame = vars(WebSocketReader)["_handle_frame"]


class _PayloadParser(http_parser.HttpPayloadParser):
    def feed_data(self, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401  (passed through)
        self._paused = False  # a buffer that is still full sets it again
        return super().feed_data(*args, **kwargs)


def _handle_whole_message(
    reader: WebSocketReader, is_final: bool, opcode: int, *frame: object
) -> None:
    # For a control frame, `is_final` is that of the last data frame, and false before the first.
    if not is_final and opcode < WSMsgType.CLOSE:
        raise WebSocketError(WSCloseCode.PROTOCOL_ERROR, "fragmented WebSocket message")
    _handle_frame(reader, is_final, opcode, *frame)


def patch_parsers() -> None:
    """Make all HTTP servers and clients of this process use the corrected parsers."""
    setattr(WebSocketReader, "_handle_frame", _handle_whole_message)  # noqa: B010  (a method)
    setattr(http_parser, "HttpPayloadParser", _PayloadParser)  # noqa: B010  (it names a type)
