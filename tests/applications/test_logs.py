"""`service logs` while a node is unreachable, and log shipping."""

from __future__ import annotations

import re
import socket

from tests.applications.lab import GATEWAY, HIVEWIRE, running_lab
from tests.e2e.lab import wait_until
from tests.previous_release import CHECKOUT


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


def test_logs_are_shipped_as_the_guide_describes() -> None:
    guide = (CHECKOUT / "docs/guides/logs.md").read_text()
    (command,) = re.findall(r"^hivewire (.*logger.*)$", guide, re.MULTILINE)
    with running_lab(workers=1) as lab, socket.socket(type=socket.SOCK_DGRAM) as syslog:
        m1, w1 = lab["m1"], lab["w1"]
        syslog.bind((GATEWAY, 514))
        syslog.settimeout(60)
        talk = "busybox sh -c 'echo first; while sleep 1; do echo again; done'"
        m1.docker(f"service create -d --name web --constraint node.hostname==w1 {talk}")
        shipper = m1.spawn("sh", "-c", f"{HIVEWIRE} {command} --server {GATEWAY} --udp")
        assert re.search(rb" web .* web\.1\.\w+@w1 \| (first|again)$", syslog.recv(1024))

        starts = "events --since 0 --until 0s --filter event=start --format {{.Actor.ID}}"
        (container,) = wait_until("the start is reported", lambda: w1.docker(starts).split())
        labels = w1.docker(f"inspect --format '{{{{json .Config.Labels}}}}' {container}")
        assert '"com.docker.swarm.service.name":"web"' in labels
        assert w1.docker(f"logs --timestamps --since 0 {container}").split()[1] == "first"
        m1.docker("service rm web")
        shipper.communicate(timeout=60)
