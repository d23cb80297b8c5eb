"""Started by `client`, isolated: standard input is the unix socket to serve.

Arguments: the descriptors of the tunnel and of the UDP socket, then where to import from. It leaves
its parent at once: whoever started it may end, and need not reap it.
"""

from __future__ import annotations

import os
import socket
import sys

if __name__ == "__main__":
    if os.fork():
        os._exit(0)
    tunnel, wire, *sys.path = sys.argv[1:]
    from dataplane.wireguard.process import run

    run(socket.socket(fileno=0), int(tunnel), socket.socket(fileno=int(wire)))
