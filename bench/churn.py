"""Memory usage of a manager and a worker while services are repeatedly created and removed.

Runs for `HIVEWIRE_MINUTES` (default 60). Each round creates a network, a secret and a service with
a published port, updates and scales the service, and removes all three. It also replaces the tasks
of a permanent service. Memory is sampled between rounds, when the cluster has the same contents.

Figures are proportional set sizes (PSS, proc(5)). Shared pages are divided among their users, so
unrelated Python processes change the PSS. They do not change its anonymous part, from which the
growth rate is computed.
"""

from __future__ import annotations

import base64
import json
import os
import statistics
import tempfile
import time
from collections.abc import Collection, Mapping
from pathlib import Path

import pytest

from bench.reporting.output import print_line, value
from bench.support.processes import ProportionalMemory, daemon_pid, node_pids, pss
from cluster.images.skopeo import REGISTRIES_CONF
from cluster.local.layout import Layout
from cluster.local.lifecycle import start, stop
from cluster.model.errors import ClusterError
from deploy.demo.api import Api
from deploy.demo.registry.server import running_registry, write_registries_conf

ROUND_S = 15.0
"""Minimum duration of a round, which keeps CPU use low."""
ROUNDS_PER_SAMPLE = 4
REPLICAS = 2
TASKS_PER_ROUND = 4 * REPLICAS
TIMEOUT_S = 180.0
_POLL_S = 0.5
_PERMANENT = "permanent"


def main() -> None:
    """Print periodic memory samples, the final sizes and the growth per task."""
    minutes = float(os.environ.get("HIVEWIRE_MINUTES") or 60)
    with (
        running_registry() as registry,
        tempfile.TemporaryDirectory() as directory,
        pytest.MonkeyPatch.context() as patch,
    ):
        conf = Path(directory, "registries.conf")
        write_registries_conf(conf, registry.address)
        patch.setenv(REGISTRIES_CONF, str(conf))
        layout = start(Path(tempfile.mkdtemp(prefix="hw-")), 1, 1, progress=lambda _: None)
        try:
            _summarize(_churn(layout, minutes))
        finally:
            stop(layout)


def _churn(layout: Layout, minutes: float) -> dict[int, dict[str, ProportionalMemory]]:
    """Run rounds, and return the samples by the number of tasks started until then."""
    api = Api(layout.socket(layout.nodes[0]))
    print_line("PSS in MiB (anonymous part); a node includes its sidecars, shims and tasks")
    _sample(layout, "idle")
    api.call("POST", "/networks/create", {"Name": _PERMANENT, "Driver": "overlay"})
    _create(api, _PERMANENT, TaskTemplate=_template([_PERMANENT]))
    samples: dict[int, dict[str, ProportionalMemory]] = {}
    began, rounds = time.monotonic(), 0
    while time.monotonic() - began < minutes * 60:
        for _ in range(ROUNDS_PER_SAMPLE):
            next_round = time.monotonic() + ROUND_S
            rounds += 1
            _round(api, rounds)
            time.sleep(max(0.0, next_round - time.monotonic()))
        tasks, elapsed_s = rounds * TASKS_PER_ROUND, time.monotonic() - began
        samples[tasks] = _sample(layout, f"{elapsed_s / 60:.1f} min, {tasks} tasks")
    return samples


def _round(api: Api, number: int) -> None:
    name = f"churn{number}"
    api.call("POST", "/networks/create", {"Name": name, "Driver": "overlay"})
    data = base64.b64encode(os.urandom(1024)).decode()
    secret = json.loads(api.call("POST", "/secrets/create", {"Name": name, "Data": data}))["ID"]
    file = {"Name": name, "UID": "0", "GID": "0", "Mode": 0o400}
    reference = {"SecretID": secret, "SecretName": name, "File": file}
    template = _template([name, _PERMANENT], Secrets=[reference])
    _create(api, name, TaskTemplate=template, EndpointSpec={"Ports": [{"TargetPort": 80}]})
    _replace_tasks(api, name, template, number)
    api.scale(name, 2 * REPLICAS)
    _wait_for_tasks(api, name, 2 * REPLICAS)
    api.call("DELETE", f"/services/{name}")
    _replace_tasks(api, _PERMANENT, _template([_PERMANENT]), number)
    api.call("DELETE", f"/secrets/{name}")
    api.call("DELETE", f"/networks/{name}")


def _template(networks: Collection[str], **container: object) -> dict[str, object]:
    return {
        "ContainerSpec": {"Image": "nginx", **container},
        "Networks": [{"Target": network} for network in networks],
    }


def _create(api: Api, name: str, **spec: object) -> None:
    mode, update = {"Replicated": {"Replicas": REPLICAS}}, {"Parallelism": 0}
    spec |= {"Name": name, "Mode": mode, "UpdateConfig": update}
    api.call("POST", "/services/create", spec)
    _wait_for_tasks(api, name, REPLICAS)


def _replace_tasks(api: Api, name: str, template: Mapping[str, object], number: int) -> None:
    old = {task.id for task in api.running(name)}
    api.update("services", name, TaskTemplate={**template, "ForceUpdate": number})
    _wait_for_tasks(api, name, REPLICAS, old)


def _wait_for_tasks(api: Api, name: str, count: int, ignored: Collection[str] = ()) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while sum(task.id not in ignored for task in api.running(name)) != count:
        if time.monotonic() > deadline:
            raise ClusterError(f"failed to start {count} tasks of {name} in {TIMEOUT_S:.0f} s")
        time.sleep(_POLL_S)


def _sample(layout: Layout, label: str) -> dict[str, ProportionalMemory]:
    sample: dict[str, ProportionalMemory] = {}
    for role, node in zip(("manager", "worker"), layout.nodes, strict=True):
        daemon = daemon_pid(layout.data_root(node))
        sample[f"{role}_daemon"] = pss([daemon])
        sample[f"{role}_node"] = pss(node_pids(layout.data_root(node)))
    shown = (f"{name} {it.total_mib:.1f} ({it.anonymous_mib:.1f})" for name, it in sample.items())
    print_line(f"{label}: {', '.join(shown)}")
    return sample


def _summarize(samples: Mapping[int, Mapping[str, ProportionalMemory]]) -> None:
    """Print the final sizes, and the growth per task during the second half of the run."""
    counts = sorted(samples)[len(samples) // 2 :]
    for name, last in samples[counts[-1]].items():
        value(f"churn_{name}_pss_mib", last.total_mib)
        if len(counts) > 1:
            sizes = [samples[count][name].anonymous_mib * 1024 for count in counts]
            value(f"churn_{name}_kib_per_task", statistics.linear_regression(counts, sizes).slope)
