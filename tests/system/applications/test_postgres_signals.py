"""PostgreSQL, as process 1, never runs crash recovery because a health check or an exec ends.

It takes any child that dies of a signal for a crashed backend. All tests share one server.
"""

import signal
import subprocess
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from subprocess import DEVNULL, PIPE
from typing import cast

import pytest

from tests.e2e.lab import wait_until
from tests.system.applications.images import POSTGRES
from tests.system.applications.lab import Node, running_lab

pytestmark = [pytest.mark.promise("no-orphans"), pytest.mark.smoke]

CHECK = "pg_isready -h 127.0.0.1 -t 600 || exit 1"
SESSION = "psql -U postgres -Atc"


@dataclass
class Server:
    node: Node
    container: str

    def query(self, sql: str) -> str:
        return self.node.docker(f"exec {self.container} {SESSION} '{sql}'")

    def processes(self) -> str:
        return self.node.docker(f"top {self.container}")

    def log(self) -> str:
        return self.node.api.call("GET", f"/containers/{self.container}/logs?stderr=1").decode(
            errors="replace"
        )

    def last_check(self) -> str:
        results = self.node.get(f"/containers/{self.container}/json").items("State.Health.Log")
        return results[-1].text("Output") if results else ""

    @contextmanager
    def stalled(self) -> Generator[None]:
        """Keep the server from answering, as a slow disk would."""
        rows = self.node.get(f"/containers/{self.container}/top").get("Processes")
        (pid,) = (row[1] for row in cast("list[list[str]]", rows) if row[-1] == "postgres")
        self.node.run(f"kill -STOP {pid}")
        try:
            yield
        finally:
            self.node.run(f"kill -CONT {pid}")

    def assert_never_crashed(self) -> None:
        wait_until("the checks pass", lambda: "accepting" in self.last_check())
        assert self.query("SELECT count(*) FROM orders") == "3"
        log = self.log()
        assert "ready to accept connections" in log
        assert "terminated by signal" not in log
        assert "automatic recovery" not in log


@pytest.fixture(scope="module")
def server() -> Generator[Server]:
    with running_lab(POSTGRES, workers=0) as lab:
        node = lab["m1"]
        node.docker(
            f"service create --detach --name db --env POSTGRES_PASSWORD=lab --health-cmd '{CHECK}' "
            "--health-interval 1s --health-timeout 2s --health-retries 1000 "
            "--stop-grace-period 5m postgres"
        )
        node.wait_running("db", 1)
        (container,) = node.containers("db")
        server = Server(node, container)
        server.query("CREATE TABLE orders AS SELECT generate_series(1, 3)")
        yield server


def test_health_check_timeout_does_not_crash_postgres(server: Server) -> None:
    with server.stalled():
        wait_until("a check times out", lambda: "exceeded timeout" in server.last_check())
    server.assert_never_crashed()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_daemon_restart_during_a_health_check_does_not_crash_postgres(
    server: Server, number: int
) -> None:
    with server.stalled():
        wait_until("a check runs", lambda: "pg_isready" in server.processes())
        server.node.stop_daemon(number)
    server.node.start_daemon()
    server.assert_never_crashed()


@pytest.mark.parametrize("options", ["--interactive", "--tty", "--interactive=false"])
def test_client_disconnect_does_not_crash_postgres(server: Server, options: str) -> None:
    """Processes in other sessions survive the kill, and then die of SIGPIPE or a write error."""
    writer = "while echo; do sleep 0.1; done; kill -PIPE $$"
    script = f"setsid sh -c '{writer}' & {SESSION} 'SELECT pg_sleep(600)' | cat"
    client = ("docker", "-H", f"unix://{server.node.socket}", "exec", options, server.container)
    with subprocess.Popen([*client, "sh", "-c", script], stdin=PIPE, stdout=DEVNULL) as process:
        wait_until("the query runs", lambda: "psql -U postgres -Atc SELECT" in server.processes())
        process.kill()
    wait_until("the command has ended", lambda: "sleep" not in server.processes())
    server.assert_never_crashed()


def test_stop_during_a_health_check_does_not_crash_postgres(server: Server) -> None:
    """This test comes last, because it stops the server."""
    with server.stalled():
        wait_until("a check runs", lambda: "pg_isready" in server.processes())
        server.node.docker("service update --detach --force db")
        wait_until(
            "the task is to stop", lambda: server.node.tasks("db")[0].desired_state == "shutdown"
        )
        wait_until("a check times out", lambda: "exceeded timeout" in server.last_check())
    wait_until("the server has stopped", lambda: server.container not in server.node.containers())
    log = server.log()
    assert "database system is shut down" in log
    assert "terminated by signal" not in log
