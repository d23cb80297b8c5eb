"""A stack's jobs: deployment, runs, logs and failures."""

from __future__ import annotations

from tests.clusters.scenario import (
    AnyCluster,
    cluster_scenario,
)
from tests.simulator.launcher import simulated
from tests.simulator.specs import service_spec
from tests.simulator.world import World

STACK = """
jobs:
  backup:
    image: alpine
    command: [sh, -c, "cat /run/secrets/key; {then}"]
    secrets: [key]
    stop_grace_period: 1ms
    triggers: {{schedule: ["0 0 29 2 *"]}}
secrets:
  key: {{file: key}}
"""


@cluster_scenario(managers=1, workers=1, has_images=True)
def test_job_runs_on_request_and_survives_a_deployment(cluster: AnyCluster) -> None:
    hivewire = cluster["m1"].hivewire

    def deploy(then: str) -> None:
        (cluster.directory / "compose.yaml").write_text(STACK.format(then=then))
        hivewire(f"stack deploy --detach -c {cluster.directory}/compose.yaml st")

    (cluster.directory / "key").write_text("saved\n")
    deploy("exit 3")
    assert hivewire("job ls --format '{{.State}} {{.LastRun}}'") == "idle never"
    assert hivewire("job run st_backup", status=3).splitlines()[0] == "saved"
    assert "st_backup has failed in its last run" in hivewire("doctor", status=1)

    deploy("sleep 1000")
    hivewire("job run --detach st_backup")
    deploy("true")
    assert "has not ended" in hivewire("job run st_backup", status=1)
    hivewire("job stop st_backup")

    assert hivewire("job run st_backup") == "saved"
    assert hivewire("job logs st_backup").count("==>") == 3
    assert "PROBLEM" not in hivewire("service ls")


@simulated
def test_derived_job_interrupts_its_parent_again_for_a_retry(world: World) -> None:
    (m1,) = world.form_cluster(1, 0)
    mounts = [{"Type": "volume", "Source": "rows", "Target": "/data"}]

    def wait_for(service: str) -> str:
        def running() -> list[str]:
            return [it.task_id for it in m1.runtime.running() if it.name.startswith(service)]

        return world.wait_until(f"{service} runs", running)[0]

    m1.client.post("/services/create", body=service_spec("db", Mounts=mounts))
    wait_for("db")
    job = {"Mode": {"ReplicatedJob": {"MaxConcurrent": 1}}, "Labels": {"hivewire.job-of": "db"}}
    m1.client.post("/services/create", body=service_spec("job", Mounts=mounts) | job)
    for exit_code in (1, 0):
        m1.runtime.finish(wait_for("job"), exit_code)
    wait_for("db")
