"""Decorators for scenarios that run both in the simulator and on a real cluster.

The decorated function is the simulated test, and `REAL_VARIANTS` has the other. A scenario may
use only the methods that both clusters have.
"""

import os
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext
from functools import wraps
from pathlib import Path
from tempfile import NamedTemporaryFile
from unittest.mock import patch

from cluster.images.distribution.host_settings import REGISTRIES_CONF
from cluster.local.bootstrap import CLUSTER_SPEC
from deploy.demo.registry.server import running_registry, write_registries_conf
from tests.e2e.lab import local_cluster, short_directory, wait_until
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.local import LocalCluster, LocalHost
from tests.support.clusters.simulated import SimulatedCluster, SimulatedNode
from tests.support.prerequisites import CLUSTER_CONTAINERS, DOCKER, LOCAL_CLUSTER, require
from tests.system.applications.lab import Lab, Node, require_lab, running_lab

type AnyCluster = LocalCluster | SimulatedCluster
type AnyHost = LocalHost | SimulatedNode
type AnyLab = Lab | SimulatedCluster
AnyLabNode = Node | SimulatedNode
type Scenario = Callable[[], None]
REAL_VARIANTS: dict[Scenario, Scenario] = {}
"""The real variant of each simulated test that has been imported."""


def cluster_scenario(
    managers: int, workers: int, *, has_images: bool = False
) -> Callable[[Callable[[AnyCluster], None]], Scenario]:
    """Declare a scenario whose real variant uses a local cluster. Tasks are replaced quickly."""

    def decorate(steps: Callable[[AnyCluster], None]) -> Scenario:
        @wraps(steps)
        def run(cluster: AnyCluster) -> None:
            steps(cluster)
            assert "Traceback" not in "".join(it.read_log() for it in cluster.nodes)

        def run_real() -> None:
            require(CLUSTER_CONTAINERS if has_images else LOCAL_CLUSTER, DOCKER)
            with (
                _local_registry() if has_images else nullcontext(),
                local_cluster(short_directory(), managers, workers) as layout,
            ):
                run(LocalCluster.of(layout))

        return _declare(run, run_real, managers, workers, Spec=CLUSTER_SPEC)

    return decorate


def lab_scenario(managers: int, workers: int) -> Callable[[Callable[[AnyLab], None]], Scenario]:
    """Declare a scenario that needs the default timers, partitions, power loss or clones."""

    def decorate(steps: Callable[[AnyLab], None]) -> Scenario:
        def run_real() -> None:
            require_lab()
            with running_lab(managers=managers, workers=workers) as lab:
                steps(lab)

        return _declare(steps, run_real, managers, workers)

    return decorate


def wait_until_served(manager: AnyHost, replicas: int, *entries: AnyHost) -> None:
    """Wait until the web service's port reaches exactly its running tasks, on each given node."""

    def is_served(entry: AnyHost) -> bool:
        running = {task.id for task in manager.api.running("web")}
        responding = {entry.responding_task() for _ in range(2 * replicas)}
        return len(running) == replicas and responding == running

    wait_until("all replicas answer", lambda: all(map(is_served, entries)))


@contextmanager
def _local_registry() -> Generator[None]:
    with running_registry() as registry, NamedTemporaryFile() as conf:
        write_registries_conf(Path(conf.name), registry.address)
        with patch.dict(os.environ, {REGISTRIES_CONF: conf.name}):
            yield


def _declare(
    steps: Callable[[SimulatedCluster], None],
    run_real: Scenario,
    managers: int,
    workers: int,
    **init: object,
) -> Scenario:
    @simulated
    @wraps(steps)
    def test(world: World) -> None:
        steps(SimulatedCluster.form(world, managers, workers, **init))

    run_real.__name__ = steps.__name__
    REAL_VARIANTS[test] = run_real
    return test
