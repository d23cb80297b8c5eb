"""Runs benchmarks, then updates the results file and the manual's table and chart."""

import argparse
import subprocess
import sys

from bench.reporting import page, results
from bench.reporting.output import Measurement, parse, print_line

NAMES = (
    "swarm",
    "commits",
    "creations",
    "overlay",
    "policy",
    "ingress",
    "guest",
    "ipv6",
    "containers",
    "pull",
    "image_load",
    "image_transfer",
    "transfers",
    "export_pause",
    "logs",
    "idle",
    "cli",
    "deploy",
    "convergence",
    "detection",
    "detection_virtual",
    "failover",
    "floating",
    "gossip_idle",
    "gossip_share",
    "growth",
    "growth_reads",
    "joins",
    "lifeguard",
    "simulator",
    "wireguard",
    "https",
    "http_routing",
    "ui",
)
LONG_NAMES = ("churn", "fleet")
"""Benchmarks that run only when named."""


def main() -> int:
    """Run the benchmarks named on the command line, or all of `NAMES`; return the exit code."""
    known = ", ".join(NAMES + LONG_NAMES)
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"benchmark to run: {known}")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--no-save", action="store_true", help="print results, but change no files")
    mode.add_argument("--render", action="store_true", help="only regenerate the table and chart")
    arguments = parser.parse_args()
    if unknown := sorted(set(arguments.names) - {*NAMES, *LONG_NAMES}):
        parser.error(f"invalid benchmark {unknown[0]!r}: expected one of {known}")
    if arguments.render:
        page.write(results.load())
        return 0
    run = results.current_run()
    print_line(f"machine: {run.machine}")
    exit_code = 0
    for name in arguments.names or NAMES:
        print_line(f"== {name}")
        measured = _run(name)
        if measured is None:
            print_line(f"benchmark {name} failed: its previous results are kept")
            exit_code = 1
            continue
        latest = results.updated(results.load(), name, measured, run)
        if not arguments.no_save:
            results.save(latest)
            page.write(latest)
    return exit_code


def _run(name: str) -> dict[str, Measurement] | None:
    """Run a benchmark and echo its output. Return its measurements, or None if it fails.

    A separate process keeps its memory and garbage collector settings from affecting the next one.
    """
    command = (sys.executable, "-c", f"from bench.{name} import main; main()")
    lines: list[str] = []
    with subprocess.Popen(command, cwd=results.ROOT, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            print_line(line.rstrip("\n"))
            lines.append(line)
    return None if process.returncode else parse(lines)


if __name__ == "__main__":
    sys.exit(main())
