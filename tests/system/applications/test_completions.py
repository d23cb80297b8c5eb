"""A seed runs once, and a server keeps running, in a file without `deploy`."""

import signal
from pathlib import Path

import pytest

from tests.e2e.lab import wait_until
from tests.support import previous_release
from tests.support.clusters.base import HIVEWIRE, run
from tests.system.applications.lab import Node, running_lab

STACK = """
services:
  seed: {image: alpine, command: "true", restart: on-failure}
  late:
    image: alpine
    command: sh -c 'until test -e /data/go; do sleep 0.2; done'
    restart: on-failure
    volumes: [data:/data]
  server:
    image: alpine
    command: sh -c 'trap "exit 0" TERM; sleep 6; touch /ok; while :; do sleep 0.2; done'
    healthcheck: {test: test -e /ok, interval: 1s}
    depends_on: [seed]
volumes: {data: {}}
"""
UPGRADED_STACK = """
services:
  seed: {image: alpine, command: "true", %s}
  declared: {image: alpine, command: "true", restart: on-failure}
  server: {image: app, secrets: [key]}
secrets: {key: {file: key}}
"""


@pytest.mark.promise("completed-once")
def test_only_the_server_runs_again(tmp_path: Path) -> None:
    with running_lab(workers=1) as lab:
        m1, w1 = lab.nodes
        file = tmp_path / "compose.yaml"
        file.write_text(STACK)
        with lab.scheduling_only_on("w1"):
            m1.hivewire(f"stack deploy -c {file} s")
        m1.docker("node update --availability pause m1")
        (seed,), (late,), (server,) = (m1.tasks(f"s_{it}") for it in ("seed", "late", "server"))
        servers = {server.id}

        def check(event: str) -> None:
            def new_servers() -> set[str]:
                return {it.id for it in m1.tasks("s_server") if it.state == "running"} - servers

            servers.update(wait_until(f"the server runs after {event}", new_servers))
            for name, task in (("s_seed", seed), ("s_late", late)):
                assert [(it.id, it.state) for it in m1.tasks(name)] == [(task.id, "complete")]

        # Both exit with 0 while no daemon watches: one by itself, the other on init's signal.
        data = w1.docker("volume inspect -f {{.Mountpoint}} s_data")
        w1.stop_daemon(signal.SIGKILL)
        w1.run(f"touch {data}/go")
        wait_until("late exits", w1.path(w1.data_root / "tasks" / late.id / "exit").exists)
        w1.run(f"kill $(pgrep -x hw-{server.id[:12]})")
        wait_until("server exits", w1.path(w1.data_root / "tasks" / server.id / "exit").exists)
        w1.power_off()
        w1.power_on()
        check("a power cut")
        w1.reboot()
        check("a reboot")

        m1.docker("node update --availability active m1")
        m1.docker("node update --availability drain w1")
        check("a drain")
        w1.power_off()
        m1.docker("node rm --force w1")
        m1.reboot()
        check("a node removal and an election")
        assert "1/1  complete" in m1.hivewire(f"stack deploy -c {file} s")
        assert m1.hivewire("service ls").count("0/1 (1/1 completed)") == 2


def test_upgrade_repeats_no_seed_and_restores_no_secret(tmp_path: Path) -> None:
    old = previous_release.unpack(tmp_path / "old", "0.5.0")
    file = tmp_path / "compose.yaml"
    key = tmp_path / "key"

    def prepare(node: Node) -> None:
        node.environment = {"PYTHONPATH": str(old)}

    def deploy(node: Node, declaration: str, *, is_old: bool = False, status: int = 0) -> str:
        file.write_text(UPGRADED_STACK % declaration)
        client = ["env", f"PYTHONPATH={old}", HIVEWIRE] if is_old else [HIVEWIRE]
        return run(
            *client, "-H", node.api.address, "stack", "deploy", "-c", file, "s", status=status
        )

    with running_lab(managers=2, workers=0, prepare=prepare) as lab:
        m1, m2 = lab.nodes

        def tasks() -> set[str]:
            return set(m1.docker("stack ps --quiet s").split())

        key.write_text("retired")
        deploy(m1, "", is_old=True)
        m1.hivewire("secret update s_key -", stdin="current")
        before = tasks()

        for node in lab.nodes:
            node.stop_daemon()
            node.environment = {}
        for node in lab.nodes:
            node.start_daemon()
        wait_until("the upgrade is over", lambda: "0.5.0" not in m1.docker("node ls"))
        assert "retired value" in deploy(m2, "restart: on-failure", status=1)
        key.write_text("current")
        wait_until("doctor names the seed", lambda: "s_seed may be down" in m1.findings())
        assert "Nothing was changed" in deploy(m1, "", status=1)
        deploy(m1, "restart: 'no'")
        assert "may be down" not in m1.findings()
        assert m1.hivewire("service ls").count("0/1 (1/1 completed)") == 2
        assert tasks() == before
