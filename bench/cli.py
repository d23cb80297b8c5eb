"""Wall time of `hivewire service ls`, from the start of the process to its exit.

The command lists three services of a single-node local cluster. Piped output and terminal output
are measured separately, because they use different table renderers. Each result is a median.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from bench.orchestration import start_service
from bench.reporting.output import print_line, value
from deploy.demo.api import Api
from tests.e2e.lab import local_cluster, short_directory

RUNS = 21
SERVICES = 3
COMMAND = (str(Path(sys.executable).with_name("hivewire")), "service", "ls")


def main() -> None:
    """Print the median wall time with piped output and on a terminal."""
    with local_cluster(short_directory(), 1, 0) as layout:
        api = Api(layout.socket(layout.nodes[0]))
        api.call("POST", "/networks/create", {"Name": "bench", "Driver": "overlay"})
        for number in range(SERVICES):
            start_service(api, f"service{number}", 1, "host", ("sleep", "1000"))
        environment = {**os.environ, "HIVEWIRE_HOST": api.address, "TERM": "xterm-256color"}
        for output in ("piped", "terminal"):
            times_ms = [_run_ms(environment, is_terminal=output == "terminal") for _ in range(RUNS)]
            print_line(f"{output}: {min(times_ms):.0f} to {max(times_ms):.0f} ms in {RUNS} runs")
            value(f"cli_service_ls_{output}_ms", statistics.median(times_ms))


def _run_ms(environment: Mapping[str, str], *, is_terminal: bool) -> float:
    # The output fits in the kernel's buffer, so it does not have to be read.
    reader, writer = os.openpty() if is_terminal else os.pipe()
    try:
        began = time.perf_counter()
        subprocess.run(COMMAND, env=environment, stdout=writer, check=True)
        return (time.perf_counter() - began) * 1000
    finally:
        os.close(reader)
        os.close(writer)
