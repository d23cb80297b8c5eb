"""The cost of a change against the size of a cluster of real daemons, and recovery from overload.

All nodes share this host's cores. Costs are the CPU time of a worker that does not run the changed
task, with its sidecars and shims, minus its idle usage. Wall times include the wait for a core, and
so are upper bounds. Requires root and the prerequisites of `make test-applications`.

The parts are:

- `burst`: 150 containers start on a worker that has 100, of which twenty run a health check.
- `services`: on five nodes, a service with one replica and a published port starts on another node.
  Ten services share a network. In `network`, all of them do.
- `nodes`: beside a global service, one with two replicas is updated under load. The largest cluster
  is then disrupted. A recovery ends when all live nodes are Ready, all replicas run, and every node
  balances across all of them, so after a power cut it includes the replacement delay. During the
  CPU starvation, busy loops leave each daemon less CPU time than it needs when idle.

The benchmark fails if a request fails during an update or a drain.
One part can run alone, at any sizes: `python -m bench.fleet services 10 1000`.
"""

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count

from bench.reporting.output import print_line, value
from bench.support.fleet import MANAGERS, CpuMeter, Fleet, metric, running_fleet
from cluster.aio.timed_loop import WINDOW_S
from tests.e2e.lab import leader, wait_until
from tests.system.applications.lab import Node

IDLE_S = 10.0
SETTLE_S = 2.0
"""Time for the rest of a change's work, after its effect has become visible."""
UPDATES, CREATES, STARTS, CALLS = 7, 7, 20, 200
"""Numbers of samples."""
STARVATION_S = 60
BURST_TASKS = (100, 150)
"""The number of tasks that a node has, and the number that then start at once."""
CHECKED_TASKS, CHECK_INTERVAL_S = 20, 2
DENSE_NODES = 5
_FILL_BATCH = 20
_GLOBAL_PORT, _APP_PORT, _FIRST_PORT = 8080, 8081, 10_000


def main() -> None:
    """Run all parts at the published sizes."""
    measure_burst()
    measure_services(10, 100, 300)
    measure_network(10, 100, 200)
    measure_nodes(10, 25, 50)


def measure_burst() -> None:
    """Print the cost of a health check, and the longest turn of a worker's event loop."""
    with _dense_fleet() as fleet:
        worker, (before, added) = fleet.workers[0], BURST_TASKS
        create = partial(fleet.create_service, constraints=[f"node.hostname=={worker.name}"])
        fleet.create_network("net")
        create("base", "net", replicas=before - CHECKED_TASKS)
        fleet.wait_converged()
        time.sleep(SETTLE_S)
        meter = CpuMeter([worker], 2 * IDLE_S)
        check = {"Test": ["CMD", "true"], "Interval": CHECK_INTERVAL_S * 10**9}
        create("checked", "net", replicas=CHECKED_TASKS, Healthcheck=check)
        fleet.wait_converged()
        time.sleep(SETTLE_S)
        checks = CHECKED_TASKS * WINDOW_S / CHECK_INTERVAL_S
        value("fleet_health_check_ms", meter.cost_ms(lambda: time.sleep(WINDOW_S)) / checks)
        longest_s = 0.0

        def has_started() -> bool:
            nonlocal longest_s
            is_done = len(fleet.running_tasks()) == before + added
            longest_s = max(longest_s, metric(worker, "hivewire_event_loop_turn_cpu_seconds"))
            return is_done

        with _timed("fleet_burst_s"):
            create("burst", "net", replicas=added)
            fleet.wait("the burst has started", has_started)
        value("fleet_burst_turn_ms", longest_s * 1000)


def measure_services(*sizes: int) -> None:
    """Print the cost of one more service, with ten services to a network."""
    _measure_creates("fleet_services", sizes, per_network=10)


def measure_network(*sizes: int) -> None:
    """Print the cost of one more service, with all services on one network."""
    _measure_creates("fleet_network", sizes, per_network=max(sizes))


def _measure_creates(name: str, sizes: Sequence[int], per_network: int) -> None:
    costs: list[float] = []
    with _dense_fleet() as fleet:
        for number in range(max(sizes)):
            network = f"net{number // per_network}"
            if number % per_network == 0:
                fleet.create_network(network)
            fleet.create_service(f"s{number}", network, port=_FIRST_PORT + number)
            if number + 1 in sizes or (number + 1) % _FILL_BATCH == 0:
                fleet.wait_converged()
            if number + 1 in sizes:
                costs.append(_create_cost_ms(fleet))
                value(f"{name}_{number + 1}_ms", costs[-1])
    value(f"{name}_growth", costs[-1] / costs[0])


def _create_cost_ms(fleet: Fleet) -> float:
    """Return the median cost of a service that starts on a manager, on the first network."""
    time.sleep(SETTLE_S)
    meter, costs = CpuMeter(fleet.workers, IDLE_S), list[float]()
    print_line(f"an idle worker uses {100 * meter.idle_cores:.2f} % of a core")

    def create(port: int) -> None:
        fleet.create_service("probe", "net0", port=port, constraints=["node.role==manager"])
        fleet.wait_routed(port)
        time.sleep(SETTLE_S)

    for number in range(CREATES):
        costs.append(meter.cost_ms(partial(create, _FIRST_PORT - 1 - number)))
        fleet.manager.api.call("DELETE", "/services/probe")
        time.sleep(SETTLE_S)
    print_line("creates: " + ", ".join(f"{it:.0f} ms" for it in costs))
    return statistics.median(costs)


@contextmanager
def _dense_fleet() -> Generator[Fleet]:
    with running_fleet(DENSE_NODES) as fleet:
        fleet.join(fleet.workers, "Worker")
        fleet.wait_converged()
        yield fleet


def measure_nodes(*sizes: int) -> None:
    """Print the cost of an update at each size, and disrupt the largest cluster."""
    costs: list[float] = []
    for size in sizes:
        with running_fleet(size) as fleet:
            deploy(fleet)
            costs.append(update_cost_ms(fleet))
            value(f"fleet_update_{size}_ms", costs[-1])
            if size == sizes[-1]:
                value("fleet_update_growth", costs[-1] / costs[0])
                measure_latencies(fleet)
                disrupt(fleet)


def deploy(fleet: Fleet) -> None:
    """Start a global service, join all workers at once, and add a service with two replicas."""
    fleet.create_network("net")
    fleet.create_service("global", "net", port=_GLOBAL_PORT, replicas=None)
    with _timed(f"fleet_join_{len(fleet.nodes)}_s"):
        fleet.join(fleet.workers, "Worker")
        _wait_serving(fleet)
    fleet.create_service("app", "net", port=_APP_PORT, replicas=2)
    fleet.wait_converged()
    fleet.wait_routed(_APP_PORT)


def update_cost_ms(fleet: Fleet) -> float:
    """Return the median cost of a rolling update of two replicas, during which no request fails."""
    time.sleep(IDLE_S)
    meter = CpuMeter(fleet.workers, 2 * IDLE_S)
    print_line(f"an idle worker uses {100 * meter.idle_cores:.2f} % of a core")
    # A short monitor period keeps the idle usage, and so its error, small next to the cost.
    fleet.manager.api.update("services", "app", UpdateConfig={"Parallelism": 1, "Monitor": 10**9})

    def update(number: int) -> None:
        before = fleet.running_tasks().keys()
        template = fleet.get("/services/app")["Spec"]["TaskTemplate"]
        fleet.manager.api.update("services", "app", TaskTemplate=template | {"ForceUpdate": number})
        fleet.wait("the replicas are new", lambda: len(fleet.running_tasks().keys() - before) > 1)
        time.sleep(SETTLE_S)

    with fleet.under_load(_APP_PORT) as failures:
        costs = [meter.cost_ms(partial(update, 1 + number)) for number in range(UPDATES)]
    print_line("updates: " + ", ".join(f"{it:.0f} ms" for it in costs))
    if failures:
        raise RuntimeError(f"{len(failures)} requests failed during the updates: {failures[:5]}")
    return statistics.median(costs)


def measure_latencies(fleet: Fleet) -> None:
    """Print percentiles of API calls, and of the times until a new service runs and is routed."""
    api, labels = fleet.manager.api, ({"n": str(it)} for it in count())
    _print_percentiles("fleet_api_read", [_ms(lambda: fleet.get("/nodes")) for _ in range(CALLS)])
    writes = (_ms(lambda: api.update("services", "app", Labels=next(labels))) for _ in range(CALLS))
    _print_percentiles("fleet_api_write", list(writes))
    started, routed = list[float](), list[float]()
    for port in range(_FIRST_PORT, _FIRST_PORT + STARTS):
        time.sleep(SETTLE_S)
        began = time.monotonic()
        fleet.create_service("probe", "net", port=port)
        wait_until("the task runs", lambda: api.running("probe"), interval_s=0.1)
        started.append((time.monotonic() - began) * 1000)
        fleet.wait_routed(port)
        routed.append((time.monotonic() - began) * 1000)
        api.call("DELETE", "/services/probe")
    _print_percentiles("fleet_start", started)
    _print_percentiles("fleet_routed", routed)


def disrupt(fleet: Fleet) -> None:
    """Print the time to recover from each disruption, and the healthy tasks that were replaced."""
    fleet.create_service("spread", "net", replicas=len(fleet.nodes))
    fleet.wait_converged()
    replaced = [_drain(fleet)]
    leading = leader(fleet.manager.api)
    replaced.append(_cut(fleet, "leader", [it for it in fleet.nodes if it.name == leading]))
    replaced.append(_cut(fleet, "fifth", fleet.workers[: len(fleet.nodes) // 5]))
    replaced.append(_starve(fleet))
    value("fleet_replaced_tasks", sum(replaced))
    fleet.power_off(fleet.nodes)
    with _timed("fleet_cold_start_s"):
        fleet.power_on(fleet.nodes)
        _wait_serving(fleet)


def _drain(fleet: Fleet) -> int:
    node, before = fleet.workers[-1], fleet.running_tasks()
    with fleet.under_load(_GLOBAL_PORT) as failures, _timed("fleet_drain_s"):
        fleet.manager.api.update("nodes", node.name, Availability="drain")
        fleet.wait("the node is empty", lambda: node.name not in fleet.running_tasks().values())
        fleet.wait_converged()
    if failures:
        raise RuntimeError(f"{len(failures)} requests failed during the drain: {failures[:5]}")
    fleet.manager.api.update("nodes", node.name, Availability="active")
    _wait_serving(fleet)
    return _count_replaced(fleet, before, [node])


def _cut(fleet: Fleet, name: str, victims: Sequence[Node]) -> int:
    before = fleet.running_tasks()
    with _timed(f"fleet_{name}_cut_s"):
        with _timed(f"fleet_{name}_cut_write_s"):
            fleet.disconnect(victims)  # the first step of a power cut; the others take longer
            fleet.manager.api.update("services", "app", Labels={"cut": name})
        fleet.power_off(victims)
        _wait_serving(fleet)
    fleet.power_on(victims)
    _wait_serving(fleet)
    return _count_replaced(fleet, before, victims)


def _starve(fleet: Fleet) -> int:
    """Leave each daemon less CPU time than it needs when idle, and time the recovery."""
    before = fleet.running_tasks()
    spin = ["nice", "-n-20", "timeout", str(STARVATION_S), "sh", "-c", "while :; do :; done"]
    for spinner in [subprocess.Popen(spin) for _ in range(4 * len(os.sched_getaffinity(0)))]:
        spinner.wait()
    with _timed("fleet_starvation_s"):
        _wait_serving(fleet)
    lag_s = statistics.median(metric(it, "hivewire_event_loop_lag_seconds") for it in fleet.live)
    print_line(f"the median node's event loop lagged by up to {lag_s:.1f} s")
    return _count_replaced(fleet, before, [])


def _wait_serving(fleet: Fleet) -> None:
    fleet.wait_converged()
    fleet.wait_balanced(_GLOBAL_PORT, fleet.live)


def _count_replaced(fleet: Fleet, before: dict[str, str], victims: Sequence[Node]) -> int:
    after, spared = fleet.running_tasks(), {it.name for it in fleet.nodes if it not in victims}
    replaced = sum(task not in after and node in spared for task, node in before.items())
    term = max(metric(it, "hivewire_raft_term") for it in fleet.nodes[:MANAGERS])
    print_line(f"healthy tasks replaced: {replaced}; Raft term: {term:.0f}")
    return replaced


@contextmanager
def _timed(name: str) -> Generator[None]:
    began = time.monotonic()
    yield
    value(name, time.monotonic() - began)


def _ms(action: Callable[[], object]) -> float:
    began = time.monotonic()
    action()
    return (time.monotonic() - began) * 1000


def _print_percentiles(name: str, samples_ms: Sequence[float]) -> None:
    percentiles = statistics.quantiles(samples_ms, n=100, method="inclusive")
    for percent in (50, 90, 99):
        value(f"{name}_p{percent}_ms", percentiles[percent - 1])


if __name__ == "__main__":
    _PARTS: dict[str, Callable[..., None]] = {
        "burst": measure_burst,
        "services": measure_services,
        "network": measure_network,
        "nodes": measure_nodes,
    }
    _PARTS[sys.argv[1]](*map(int, sys.argv[2:]))
