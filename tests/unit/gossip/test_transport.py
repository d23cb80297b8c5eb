"""The gossip transport yields to the event loop between stream frames."""

from __future__ import annotations

import asyncio
from pathlib import Path

from gossip.messages import Delta
from gossip.packets import encode, pack
from gossip.transport import Sockets, Transport
from gossip.views import Event, RecordsChanged
from tests.unit.gossip.insider import Insider
from tests.unit.gossip.pair import make_protocol
from tests.unit.gossip.peers import LOOPBACK, A, Z, contexts_of, send_stream

_FRAMES = 20


async def test_transport_yields_to_event_loop_between_frames(tmp_path: Path) -> None:
    """This holds even if many frames arrive at once."""
    turn = 0
    turns: list[int] = []

    def take(event: Event) -> None:
        if isinstance(event, RecordsChanged):
            turns.append(turn)

    protocol, z = make_protocol("a", "z"), Insider()
    z.join(protocol)
    protocol.events()
    sockets = Sockets(LOOPBACK)
    contexts = contexts_of(tmp_path, A)
    transport = Transport(
        protocol,
        sockets,
        clock=lambda: 1.0,
        wall=lambda: 1.0,
        on_event=take,
        server_ssl=lambda: contexts.gossip_server,
        client_ssl=lambda: contexts.gossip_client,
        node_of_untrusted=lambda _: "z",
    )
    updates = [z.write(f"k{number}", number) for number in range(1, _FRAMES + 1)]
    frames = [
        pack([encode(Delta(u.scope, u.owner, u.stamp, 0, u.record.version, 0, (u.record,)))])
        for u in updates
    ]
    async with asyncio.timeout(10), asyncio.TaskGroup() as group:
        serving = group.create_task(transport.run())
        data = b"".join(len(frame).to_bytes(4, "big") + frame for frame in frames)
        context = contexts_of(tmp_path, Z).gossip_client
        group.create_task(send_stream(("127.0.0.1", sockets.port), data, context=context))
        while len(turns) < _FRAMES:
            turn += 1
            await asyncio.sleep(0)
        serving.cancel()
    sockets.close()

    assert len(set(turns)) == _FRAMES
