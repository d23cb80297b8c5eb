"""`hivewire.balance=zone` in a whole cluster."""

from dataclasses import replace

import pytest

from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.specs import service_spec
from tests.simulation.simulator.world import World

PORT = 8080


def update_node(manager: Machine, node: Machine, **changes: object) -> None:
    found = manager.client.get(f"/nodes/{node.name}")
    query = {"version": str(found.number("Version.Index"))}
    manager.client.post(f"/nodes/{found.text('ID')}/update", query, found.fields("Spec") | changes)


def expect_answers(entry: Machine, *hosts: Machine) -> None:
    """Wait until exactly the replicas on `hosts` answer 40 connections to `entry`."""

    def is_met() -> bool:
        answers = (entry.request(PORT) for _ in range(40))
        expected = {task.task_id for host in hosts for task in host.runtime.running()}
        return len(expected) == len(hosts) and {it and it.task_id for it in answers} == expected

    entry.world.wait_until(f"{entry} uses {', '.join(it.name for it in hosts)}", is_met)


@pytest.mark.promise("balancing")
@simulated
def test_connections_stay_in_the_zone_that_the_managers_assign(world: World) -> None:
    m1, w1, w2, impostor = world.form_cluster(managers=1, workers=3)
    for node, zone in ((m1, "cloud"), (w1, "home"), (w2, "home")):
        update_node(m1, node, Labels={"zone": zone})
    impostor.kill_daemon()
    impostor.config = replace(impostor.config, labels=(("zone", "home"),))
    impostor.start_daemon()
    world.wait_until(
        "the worker claims a zone",
        lambda: m1.client.get("/nodes/w3").text("Description.Engine.Labels.zone"),
    )
    spec = service_spec("web", port=PORT)
    spec |= {"Mode": {"Global": {}}, "Labels": {"hivewire.balance": "zone"}}
    m1.client.post("/services/create", body=spec)

    expect_answers(impostor, m1, w1, w2, impostor)
    expect_answers(m1, m1)
    expect_answers(w1, w1, w2)
    update_node(m1, w1, Availability="drain")
    expect_answers(w1, w2)
    update_node(m1, w2, Availability="drain")
    expect_answers(w1, m1, impostor)
    update_node(m1, w1, Labels={"zone": "cloud"})
    expect_answers(w1, m1)
    m1.power_off()
    expect_answers(w1, impostor)
