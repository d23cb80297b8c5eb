"""Publishes ports, and checks which clients they answer."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

from click.testing import CliRunner

from cluster.cli.root import main
from tests.e2e import lab, port_probe
from tests.support.deadlines import PROMPT_S

Request = tuple[str, str, str, int]
"""Protocol or HTTPS hostname, source, destination and port."""
PROTOCOLS = ("tcp", "udp")


def run_in(pid: int, *command: str) -> str:
    enter = ["nsenter", f"--target={pid}", *lab.namespaces()]
    return subprocess.run([*enter, *command], capture_output=True, text=True, check=True).stdout


def add_addresses(pid: int, beside: str, addresses: Iterable[str]) -> None:
    device = run_in(pid, "ip", "-brief", "address", "show", "to", beside).split()[0].split("@")[0]
    script = [f"echo 0 >/proc/sys/net/ipv6/conf/{device}/disable_ipv6"]
    for address in addresses:
        suffix = "/64 nodad" if ":" in address else "/24"
        script.append(f"ip address add {address}{suffix} dev {device}")
    run_in(pid, "sh", "-ec", "\n".join(script))


def hivewire_at(socket: Path, *arguments: str) -> str:
    host = f"unix://{socket}"
    result = CliRunner().invoke(main, ["--host", host, *arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def publish(*ports: str) -> list[str]:
    return [f"--publish={port}/{protocol}" for port in ports for protocol in PROTOCOLS]


def expect(pid: int, requests: list[Request], is_admitted: Callable[[str, str, int], bool]) -> None:
    """Wait until exactly the admitted (source, destination, port) are answered in a namespace."""
    wrong: list[Request] = []

    def matches() -> bool:
        seen = json.loads(
            run_in(pid, sys.executable, "-I", "-S", port_probe.__file__, json.dumps(requests))
        )
        pairs = zip(requests, seen, strict=True)
        wrong[:] = [it for it, client in pairs if bool(client) != is_admitted(*it[1:])]
        return not wrong

    try:
        lab.wait_until("exactly the admitted clients are answered", matches, seconds=PROMPT_S)
    finally:
        assert not wrong
