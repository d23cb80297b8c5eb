"""A lab node process, which enters its namespace and applies the plans read from standard input.

Usage: python -m tests.netns.node NAMESPACE RUN_DIRECTORY [bare-kernel]
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import sys
from pathlib import Path

import msgspec

from dataplane.driver import DriverError
from dataplane.kernel.driver import KernelDriver
from dataplane.kernel.netns import CLONE_NEWNET, open_namespace
from dataplane.kernel.rules.ingress_rules import MINIMAL_FEATURES, KernelFeatures
from tests.netns.wire import NodeReply, decode_plan


async def serve(run_directory: Path, options: list[str]) -> None:
    driver = KernelDriver(
        run_directory, kernel=MINIMAL_FEATURES if "bare-kernel" in options else KernelFeatures()
    )
    async with asyncio.TaskGroup() as group:
        running = group.create_task(driver.run())
        await answer(driver)
        running.cancel()


async def answer(driver: KernelDriver) -> None:
    """Handle one request per input line until end of file: a plan, `invalidate` or `status`."""
    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        reply = NodeReply()
        try:
            if line == b"invalidate\n":
                await driver.invalidate()
            elif line != b"status\n":
                outcome = await driver.apply(decode_plan(line))
                reply.broken, reply.leftovers = dict(outcome.broken), outcome.leftovers
        except DriverError as error:
            reply.error = str(error)
        reply.operations = driver.stats().operations
        reply.flushed_flows = driver.stats().flushed_flows
        reply.tunnel_key = driver.tunnel_key
        reply.ms = driver.stats().last_apply_ms
        sys.stdout.buffer.write(msgspec.json.encode(reply) + b"\n")
        sys.stdout.buffer.flush()


def main() -> None:
    namespace, run_directory = map(Path, sys.argv[1:3])
    descriptor = open_namespace(namespace)
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "setns", str(namespace))
    os.close(descriptor)
    asyncio.run(serve(run_directory, sys.argv[3:]))


if __name__ == "__main__":
    main()
