"""Compares the CPU time of two commands, including their clients and all processes of the nodes."""

import resource
import statistics
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass

from bench.reporting.output import print_line, ratio
from bench.support.processes import cpu_by_namespace_s, pid_namespace
from tests.support.clusters.base import run
from tests.system.applications.lab import Node

ROUNDS = 5


@dataclass(frozen=True, slots=True)
class Command:
    """One side of a comparison."""

    script: str
    """Runs in bash, in an empty directory."""
    nodes: Sequence[Node]
    """The nodes whose CPU time counts."""
    undo: str = "true"
    """A script that runs after each round, and is not measured."""


def compare_cpu(metric: str, ours: Command, baseline: Command) -> None:
    """Run two commands in turn, and print the ratio of their median CPU times in milliseconds."""
    rounds = [(_cost_ms("hivewire", ours), _cost_ms("baseline", baseline)) for _ in range(ROUNDS)]
    ratio(metric, *map(statistics.median, zip(*rounds, strict=True)))


def _cost_ms(side: str, command: Command) -> float:
    for node in command.nodes:
        node.sync()  # the previous round's writes must not count
    with tempfile.TemporaryDirectory() as directory:
        before = _cpu_s(command.nodes)
        run("env", "--chdir", directory, "bash", "-o", "pipefail", "-c", command.script)
        used = {name: 1000 * (it - before[name]) for name, it in _cpu_s(command.nodes).items()}
    run("bash", "-c", command.undo)
    print_line(f"{side}: " + ", ".join(f"{name} {it:.0f} ms" for name, it in used.items()))
    return sum(used.values())


def _cpu_s(nodes: Sequence[Node]) -> dict[str, float]:
    """Return the CPU time so far of the clients and of each node."""
    clients, by_namespace = resource.getrusage(resource.RUSAGE_CHILDREN), cpu_by_namespace_s()
    return {
        "client": clients.ru_utime + clients.ru_stime,
        **{node.name: by_namespace[pid_namespace(node.pid)] for node in nodes},
    }
