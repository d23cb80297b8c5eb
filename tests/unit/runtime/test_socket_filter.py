"""The seccomp filter denies AF_ALG (CVE-2026-31431) and AF_VSOCK."""

from __future__ import annotations

import errno
import socket
import subprocess
import sys
from pathlib import Path

OPEN_SOCKETS = """
import ctypes, socket, sys
from cluster.linux import syscalls
from cluster.runtime.seccomp import LIBRARY, compile_filter
number = ctypes.CDLL(LIBRARY).seccomp_syscall_resolve_name(b"socket")
libc = ctypes.CDLL(None, use_errno=True)
syscalls.set_no_new_privileges()
syscalls.load_seccomp_filter(compile_filter(()))
for family in map(int, sys.argv[1:]):
    result = libc.syscall(*map(ctypes.c_long, (number, family, socket.SOCK_SEQPACKET, 0)))
    print(ctypes.get_errno() if result < 0 else 0)
"""
AF_ALG, AF_VSOCK = 38, 40


def test_socket_family_is_denied_when_high_bits_are_set() -> None:
    families = (socket.AF_UNIX, AF_ALG, AF_VSOCK, 1 << 32 | AF_ALG, 1 << 32 | AF_VSOCK)
    command = [sys.executable, "-c", OPEN_SOCKETS, *map(str, families)]
    output = subprocess.check_output(command, cwd=Path(__file__).parents[3])
    assert list(map(int, output.split())) == [0, *[errno.EPERM] * 4]
