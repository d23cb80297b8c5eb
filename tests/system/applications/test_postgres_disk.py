"""PostgreSQL, as process 1, keeps its rows while its disk is late, hung, full or read-only.

The health check and the grace period are ordinary ones. The daemon's own paths are on that disk
too, and a neighbor has a volume in the data root. The tests of one kind of disk share a server.
"""

import re
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

import pytest

from tests.e2e.lab import wait_until
from tests.support.clusters.base import run
from tests.support.disks import SecondDisk
from tests.support.prerequisites import program, requires
from tests.support.remedies import remedied, wait_for_remedy
from tests.system.applications.images import POSTGRES
from tests.system.applications.lab import Node, running_lab

pytestmark = [pytest.mark.promise("missing-disk"), requires(program("psql"))]

MOUNT_POINT = "/run/srv"
DISK_BYTES = 256 << 20
GRACE_S = 10
"""The default stop grace period."""
DATABASE = (
    "--name db --publish 5432:5432 --env POSTGRES_PASSWORD=lab --label hivewire.node-bound=true "
    f"--mount type=bind,src={MOUNT_POINT}/pg,dst=/var/lib/postgresql/data "
    "--health-cmd 'pg_isready -h 127.0.0.1 || exit 1' --health-interval 2s --health-timeout 2s "
    "--health-start-period 2m postgres"
)
NEIGHBOR = (
    "--name neighbor --restart-delay 1s --stop-grace-period 1s --mount src=rows,dst=/data "
    "alpine sh -c 'echo row >>/data/rows; exec sleep 9999'"
)
LARGE_WRITE = "CREATE TABLE large AS SELECT generate_series(1, 100000)"


@dataclass
class Server:
    """The database, and the rows that it has committed."""

    node: Node
    disk: SecondDisk
    committed: set[str] = field(default_factory=set)

    def query(self, sql: str) -> str:
        """Run a statement through the published port, or raise `OSError`."""
        target = f"host={self.node.address} user=postgres password=lab connect_timeout=10"
        try:
            return run("psql", "--no-psqlrc", "-qAt", target, "--command", sql)
        except AssertionError as error:
            raise OSError(error) from error

    def commit_row(self) -> None:
        insert = "INSERT INTO orders VALUES (gen_random_uuid()) RETURNING id"
        self.committed.add(wait_until("a row is committed", lambda: self.query(insert)))

    def assert_has_rows(self) -> None:
        self.commit_row()
        assert self.committed <= set(self.query("SELECT id FROM orders").split())

    def log(self) -> str:
        return self.node.hivewire("service logs db")

    @contextmanager
    def without_crash_recovery(self) -> Generator[None]:
        before = self.log().count("automatic recovery")
        yield
        self.assert_has_rows()
        assert self.log().count("automatic recovery") == before, self.log()

    @contextmanager
    def without_kill(self) -> Generator[None]:
        """For faults after which PostgreSQL may abort by itself, with signal 6."""
        yield
        self.assert_has_rows()
        assert set(re.findall(r"terminated by signal (\d+)", self.log())) <= {"6"}, self.log()
        errors = [task.error for task in self.node.tasks("db")]
        assert not any("exit (137)" in error for error in errors), errors

    def assert_neighbor_restarts(self) -> None:
        def rows() -> str:
            (container,) = wait_until("the neighbor runs", lambda: self.node.containers("neighbor"))
            return self.node.docker(f"cp {container}:/data/rows -")

        count = wait_until("it has written", lambda: rows().count("row\n"))
        (old,) = self.node.containers("neighbor")
        self.node.kill_container("neighbor")
        wait_until("it restarts", lambda: set(self.node.containers("neighbor")) - {old})
        wait_until("it writes again", lambda: rows().count("row\n") > count)


@pytest.fixture(scope="module", params=["local", "remote"])
def server(request: pytest.FixtureRequest) -> Generator[Server]:
    is_remote = request.param == "remote"
    with running_lab(POSTGRES, workers=0) as lab:
        node = lab["m1"]
        with node.second_disk(MOUNT_POINT, is_remote=is_remote, size_bytes=DISK_BYTES) as disk:
            node.run(f"mkdir {MOUNT_POINT}/pg")
            node.daemon_options = (f"--backup-dir={MOUNT_POINT}", f"--hide={MOUNT_POINT}/keys")
            node.restart_daemon()
            node.hivewire(f"service create --detach {NEIGHBOR}")
            node.hivewire(f"service create --detach {DATABASE}")
            server = Server(node, disk)
            create = "CREATE TABLE IF NOT EXISTS orders (id uuid); SELECT 1"
            wait_until("PostgreSQL answers", lambda: server.query(create))
            server.commit_row()
            yield server


def test_hung_disk(server: Server) -> None:
    node = server.node
    (container,) = node.containers("db")
    with server.without_crash_recovery(), ExitStack() as hang:
        hang.enter_context(server.disk.hung(limit_s=400))
        with remedied(node, "storage-hung", f"Restore the server or the disk behind {MOUNT_POINT}"):
            copy = f"cp {container}:/var/lib/postgresql/data/PG_VERSION -"
            assert f"{MOUNT_POINT} does not respond" in node.docker(copy, status=1)
            node.restart_daemon()
            server.assert_neighbor_restarts()
            node.hivewire("service update --detach --force db")
            time.sleep(2 * GRACE_S)  # nothing shows that a SIGKILL has not been sent
            assert node.containers("db") == [container]
            hang.close()


def test_late_disk(server: Server) -> None:
    node = server.node
    with server.without_crash_recovery():
        node.reboot()
        node.run(f"mkdir --parents {MOUNT_POINT}/pg")
        wait_for_remedy(node, "path-not-mounted", MOUNT_POINT)
        with remedied(node, "storage-missing", f"mount the disk at {MOUNT_POINT}"):
            server.assert_neighbor_restarts()
            assert node.run(f"find {MOUNT_POINT} -type f") == ""
            server.disk.mount()


def test_full_disk(server: Server) -> None:
    with server.without_kill(), ExitStack() as ballast:
        ballast.enter_context(server.disk.full())
        with pytest.raises(OSError, match="No space left"):
            server.query(LARGE_WRITE)
        with remedied(server.node, "storage-full", f"{MOUNT_POINT}, or free space in it"):
            server.assert_neighbor_restarts()
            ballast.close()


def test_read_only_disk(server: Server) -> None:
    node = server.node
    with server.without_kill():
        server.disk.turn_read_only()
        with pytest.raises(OSError, match="psql"):
            server.query(LARGE_WRITE)
        with remedied(node, "storage-read-only", f"stop the users of {MOUNT_POINT}"):
            server.assert_neighbor_restarts()
            node.hivewire("service scale db=0")
            server.disk.repair()
            node.hivewire("service scale --detach db=1")
