"""Entry point of every sidecar, run as a script by `spawn.start_sidecar`.

Standard input is the listening control socket. The arguments are the sidecar's package, the
directories to import from, and the arguments for `run` in the package's `process` module.

The process forks immediately, so that the daemon does not have to reap it.
"""

from __future__ import annotations

import importlib
import os
import socket
import sys

if __name__ == "__main__":
    if os.fork():
        os._exit(0)
    package, import_path, *arguments = sys.argv[1:]
    sys.path += import_path.split(os.pathsep)
    importlib.import_module(f"{package}.process").run(socket.socket(fileno=0), arguments)
