"""The server of `tests.simulation.simulator.launcher`."""

import os
import pkgutil
import resource
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

import msgspec

from cluster.node.process.memory_tuning import aiohttp_environment
from tests.simulation.simulator import probes
from tests.simulation.simulator.launcher import RANDOM_FAULTS, Request, Result

with aiohttp_environment():
    from cluster.node.process.http_parser import patch_parsers
    from tests.simulation.simulator.report import format_timeline
    from tests.simulation.simulator.world import World

CPU_S_MAX = 600
"""Ends a run that hangs, whatever the host's load."""


def run(request: Request, root: Path) -> Result:
    try:
        found = pkgutil.resolve_name(request.scenario)
    except (ValueError, ImportError, AttributeError) as error:
        return Result(f"failed to load the scenario: {error}. Expected a name like {RANDOM_FAULTS}")
    world, failure = World(request.seed, root), ""
    try:
        getattr(found, "scenario", found)(world)
        world.loop.raise_failure()  # one that was recorded after the scenario's last wait
    except BaseException as error:  # noqa: BLE001  (pytest's failures are no `Exception`)
        failure = variables_at(error) + traceback.format_exc().rstrip()
    digest = world.timeline.digest
    reached = frozenset(probes.reached)
    timeline = format_timeline(world, has_failed=bool(failure), is_verbose=request.is_verbose)
    failure = world.timeline.names.substitute(failure)
    return Result(failure, digest, timeline, world.loop.now, time.process_time(), reached)


def variables_at(error: BaseException) -> str:
    """Return lines with the local variables of a failed `assert` that has no message."""
    if not isinstance(error, AssertionError) or error.args:
        return ""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    return "".join(f"{name} = {value!r:.300}\n" for name, value in frame.f_locals.items())


def run_in_child(request: Request, root: Path) -> bytes:
    """Return an encoded `Result`."""
    result = root / "result.json"
    if not (child := os.fork()):
        try:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.signal(signal.SIGXCPU, signal.default_int_handler)
            resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX + 10))
            os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
            result.write_bytes(msgspec.json.encode(run(request, root)))
            sys.stdout.flush()
        except Exception:  # noqa: BLE001
            traceback.print_exc()
        finally:
            os._exit(0)  # finalizers would resume the daemons
    _, status = os.waitpid(child, 0)
    if not result.exists():
        return msgspec.json.encode(Result(f"the simulator crashed: wait status {status}"))
    return result.read_bytes()


def main() -> None:
    patch_parsers()  # as the daemon does
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit())
    for line in sys.stdin.buffer:
        with tempfile.TemporaryDirectory(prefix="hivewire-simulation-") as root:
            result = run_in_child(msgspec.json.decode(line, type=Request), Path(root).resolve())
        sys.stdout.buffer.write(result + b"\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
