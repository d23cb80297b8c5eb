"""Time to start 10 and 30 replicas on an overlay network, from the request until all are running.

The local cluster has five daemons, and the tasks are small web servers that run as host processes.
The result covers the control plane, the data plane and process startup, but no image pulls.
"""

from __future__ import annotations

import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from bench.reporting.output import print_line, value
from cluster.local import whoami
from cluster.local.lifecycle import start, stop
from cluster.model.errors import ClusterError
from deploy.demo.api import Api

ROUNDS = 3
SIZES = (10, 30)
COMMAND = (sys.executable, "-I", "-S", whoami.__file__, "80")
TIMEOUT_S = 60.0
_POLL_S = 0.02


def main() -> None:
    """Print the start times for each number of replicas."""
    directory = Path(tempfile.mkdtemp(prefix="hw-"))
    layout = start(directory, managers=3, workers=2, progress=lambda _: None)
    try:
        api = Api(layout.socket(layout.nodes[0]))
        api.call("POST", "/networks/create", {"Name": "bench", "Driver": "overlay"})
        times: dict[int, list[float]] = {size: [] for size in SIZES}
        for number in range(ROUNDS):
            for size in SIZES:
                times[size].append(time_service(api, f"s{number}-{size}", size, "host", COMMAND))
    finally:
        stop(layout)
    for size, seconds in times.items():
        shown = ", ".join(f"{s:.2f}" for s in seconds)
        print_line(f"time to start {size} replicas: {shown} s")
        value(f"orchestration_{size}_s", statistics.median(seconds))


def start_service(api: Api, name: str, replicas: int, image: str, command: Sequence[str]) -> None:
    """Create a service on the network `bench` and wait until all of its replicas are running.

    Args:
        api: API of a manager.
        name: Service name.
        replicas: Number of replicas.
        image: Image reference, or `host` to run a program of the host.
        command: Program and arguments of each task.

    Raises:
        ClusterError: If the request fails, or the tasks do not start within `TIMEOUT_S`.
    """
    spec = {
        "Name": name,
        "TaskTemplate": {
            "ContainerSpec": {"Image": image, "Command": command},
            "Networks": [{"Target": "bench"}],
        },
        "Mode": {"Replicated": {"Replicas": replicas}},
    }
    api.call("POST", "/services/create", spec)
    _wait(lambda: len(api.running(name)) == replicas, f"failed to start {replicas} tasks of {name}")


def time_service(api: Api, name: str, replicas: int, image: str, command: Sequence[str]) -> float:
    """Return the duration of `start_service` in seconds, and remove the service afterwards.

    Args:
        api: API of a manager whose cluster has no other services.
        name: Service name.
        replicas: Number of replicas.
        image: Image reference, or `host` to run a program of the host.
        command: Program and arguments of each task.
    """
    begin = time.monotonic()
    start_service(api, name, replicas, image, command)
    took = time.monotonic() - begin
    api.call("DELETE", f"/services/{name}")
    _wait(
        lambda: json.loads(api.call("GET", "/tasks")) == [], f"failed to remove the tasks of {name}"
    )
    return took


def _wait(condition: Callable[[], bool], failure: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        if condition():
            return
        time.sleep(_POLL_S)
    raise ClusterError(f"{failure} within {TIMEOUT_S:.0f} s")
