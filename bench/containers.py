"""Start time, health check time, memory usage and disk usage of a container.

The first part calls the runtime directly, and compares the start of a container with the start of
the same program as a host process. The second part times ten replicas on an overlay network, from
the create request until all are running. The image is already unpacked, so pulls are not measured.
"""

import asyncio
import os
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest

from bench.reporting.output import print_line, ratio, value
from bench.support.processes import pss
from bench.support.services import time_service
from cluster.formats.images.image import Image, OnProgress
from cluster.images.distribution.host_settings import REGISTRIES_CONF
from cluster.images.session import ClusterManifests, no_cluster
from cluster.images.store import ImageStore
from cluster.local.lifecycle import start, stop
from cluster.runtime.base import ExecSpec, RunSpec
from cluster.runtime.stats import usage_of
from cluster.runtime.supervised import SupervisedRuntime
from deploy.demo.api import Api
from deploy.demo.registry.server import running_registry, write_registries_conf

ROUNDS = 20
IMAGE = "alpine"
REPLICAS = 10


def main() -> None:
    """Print the costs of a single container and the start time of ten replicas."""
    with (
        running_registry() as registry,
        tempfile.TemporaryDirectory() as directory,
        pytest.MonkeyPatch.context() as patch,
    ):
        conf = Path(directory, "registries.conf")
        write_registries_conf(conf, registry.address)
        patch.setenv(REGISTRIES_CONF, str(conf))
        asyncio.run(_measure_runtime(Path(directory)))
        _measure_replicas()


class _PulledImages(ImageStore):
    """The images of a runtime that has no other nodes."""

    async def ensure(
        self,
        reference: str,
        auth: str = "",
        on_progress: OnProgress = lambda _: None,
        *,
        is_restart: bool = False,
        is_local: bool = False,
        cluster: ClusterManifests = no_cluster,
    ) -> Image:
        """Return an image from the store or its registry."""
        del is_local
        return await super().ensure(
            reference, auth, on_progress, is_restart=is_restart, cluster=cluster
        )


async def _measure_runtime(directory: Path) -> None:
    images = _PulledImages(directory / "images")
    runtime = SupervisedRuntime(directory / "tasks", images=images)
    image = f"{IMAGE}@{(await images.ensure(IMAGE)).digest}"  # pinned by digest, as managers do
    started: dict[str, list[float]] = {image: [], "host": []}
    memory: dict[str, list[int]] = {image: [], "host": []}
    executed: list[float] = []
    disk = 0
    for number in range(ROUNDS):
        for kind, (name, seconds) in enumerate(started.items()):
            task = RunSpec(f"b{os.getpid()}x{number}x{kind}", "b", name, ("sleep", "1000"))
            seconds.append(await _time(partial(_start, runtime, task)))
            shim = runtime.pid(task.task_id)
            memory[name].append(usage_of(shim).memory_bytes + int(pss([shim]).total_mib * 2**20))
            if name == image:
                executed.append(await _time(partial(_execute, runtime, task)))
                disk = sum(it.stat().st_blocks for it in (directory / "tasks").rglob("*")) * 512
            await runtime.remove(task.task_id)
    await runtime.close()
    container, process = (statistics.median(started[name]) for name in (image, "host"))
    print_line(f"start: container {container * 1000:.0f} ms, process {process * 1000:.0f} ms")
    ratio("container_start", container * 1000, process * 1000)
    value("container_exec_ms", statistics.median(executed) * 1000)
    value("container_memory_mb", statistics.median(memory[image]) / 1e6)
    value("container_disk_mb", disk / 1e6)


async def _time(action: Callable[[], Awaitable[None]]) -> float:
    begin = time.perf_counter()
    await action()
    return time.perf_counter() - begin


async def _start(runtime: SupervisedRuntime, task: RunSpec) -> None:
    await runtime.prepare(task)
    await runtime.start(task, None)


async def _execute(runtime: SupervisedRuntime, task: RunSpec) -> None:
    command = await runtime.execute(task, ExecSpec(("true",)))
    await command.wait()
    await command.close()


def _measure_replicas() -> None:
    layout = start(Path(tempfile.mkdtemp(prefix="hw-")), 3, 2, progress=lambda _: None)
    try:
        api = Api(layout.socket(layout.nodes[0]))
        api.call("POST", "/networks/create", {"Name": "bench", "Driver": "overlay"})
        command = ["sleep", "1000"]
        time_service(api, "warm", REPLICAS, IMAGE, command)
        times = [time_service(api, f"s{number}", REPLICAS, IMAGE, command) for number in range(3)]
    finally:
        stop(layout)
    print_line(f"time to start {REPLICAS} replicas: {', '.join(f'{it:.2f}' for it in times)} s")
    value("container_replicas_10_s", statistics.median(times))
