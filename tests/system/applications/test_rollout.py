"""A task with a volume keeps serving while the image of its update is pulled."""

from collections.abc import Iterator

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.scenarios.rollouts import CREATE, UPDATE, wait_for_update
from tests.support.deadlines import PROMPT_S
from tests.system.applications.lab import Lab, running_lab
from tests.system.applications.load import get, http_load


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab(workers=1) as running:
        yield running


@pytest.mark.promise("failed-update")
def test_bound_task_serves_during_pulls_and_restarts_on_its_drained_node(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    with lab.scheduling_only_on("w1"):
        m1.docker(
            f"{CREATE} --name db --mount src=data,dst=/d --replicas-max-per-node 1 "
            "-p mode=host,published=8082,target=80 nginx sh -c 'echo up >>/d/log; exec serve 80'"
        )
        first = m1.wait_running("db", 1)
    assert "data (db.1)" in m1.hivewire("node update --availability drain w1")
    with http_load(w1.address, 8082) as results:
        m1.docker(f"{UPDATE} --image missing/x db")
        wait_for_update(m1, "db", "paused")
    assert not results.failures
    with lab.registry_down("drop"):
        m1.docker(f"{UPDATE} --image nginx:2 db")
        wait_until("the pull hangs", lambda: m1.tasks("db")[-1].state == "preparing")
        assert m1.wait_running("db", 1) == first
        get(w1.address, 8082)
    wait_for_update(m1, "db", "completed")
    w1.docker(f"kill {w1.docker('ps -q --filter name=db')}")
    log = w1.path(w1.data_root / "docker/volumes/data/_data/log")
    wait_until(
        "db has started three times", lambda: log.read_text() == "up\n" * 3, seconds=PROMPT_S
    )
    m1.docker("node update --availability active w1")
