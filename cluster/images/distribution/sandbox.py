"""Helper process that runs the registry `client` without access to the node.

It is PID 1 of new PID and IPC namespaces, so every process in the sandbox ends with it. It ends
when the daemon closes its socket, or dies. The root directory is read-only, and contains only
copies of the resolver's configuration.

The client has no capabilities, limited memory and a seccomp filter. It runs as `USER_ID`, except on
a rootless node without subordinate IDs, where the daemon's user is the only one.
"""

import asyncio
import concurrent.futures.thread  # noqa: F401  (asyncio would load it after the confinement)
import contextlib
import ctypes
import encodings.idna  # noqa: F401  (the same for getaddrinfo)
import errno
import os
import re
import resource
import select
import socket
import sys
from pathlib import Path

import msgspec

from cluster.images.distribution.client import Client
from cluster.images.distribution.messages import Settings
from cluster.linux import syscalls
from cluster.linux.allowed_calls import program_filter
from cluster.linux.confinement import confine, helper_command, image_root
from cluster.linux.user_namespace import user_namespace

USER_ID = 65533
"""A user and group ID that distributions reserve and do not assign.

It is not `nobody`, because any process with the same IDs could send signals to the client.
"""
_CAP_SETGID_AND_SETUID = 0b11 << 6
_RESOLVER_FILES = ("resolv.conf", "hosts", "nsswitch.conf", "host.conf", "gai.conf")
_ROOT = Path("/proc")
"""Mount point of the new root. It always exists, and hides nothing that the sandbox needs."""


def command() -> tuple[str, ...]:
    """Return the command of a sandbox. This can block.

    Its standard input is a file with the `Settings`, and its standard output a socket to the
    daemon. To stop it, kill its process group.
    """
    helper = helper_command(__name__)
    # The relay of a local cluster is the only caller that can be outside a user namespace.
    return ("unshare", *user_namespace(), "--pid", "--ipc", "--kill-child", "--", *helper)


def main() -> None:
    """Serve the daemon's calls."""
    client = Client(msgspec.msgpack.decode(sys.stdin.buffer.read(), type=Settings))
    seccomp = program_filter()
    _load_name_services()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    # Each thread of the resolver reserves far more address space than it uses.
    confine(_enter, _CAP_SETGID_AND_SETUID, client.files.values(), resource.RLIMIT_DATA)
    # This process keeps its user, because a change would cancel `--kill-child`.
    if (child := os.fork()) == 0:
        _drop_privileges()
        loop = asyncio.new_event_loop()  # it needs a pair of Unix sockets
        syscalls.load_seccomp_filter(seccomp)
        with contextlib.suppress(EOFError, ConnectionError):
            loop.run_until_complete(client.serve(socket.socket(fileno=sys.stdout.fileno())))
    else:
        poll = select.poll()
        poll.register(syscalls.pidfd_open(child), select.POLLIN)
        poll.register(sys.stdout, 0)  # reports only that the daemon has closed it
        poll.poll()
    os._exit(0)


def _load_name_services() -> None:
    """Load the host's NSS modules, which the C library would not find in the new root."""
    with contextlib.suppress(FileNotFoundError):
        sources = re.findall(r"(?m)^hosts:(.*)", Path("/etc/nsswitch.conf").read_text())
        for name in filter(str.isidentifier, " ".join(sources).split()):
            with contextlib.suppress(OSError):
                ctypes.CDLL(f"libnss_{name}.so.2")


def _enter() -> None:
    os.umask(0o022)
    syscalls.unshare(syscalls.CLONE_NEWNS)
    syscalls.mount("none", "/", "", syscalls.MS_REC | syscalls.MS_PRIVATE)
    syscalls.mount("tmpfs", str(_ROOT), "tmpfs", 0, "mode=755")
    (_ROOT / "etc").mkdir()
    for name in _RESOLVER_FILES:
        with contextlib.suppress(FileNotFoundError, PermissionError):
            (_ROOT / "etc" / name).write_bytes(Path("/etc", name).read_bytes())
    image_root(str(_ROOT), is_read_only=True)()


def _drop_privileges() -> None:
    with contextlib.suppress(PermissionError):  # a user namespace can forbid it
        os.setgroups([])
    try:
        os.setgid(USER_ID)
        os.setuid(USER_ID)
    except OSError as error:
        if error.errno != errno.EINVAL:  # the ID is not mapped
            raise
    syscalls.set_capabilities(0)
