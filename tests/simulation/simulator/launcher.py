"""Runs each simulation in a new process, so that nothing but its seed determines it.

A fork server imports the daemon once, with a fixed hash seed. It reads a `Request` per line, and
writes a `Result` per line.
"""

from __future__ import annotations

import atexit
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from tests.simulation.simulator.world import World

CHECKOUT = Path(__file__).parents[3]
RANDOM_FAULTS = "tests.simulation.simulator.random_faults.scenario:run"
BRIEF = f"{RANDOM_FAULTS}_briefly"


class Request(msgspec.Struct):
    scenario: str
    """`module:function`"""
    seed: int
    is_verbose: bool = False

    @property
    def command(self) -> str:
        """The command that replays the run."""
        suffix = "" if self.scenario == RANDOM_FAULTS else f" SCENARIO={self.scenario}"
        return f"make simulate SEED={self.seed}{suffix}"


class Result(msgspec.Struct):
    failure: str
    """A traceback, or "" if the run passed."""
    digest: str = ""
    timeline: str = ""
    simulated_s: float = 0.0
    cpu_s: float = 0.0


class Launcher:
    """A client of one fork server."""

    def __init__(self) -> None:
        self._server: subprocess.Popen[bytes] | None = None
        atexit.register(self.close)

    def run(self, request: Request) -> Result:
        server = self._server = self._server or subprocess.Popen(
            [sys.executable, "-m", "tests.simulation.simulator.fork_server"],
            cwd=CHECKOUT,
            env={"PYTHONHASHSEED": "0", "PYTHONUTF8": "1", "TMPDIR": os.environ.get("TMPDIR", "")},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,
        )
        assert server.stdin is not None
        assert server.stdout is not None
        try:
            server.stdin.write(msgspec.json.encode(request) + b"\n")
            server.stdin.flush()
            return msgspec.json.decode(server.stdout.readline(), type=Result)
        except BaseException:  # the next request must not get this one's result
            self.close()
            raise

    def close(self) -> None:
        if self._server is not None:
            os.killpg(self._server.pid, signal.SIGTERM)
            self._server.communicate()
            self._server = None


_shared = Launcher()


def simulate(scenario: str, seed: int) -> Result:
    """Run a scenario. Raises `AssertionError`, with the timeline and a command, if it fails."""
    request = Request(scenario, seed)
    result = _shared.run(request)
    if result.failure:
        replay = f"Replay trace {result.digest}: {request.command}"
        raise AssertionError(f"\n{result.timeline}\n{result.failure}\n{replay}")
    return result


def simulated(scenario: Callable[[World], None]) -> Callable[[], None]:
    """Turn a module-level scenario into a test, which runs it with the seed 1."""

    def test() -> None:
        simulate(f"{scenario.__module__}:{scenario.__name__}", seed=1)

    vars(test)["scenario"] = scenario
    return test
