"""Logs of crash loops and of stacks, and log shipping."""

import json
import socket

import pytest

from tests.e2e.lab import wait_until
from tests.support.prerequisites import program, requires
from tests.system.applications.lab import GATEWAY, running_lab

STACK = f"""
services:
  web:
    image: busybox
    command: [sh, -c, 'echo oh >&2; i=0; while sleep 0.2; do echo "line $$((i+=1))"; done']
    logging: {{driver: journald, options: {{tag: web}}}}
  vpn:
    image: busybox
    cap_add: [NET_ADMIN]  # its shim leaves the host's network namespace
    command: [sh, -c, 'while sleep 0.2; do echo tick; done']
    logging:
      driver: syslog
      options: {{syslog-address: "tcp://{GATEWAY}", tag: "{{{{.Name}}}}"}}
  migrate:
    image: busybox
    command: [echo, migrated]
    deploy: {{mode: replicated-job}}
"""


def test_first_failure_of_a_crash_loop_is_kept() -> None:
    with running_lab(workers=0) as lab:
        m1 = lab["m1"]
        script = "echo >>/data/runs; echo run $(wc -l </data/runs).; exit 1"
        options = "--restart-delay 100ms --mount source=data,target=/data"
        m1.docker(f"service create -d --name worker {options} busybox sh -c '{script}'")
        wait_until("it crashes often", lambda: "run 10." in m1.hivewire("service logs worker"))
        output = m1.hivewire("service logs worker")
        assert "run 1." in output
        assert "run 2." not in output


@pytest.mark.promise("log-forwarding")
@requires(program("journalctl"))
def test_journald_and_syslog_get_logs_while_the_daemon_is_stopped() -> None:
    with running_lab(workers=0) as lab, socket.create_server((GATEWAY, 514)) as syslog:
        m1 = lab["m1"]
        syslog.settimeout(60)
        # journald must write only to the node's own /run.
        m1.run("mount -t tmpfs none /var/log; mkdir -p /run/systemd/journal /run/etc")
        m1.run("cp -a /etc/. /run/etc; mount --bind /run/etc /etc")
        m1.run(f"rm -f /etc/machine-id; echo {32 * 'a'} >/etc/machine-id")
        m1.run("/lib/systemd/systemd-journald >/dev/null 2>&1 &")

        def journal(tag: str) -> list[dict[str, str]]:
            lines = m1.run(f"journalctl --quiet --output json --identifier {tag}").splitlines()
            return [json.loads(line) for line in lines]

        m1.hivewire("stack deploy -c - shop", stdin=STACK)
        first = wait_until("the journal has the log", lambda: journal("web"))[0]
        assert (first["MESSAGE"], first["PRIORITY"]) == ("oh", "3")
        assert first["CONTAINER_NAME"].startswith("shop_web.1.")
        merged = " ".join(m1.hivewire("stack logs --no-task-ids shop").split())
        for line in ("shop_web.1@m1 | oh", "shop_vpn.1@m1 | tick", "@m1 | migrated"):
            assert line in merged

        address = "syslog-address=unixgram:///run/systemd/journal/dev-log"
        options = f"--log-driver syslog --log-opt {address} --log-opt tag=once"
        assert m1.docker(f"run --rm {options} busybox echo hello").startswith("hello")
        assert wait_until("the line arrives", lambda: journal("once"))[0]["MESSAGE"] == "hello"
        assert m1.docker("run --rm --log-driver none busybox echo hello") == "hello"

        m1.stop_daemon()
        count = len(journal("web"))
        wait_until("the journal grows", lambda: len(journal("web")) > count)
        for _ in range(2):  # the second connection is opened without a daemon
            with syslog.accept()[0] as connection, connection.makefile() as lines:
                assert any(" shop_vpn.1." in it and it.endswith(": tick\n") for it in lines)


def test_logs_are_shipped_as_the_guide_describes() -> None:
    with running_lab(workers=1) as lab:
        m1, w1 = lab["m1"], lab["w1"]
        talk = "busybox sh -c 'echo first; while sleep 1; do echo again; done'"
        m1.docker(f"service create --name web --constraint node.hostname==w1 {talk}")

        starts = "events --since 0 --until 0s --filter event=start --format {{.Actor.ID}}"
        (container,) = wait_until("the start is reported", lambda: w1.docker(starts).split())
        labels = w1.docker(f"inspect --format '{{{{json .Config.Labels}}}}' {container}")
        assert '"com.docker.swarm.service.name":"web"' in labels
        assert w1.docker(f"logs --timestamps --since 0 {container}").split()[1] == "first"
