"""Lets tasks of a node without root reach the machine's network: pasta(1), which outlives daemons.

Driven by `keep`. Level-triggered: where the device that pasta makes is missing, another is started.

Source: pasta(1).
"""

from __future__ import annotations

import asyncio
import logging
import socket
import subprocess
from pathlib import Path

from dataplane.kernel.netns import run_in_namespace

logger = logging.getLogger(__name__)

UPLINK = "uplink"
"""Device of pasta's in the node's network."""
POLL_S = 1.0
"""Between two looks whether it is there."""
RETRY_S = 30.0
"""Before the next attempt where one has failed: a machine may have no network for long."""
_DEFAULT_ROUTE = "00000000"
_MTU_MAX = 65520
"""Of pasta's."""


def open_first(node: Path) -> None:
    """Open the way out unless it is, before networks are made: they get its MTU.

    node: the node's network namespace.
    """
    if not is_open(node):
        _start_pasta(node)


async def keep(node: Path) -> None:
    """Open the way out again whenever it is gone, until cancelled; it goes on then."""
    was_open = is_open(node)
    while True:
        await asyncio.sleep(POLL_S if was_open else RETRY_S)
        if is_open(node):
            was_open = True
            continue
        if was_open:
            logger.warning("pasta has ended, starting another")
        was_open = await asyncio.to_thread(_start_pasta, node)


def is_open(node: Path) -> bool:
    """Return whether pasta serves the node."""
    try:
        run_in_namespace(node, lambda: socket.if_nametoindex(UPLINK))
    except OSError:
        return False
    return True


def _start_pasta(node: Path) -> bool:
    """Start pasta, by which tasks reach the machine's network, but nothing on the machine itself.

    Returns whether it serves.
    """
    nothing = (word for option in ("-t", "-u", "-T", "-U") for word in (option, "none"))
    command = ["pasta", "--quiet", "--config-net", "--no-map-gw", *nothing]
    command += ["--ns-ifname", UPLINK, "--mtu", str(_uplink_mtu()), "--netns", str(node)]
    try:
        started = subprocess.run(command, capture_output=True, text=True, check=False)
    except OSError as error:
        logger.warning("tasks cannot reach the network, will retry: error=%s", error)
        return False
    if started.returncode:
        stderr = " ".join(started.stderr.split())
        logger.warning("tasks cannot reach the network, will retry: pasta says: %s", stderr)
    return started.returncode == 0


def _uplink_mtu() -> int:
    """Return the MTU of the machine's default route (proc(5), /proc/net/route)."""
    for line in Path("/proc/net/route").read_text().splitlines()[1:]:
        device, destination, *_ = line.split()
        if destination == _DEFAULT_ROUTE:
            return min(_MTU_MAX, int(Path(f"/sys/class/net/{device}/mtu").read_text()))
    return _MTU_MAX
