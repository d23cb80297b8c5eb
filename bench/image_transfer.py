"""Speed at which a node gets an image from another node, against a pull from a registry on the LAN.

Each figure is the compressed size divided by the time from the creation of a service until its task
runs, so it includes verifying and unpacking. Requires root and the prerequisites of
`make test-applications`.
"""

import json
import os
import statistics
import time

from bench.reporting.output import print_line, ratio
from deploy.demo.registry.images import base
from deploy.demo.registry.packing import Entry, layer, pack
from tests.e2e.lab import wait_until
from tests.system.applications.lab import Lab, running_lab

ROUNDS = 3
LAYERS = 4
LAYER_BYTES = 32 << 20


def main() -> None:
    """Print the speed of each source, and the ratios of the medians."""
    layers = [layer([Entry(f"data{n}", os.urandom(LAYER_BYTES))]) for n in range(LAYERS)]
    image = pack(
        [base(), *layers], {"Cmd": ["sleep", "1000"], "StopSignal": "SIGKILL"}, is_docker=False
    )
    size_mb = sum(len(it.blob) for it in layers) / 1e6
    name = f"large@{image.index.digest}"
    with running_lab() as lab:
        lab.registry.images["library/large:latest"] = image
        lab["w1"].docker("pull large")
        registry = _speed(lab, "registry", name, size_mb)
        lab["m1"].docker(f"service create -d --name source --constraint node.hostname==w1 {name}")
        lab["m1"].wait_running("source", 1)
        # The registry now responds with 404 at once.
        blobs, lab.registry.blobs = lab.registry.blobs, {}
        worker = _speed(lab, "worker", name, size_mb)
        lab.registry.blobs = blobs
        lab["m1"].docker(f"pull {name}")
        lab.registry.blobs = {}
        lab["m1"].docker("service rm source")
        manager = _speed(lab, "manager", name, size_mb)
    ratio("image_from_manager_mb_s", manager, registry)
    ratio("image_from_worker_mb_s", worker, registry)


def _speed(lab: Lab, source: str, image: str, size_mb: float) -> float:
    """Return the median speed in MB/s at which w2 gets the image."""
    manager, receiver = lab["m1"], lab["w2"]
    task = {"ContainerSpec": {"Image": image}, "Placement": {"Constraints": ["node.hostname==w2"]}}
    speeds: list[float] = []
    for _ in range(ROUNDS):
        begin = time.perf_counter()
        manager.api.call("POST", "/services/create", {"Name": "timed", "TaskTemplate": task})
        wait_until(
            "the task runs",
            lambda: json.loads(receiver.api.call("GET", "/containers/json")),
            interval_s=0.05,
        )
        speeds.append(size_mb / (time.perf_counter() - begin))
        manager.docker("service rm timed")
        wait_until("the image is gone", lambda: "Deleted" in receiver.docker("image prune -af"))
    print_line(f"from the {source}: " + ", ".join(f"{it:.0f} MB/s" for it in speeds))
    return statistics.median(speeds)
