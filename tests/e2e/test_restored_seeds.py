"""The first deployment after a restore repeats no one-off task that had completed."""

import pytest

from tests.e2e.stack_site import Site
from tests.support.prerequisites import CLUSTER_CONTAINERS, requires

pytestmark = [requires(CLUSTER_CONTAINERS), pytest.mark.slow]

COMPOSE = """
x-task: &task
  image: alpine
  command: [sh, -c, "echo $$NAME >>/data/runs"]
  volumes: [data:/data]
x-deploy: &deploy
  labels: {hivewire.shared-volumes: "true"}
  placement: {constraints: [node.role==manager]}
services:
  seed: {<<: *task, environment: {NAME: seed}, restart: "no", deploy: *deploy}
  migrate: {<<: *task, environment: {NAME: migrate}, deploy: *deploy}
  each: {<<: *task, environment: {NAME: each}, deploy: {<<: *deploy, mode: global-job}}
  web:
    <<: *task
    init: true
    command: sleep 600
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: *deploy
volumes: {data: {}}
"""


def test_completed_tasks_do_not_run_on_restored_data(layout, tmp_path):
    site = Site(layout, tmp_path, COMPOSE)

    def deploy(stack):
        """Return the tasks that have run on the stack's data."""
        site.run(f"stack deploy -c {site.file} {stack}")
        return sorted((site.data("m1", f"{stack}_data") / "runs").read_text().split())

    once = ["each", "migrate", "seed"]
    assert deploy("shop") == once
    archive = site.pipe("stack export shop")
    site.pipe("stack restore -f copy", archive)
    assert deploy("copy") == once
    assert deploy("copy") == once
    assert "Complete" in site.run("service ps copy_seed")
    site.run("service update --force copy_seed")
    assert deploy("copy") == [*once, "seed"]

    site.pipe("stack restore -f fresh", archive)
    site.run("volume release -f fresh_data")
    site.run("volume rm fresh_data")
    assert deploy("fresh") == once
