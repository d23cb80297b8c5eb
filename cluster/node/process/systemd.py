"""Tells systemd when this daemon serves (sd_notify(3)); its unit has `Type=notify`."""

from __future__ import annotations

import os
import socket

_VARIABLE = "NOTIFY_SOCKET"


def notify_ready() -> None:
    """Say that the API answers, if whoever started this daemon waits for that.

    Nothing that is started later gets the variable: a task could speak for the daemon.

    Raises:
        OSError: nobody takes it.
    """
    path = os.environ.pop(_VARIABLE, "")
    if not path:
        return
    if path.startswith("@"):  # an abstract socket (unix(7))
        path = f"\0{path[1:]}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.connect(path)
        channel.sendall(b"READY=1")
