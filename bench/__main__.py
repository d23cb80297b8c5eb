"""`python -m bench [NAME]`: one benchmark, or all."""

from __future__ import annotations

import importlib
import sys

from bench.reporting.output import machine, print_line
from bench.support.peers import PeerMissingError

NAMES = (
    "commits",
    "overlay",
    "vip",
    "ingress",
    "orchestration",
    "containers",
    "idle",
    "convergence",
    "detection",
    "detection_virtual",
    "failover",
    "gossip_idle",
    "gossip_share",
    "growth",
    "growth_reads",
    "joins",
    "lifeguard",
    "simulator",
    "wireguard",
    "https",
    "ui",
)
LONG_NAMES = ("churn",)
"""Benchmarks that run only when named."""


def main() -> int:
    """Run what was asked for and return the exit code."""
    names = sys.argv[1:] or list(NAMES)
    if unknown := set(names) - {*NAMES, *LONG_NAMES}:
        print_line(f"unknown: {', '.join(sorted(unknown))}; known: {', '.join(NAMES + LONG_NAMES)}")
        return 2
    print_line(f"machine: {machine()}")
    failed = 0
    for name in names:
        print_line(f"== {name}")
        try:
            importlib.import_module(f"bench.{name}").main()
        except PeerMissingError as error:
            print_line(f"cannot run: {error}")
            failed = 1
    return failed


if __name__ == "__main__":
    sys.exit(main())
