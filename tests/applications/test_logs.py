"""`service logs` while a node is unreachable."""

from __future__ import annotations

from tests.applications.lab import running_lab
from tests.e2e.lab import wait_until


def test_service_logs_name_the_tasks_of_a_dead_node() -> None:
    with running_lab(workers=1) as lab:
        m1 = lab["m1"]
        m1.docker("service create -d --name web --replicas 2 nginx sh -c 'echo hello; sleep 600'")
        (lost,) = [task for task in m1.wait_running("web", 2) if task.node == "w1"]
        wait_until(
            "both tasks have logged", lambda: m1.docker("service logs web").count("hello") == 2
        )

        lab["w1"].power_off()
        # The first request is sent before the managers have noticed the power cut.
        for client in (m1.hivewire, m1.docker):
            output = client("service logs web", status=1)
            assert "hello" in output
            assert f"{lost.id} (node w1 is " in output
        assert lost.id in m1.hivewire(f"service logs {lost.id}", status=1)
