"""Drains, rebalances and updates on real daemons."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.applications.lab import Lab, Node, running_lab
from tests.applications.load import get, http_load
from tests.deadlines import PROMPT_S
from tests.e2e.lab import wait_until

CREATE = "service create --detach --no-resolve-image --update-monitor 1s --restart-delay 1s"
UPDATE = "service update --detach --no-resolve-image"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab() as running:
        yield running


def running_on(manager: Node, service: str) -> list[str]:
    return sorted(it.node for it in manager.tasks(service) if it.state == "running")


def wait_for_update(manager: Node, service: str, state: str) -> None:
    command = f"service inspect --format '{{{{json .UpdateStatus}}}}' {service}"
    wait_until(f"update is {state}", lambda: f'"{state}"' in manager.docker(command), seconds=90)


@pytest.mark.parametrize(("order", "port"), [("start-first", 8080), ("stop-first", 8081)])
def test_drain_and_rebalance_fail_no_request(lab: Lab, order: str, port: int) -> None:
    m1 = lab["m1"]
    with lab.scheduling_only_on("w1"):
        m1.docker(
            f"{CREATE} --name web --replicas 3 -p {port}:80 --update-order {order} "
            "--restart-condition none nginx sh -c 'sleep 3; exec serve 80'"
        )
        m1.wait_running("web", 3)
    with http_load(m1.address, port) as results:
        m1.docker("node update --availability drain w1")
        wait_until("w1 is empty", lambda: "w1" not in running_on(m1, "web"), seconds=90)
        m1.wait_running("web", 3)
        m1.docker("node update --availability active w1")
        assert m1.hivewire("service rebalance web").count("->") == 1
        wait_until(
            "web is spread", lambda: running_on(m1, "web") == ["m1", "w1", "w2"], seconds=PROMPT_S
        )
        assert "nothing to move" in m1.hivewire("service rebalance web")
    m1.docker("service rm web")
    assert not results.failures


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


def test_update_completes_in_a_full_subnet(lab: Lab) -> None:
    m1 = lab["m1"]
    m1.docker("network create -d overlay --subnet 10.99.0.0/29 small")
    m1.docker(f"{CREATE} --name full --network small --replicas 4 nginx")
    m1.wait_running("full", 4)
    m1.docker("service update --quiet --force --update-parallelism 2 full")
    wait_for_update(m1, "full", "completed")


def test_stop_delay_keeps_the_old_task_until_its_service_is_removed(lab: Lab) -> None:
    m1 = lab["m1"]
    options = "--constraint node.hostname==m1 --update-order start-first -l traefik.enable=true"
    assert "traefik.swarm.lbswarm" in m1.docker(f"{CREATE} --name app {options} nginx")
    m1.wait_running("app", 1)
    m1.docker(f"{UPDATE} --force --update-monitor 5s --label-add hivewire.stop-delay=1h app")
    wait_for_update(m1, "app", "completed")
    old = m1.tasks("app")[0]
    assert (old.state, old.desired_state) == ("running", "shutdown")
    m1.docker("service rm app")
    wait_until("both tasks have stopped", lambda: not m1.docker("ps -q --filter name=app"))
