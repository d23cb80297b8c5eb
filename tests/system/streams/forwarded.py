"""Prints the response of a task's port, through `hivewire port-forward SERVICE :PORT`."""

import shutil
import socket
import subprocess
import sys

with subprocess.Popen(["hivewire", "port-forward", *sys.argv[1:]], stdout=subprocess.PIPE) as cli:
    try:
        assert cli.stdout
        port = int(cli.stdout.readline().split()[2].rpartition(b":")[2])
        with socket.create_connection(("127.0.0.1", port)) as connection:
            shutil.copyfileobj(connection.makefile("rb"), sys.stdout.buffer)
    finally:
        cli.kill()
