"""Started by `keeper`, isolated and without site-packages: standard input is the socket to serve.

It leaves its parent at once: whoever started it may end, and need not reap it.
"""

from __future__ import annotations

import os
import socket
import sys

if __name__ == "__main__":
    if os.fork():
        os._exit(0)
    sys.path.insert(0, os.path.abspath(f"{__file__}/../../../.."))  # noqa: PTH100  (pathlib: 10 ms)
    from dataplane.dns.sidecar.process import run

    run(socket.socket(fileno=0))
