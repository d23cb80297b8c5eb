"""Terminals of tasks: they are in the /dev/pts of the task, so that its programs find them. Lean.

The command opens its terminal itself, once it is in the task's file system, and sends the other end
to whoever started it; containers get theirs from crun, which sends it in the same way.
"""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import termios

from cluster.linux import syscalls

TERMINAL, INPUT = "terminal", "input"
"""What a command can have as its standard streams (`Launch.console`), besides two outputs."""
_TIOCSPTLCK = 0x40045431
_TIOCGPTPEER = 0x5441
"""Linux's ioctl_tty(2); Python has no names for them."""
_SIZE = struct.Struct("HHHH")
"""struct winsize; the last two are pixels, which nobody knows."""


def take(channel: int) -> None:
    """Make a new terminal this session's, and its standard streams; `channel` gets the other end.

    channel: a socket; it is closed.
    """
    # The task can replace /dev/ptmx, but neither the mount point /dev/pts nor its contents.
    ours = syscalls.open_without_links("/dev/pts/ptmx", os.O_RDWR | os.O_NOCTTY)
    fcntl.ioctl(ours, _TIOCSPTLCK, struct.pack("i", 0))
    theirs = fcntl.ioctl(ours, _TIOCGPTPEER, os.O_RDWR | os.O_NOCTTY)
    fcntl.ioctl(theirs, termios.TIOCSCTTY, 0)
    with socket.socket(fileno=os.dup(channel)) as receiver:
        socket.send_fds(receiver, [b"\0"], [ours])
    os.close(ours)
    for number in (0, 1, 2):
        os.dup2(theirs, number)
    if theirs > 2:  # noqa: PLR2004  (else it is one of them)
        os.close(theirs)


def receive(channel: socket.socket) -> int:
    """Return the end of a terminal that was sent on `channel`; -1: none was."""
    _, descriptors, _, _ = socket.recv_fds(channel, 4096, 1)
    return descriptors[0] if descriptors else -1


def resize(terminal: int, rows: int, columns: int) -> None:
    """Set a terminal's size; its programs get a SIGWINCH."""
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, _SIZE.pack(rows, columns, 0, 0))
