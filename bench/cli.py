"""Time of `hivewire service ls`, from the start of the process to its exit.

The command lists three services of a single-node local cluster. Piped output and terminal output
are measured separately, because they use different table renderers. Each result is a median.

The wall time is compared with that of Docker's client, and the CPU time with that of an earlier
release. The three clients take turns, and use the same daemon.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from bench.reporting.output import ratio
from bench.support.baseline import baseline_code
from bench.support.peers import require_program
from bench.support.services import start_service
from deploy.demo.api import Api
from tests.e2e.lab import local_cluster, short_directory
from tests.support.previous_release import CHECKOUT

RUNS = 21
SERVICES = 3
HIVEWIRE = str(Path(sys.executable).with_name("hivewire"))


def main() -> None:
    """Print the median times with piped output and on a terminal."""
    require_program("docker")
    with baseline_code() as code, local_cluster(short_directory(), 1, 0) as layout:
        api = Api(layout.socket(layout.nodes[0]))
        api.call("POST", "/networks/create", {"Name": "bench", "Driver": "overlay"})
        for number in range(SERVICES):
            start_service(api, f"service{number}", 1, "host", ("sleep", "1000"))
        arguments = ("-H", api.address, "service", "ls")
        commands = {
            "ours": ("env", f"PYTHONPATH={CHECKOUT}", HIVEWIRE, *arguments),
            "baseline": ("env", f"PYTHONPATH={code}", HIVEWIRE, *arguments),
            "docker": ("env", "docker", *arguments),
        }
        _compare("cli_terminal", commands, is_terminal=True)
        _compare("cli_piped", commands, is_terminal=False)


def _compare(metric: str, commands: Mapping[str, Sequence[str]], *, is_terminal: bool) -> None:
    wall_ms: dict[str, list[float]] = {name: [] for name in commands}
    cpu_ms: dict[str, list[float]] = {name: [] for name in commands}
    for _ in range(RUNS):
        for name, command in commands.items():
            began, used_s = time.perf_counter(), _children_cpu_s()
            _run(command, is_terminal=is_terminal)
            wall_ms[name].append((time.perf_counter() - began) * 1000)
            cpu_ms[name].append((_children_cpu_s() - used_s) * 1000)
    ratio(f"{metric}_ms", median(wall_ms["ours"]), median(wall_ms["docker"]))
    ratio(f"{metric}_cpu_ms", median(cpu_ms["ours"]), median(cpu_ms["baseline"]))


def _run(command: Sequence[str], *, is_terminal: bool) -> None:
    environment = {**os.environ, "TERM": "xterm-256color"}
    # The output fits in the kernel's buffer, so it does not have to be read.
    reader, writer = os.openpty() if is_terminal else os.pipe()
    try:
        subprocess.run(command, env=environment, stdout=writer, check=True)
    finally:
        os.close(reader)
        os.close(writer)


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
