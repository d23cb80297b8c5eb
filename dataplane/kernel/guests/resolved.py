"""Points systemd-resolved at the name server of a network that the host is attached to.

Only names such as `web.shop.hivewire.internal` are routed there. It is not a search domain, because
any worker can name a container, and must not decide where `ssh db` leads. The setting belongs to
the interface, so it disappears with it.

Source: resolvectl(1); systemd-resolved.service(8), "Protocols and Routing".
"""

import logging
import shutil
import socket
import struct
import subprocess
from pathlib import Path

from dataplane.dns.zone import SEARCH_DOMAIN
from dataplane.guests import GuestState

logger = logging.getLogger(__name__)

TIMEOUT_S = 2.0
_SOCKET = "/run/systemd/resolve/io.systemd.Resolve"
_CREDENTIALS = struct.Struct("3i")


def route_queries(interface: str, state: GuestState) -> None:
    """Configure systemd-resolved if it runs in this namespace. A failure is only logged."""
    program = shutil.which("resolvectl")
    if program is None or not _is_running_here():
        return
    # The server comes last. A link that has no routing domain yet would receive all queries.
    domain = f"~{state.domain}.{SEARCH_DOMAIN}"
    settings = (
        ("default-route", "no"),
        # The link would inherit these from resolved.conf, and the server supports neither.
        ("dnsovertls", "no"),
        ("dnssec", "no"),
        ("domain", domain),
        ("dns", state.gateway),
    )
    try:
        for verb, value in settings:
            command = [program, verb, interface, str(value)]
            subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT_S)
    except (OSError, subprocess.SubprocessError) as error:
        logger.warning(
            "failed to configure systemd-resolved: interface=%s error=%s", interface, error
        )


def _is_running_here() -> bool:
    """Return whether systemd-resolved runs in the calling thread's network namespace.

    In another namespace, it would apply the settings to an unrelated interface with the same index.
    """
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(TIMEOUT_S)
            connection.connect(_SOCKET)
            peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        pid, _, _ = _CREDENTIALS.unpack(peer)
        return Path(f"/proc/{pid}/ns/net").samefile("/proc/thread-self/ns/net")
    except OSError:
        return False
