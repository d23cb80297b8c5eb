"""Registry clients whose replies a test writes, or changes as a compromised client could."""

from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager

from cluster.images.distribution import channel
from cluster.images.distribution.channel import Channel
from cluster.images.distribution.messages import Call, Cause, Data, Failure, Reply, Target
from cluster.images.registry import Registry

type Script = Callable[[Target, Call], AsyncGenerator[Reply]]

FAILURES = {
    "toomanyrequests": Cause.LIMITED,
    "unauthorized": Cause.UNAUTHORIZED,
    "denied": Cause.DENIED,
    "manifest unknown": Cause.NOT_FOUND,
}


def failure(text: str) -> Failure:
    """Return the failure for a registry's message, such as `denied: not yours`."""
    return Failure(FAILURES.get(text.partition(":")[0], Cause.OTHER), text)


class _Scripted:
    def __init__(self, script: Script, target: Target) -> None:
        self._script = script
        self._target = target
        self.calls: list[AsyncGenerator[Reply]] = []

    def send(self, call: Call) -> None:
        self.calls.append(self._script(self._target, call))

    async def receive(self) -> Reply:
        return await anext(self.calls[-1])


def scripted(script: Script) -> Registry:
    """Return a registry whose client answers each call with the replies of `script`."""

    @asynccontextmanager
    async def connect(target: Target) -> AsyncGenerator[Channel]:
        client = _Scripted(script, target)
        try:
            yield client
        finally:
            for replies in client.calls:
                await replies.aclose()

    return Registry(connect)


def tampered(change: Callable[[Call, Reply], AsyncIterator[Reply]]) -> Registry:
    """Return a registry with the real client, each of whose replies passes through `change`."""

    @asynccontextmanager
    async def connect(target: Target) -> AsyncGenerator[Channel]:
        async def script(_target: Target, call: Call) -> AsyncGenerator[Reply]:
            real.send(call)
            reply: Reply = Data("")
            while isinstance(reply, Data):
                reply = await real.receive()
                async with aclosing(change(call, reply)) as replies:
                    async for changed in replies:
                        yield changed

        async with channel.connect(target) as real, scripted(script)._connect(target) as client:
            yield client

    return Registry(connect)
