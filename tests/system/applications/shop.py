"""A stack with PostgreSQL, MariaDB and SQLite on w1, whose rows refer to files on m1.

A writer stores a file, and then a row with its name. No state of the stack at one moment therefore
has a row without its file. Writers keep one connection and never retry, so any failure shows.
"""

import http.client
import json
import subprocess
import threading
import uuid
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from tests.e2e.lab import wait_until
from tests.support.clusters.base import run
from tests.support.deadlines import DEADLINE_S
from tests.system.applications.database import PASSWORD
from tests.system.applications.lab import Node

DATABASES = ("postgres", "mariadb", "sqlite")
SERVICES = (*DATABASES, "files")
WRITE_INTERVAL_S = 0.01
_SERVER = Path(__file__).with_name("shop_server.py")

type Rows = dict[str, set[str]]
"""The IDs of rows, by database."""


@dataclass(frozen=True)
class Shop:
    """One deployment of the stack, which publishes a port for each service from `first_port`."""

    manager: Node
    name: str
    first_port: int
    _written: Rows = field(default_factory=lambda: {it: set() for it in DATABASES})

    def deploy(self) -> None:
        host_task = {
            "image": "host",
            "command": ["/usr/bin/python3", "-ISc", _SERVER.read_text()],
            "init": True,
        }
        services = {
            "postgres": {
                "image": "postgres",
                # Small caches and frequent checkpoints keep the data files changing too.
                "command": "postgres -c shared_buffers=1MB -c checkpoint_timeout=30s",
                "environment": {"POSTGRES_PASSWORD": PASSWORD},
                **self._placed("postgres", "/var/lib/postgresql/data", 5432),
                "healthcheck": _check("pg_isready -h 127.0.0.1 -t 0"),
            },
            "mariadb": {
                "image": "mariadb",
                "command": "mariadbd --innodb-log-file-size=4M --innodb-max-dirty-pages-pct=0.1",
                "environment": {"MARIADB_ROOT_PASSWORD": PASSWORD, "MARIADB_DATABASE": "shop"},
                **self._placed("mariadb", "/var/lib/mysql", 3306),
                "healthcheck": _check(f"mariadb-admin -h 127.0.0.1 -p{PASSWORD} status"),
            },
            "sqlite": host_task | self._placed("sqlite", "/mnt", 80),
            "files": host_task | self._placed("files", "/mnt", 80),
        }
        project = {"services": services, "volumes": {it: {} for it in SERVICES}}
        self.manager.hivewire(f"stack deploy -c - {self.name}", stdin=json.dumps(project))
        self.wait_until_serving()

    def create_tables(self) -> None:
        for database in ("postgres", "mariadb"):
            self._sql(database, "CREATE TABLE orders (id varchar(40) PRIMARY KEY, note text)")

    def wait_until_serving(self) -> None:
        for service in SERVICES:
            self.manager.wait_running(f"{self.name}_{service}", 1)
            wait_until(f"{service} answers", partial(self._answers, service))

    def task_ids(self) -> list[str]:
        """Return all tasks that the services have had."""
        return self.manager.hivewire(f"stack ps --quiet {self.name}").split()

    def faults(self, acknowledged: Rows) -> list[str]:
        """Check the databases' integrity, and describe the rows that are lost or lack a file."""
        self._exec("postgres", "pg_amcheck -U postgres --install-missing --heapallindexed postgres")
        checked = self._sql("mariadb", "CHECK TABLE orders, mysql.global_priv EXTENDED")
        assert [it.split("\t")[2:] for it in checked.splitlines()] == [["status", "OK"]] * 2
        assert self._request("sqlite", "GET", "/check") == "ok"
        files = set(self._request("files", "GET", "/files").split())
        found: list[str] = []
        for database in DATABASES:
            rows = self._rows(database)
            if lost := acknowledged[database] - rows:
                found.append(f"{database} has lost {len(lost)} rows")
            if orphans := rows - files:
                found.append(f"{database} has {len(orphans)} rows without a file")
        return found

    @contextmanager
    def writing(self) -> Generator[Callable[[], Rows]]:
        """Write during the block. Yield a function that awaits new rows, and returns all so far."""
        rows = self._written
        stop = threading.Event()

        def write(database: str) -> None:
            with self._connection(database) as insert:
                while not stop.wait(WRITE_INTERVAL_S):
                    name = uuid.uuid4().hex
                    self._request("files", "PUT", f"/files/{name}")
                    insert(name)
                    rows[database].add(name)

        def acknowledged() -> Rows:
            def has_progressed() -> bool:
                for writer in writers:
                    assert not writer.done(), f"a request failed: {writer.exception()!r}"
                return all(len(rows[it]) > before[it] for it in DATABASES)

            before = {it: len(rows[it]) for it in DATABASES}
            wait_until("each database has a new row", has_progressed)
            return {it: rows[it].copy() for it in DATABASES}

        with ThreadPoolExecutor(len(DATABASES)) as executor:
            writers = [executor.submit(write, it) for it in DATABASES]
            try:
                yield acknowledged
                acknowledged()
            finally:
                stop.set()
            for writer in writers:
                writer.result()

    @contextmanager
    def _connection(self, database: str) -> Generator[Callable[[str], object]]:
        """Yield a function that inserts a row, and returns after its commit."""
        if database == "sqlite":
            yield lambda name: self._request(database, "PUT", f"/rows/{name}")
            return
        pipe = subprocess.PIPE
        with ExitStack() as stack:
            client = subprocess.Popen(self._client(database), stdin=pipe, stdout=pipe, text=True)
            stack.enter_context(client)
            stack.callback(client.kill)

            def insert(name: str) -> None:
                sql = f"INSERT INTO orders VALUES ('{name}', repeat('x', 500)); SELECT '{name}';"  # noqa: S608
                print(sql, file=client.stdin, flush=True)
                assert client.stdout.readline() == f"{name}\n"

            yield insert

    def _placed(self, service: str, path: str, port: int) -> dict[str, object]:
        role = "manager" if service == "files" else "worker"
        return {
            "volumes": [f"{service}:{path}"],
            "ports": [f"{self._port(service)}:{port}"],
            "deploy": {"placement": {"constraints": [f"node.role=={role}"]}},
        }

    def _port(self, service: str) -> int:
        return self.first_port + SERVICES.index(service)

    def _answers(self, service: str) -> bool:
        if service in ("sqlite", "files"):
            return bool(self._request(service, "GET", "/check"))
        done = subprocess.run(self._client(service), input=b"", capture_output=True, check=False)
        return done.returncode == 0

    def _rows(self, database: str) -> set[str]:
        if database == "sqlite":
            return set(self._request(database, "GET", "/rows").split())
        return set(self._sql(database, "SELECT id FROM orders").split())

    def _exec(self, service: str, command: str) -> str:
        return self.manager.hivewire(f"exec {self.name}_{service} -- {command}")

    def _sql(self, database: str, sql: str) -> str:
        return run(*self._client(database), stdin=f"{sql};")

    def _client(self, database: str) -> list[str]:
        """Return the command of a client that prints bare values, and exits at an error."""
        host, port = self.manager.address, self._port(database)
        if database == "postgres":
            url = f"postgresql://postgres:{PASSWORD}@{host}:{port}"
            return ["psql", "-XqAt", "--set=ON_ERROR_STOP=1", url]
        options = "--no-defaults --batch --skip-column-names --unbuffered --skip-reconnect -uroot"
        return ["mariadb", *options.split(), f"-h{host}", f"-P{port}", f"-p{PASSWORD}", "shop"]

    def _request(self, service: str, method: str, path: str) -> str:
        address = self.manager.address, self._port(service)
        with closing(http.client.HTTPConnection(*address, timeout=DEADLINE_S)) as client:
            client.request(method, path)
            response = client.getresponse()
            assert response.status == http.client.OK
            return response.read().decode()


def _check(command: str) -> dict[str, object]:
    return {"test": command, "interval": "3s", "start_period": "2m", "start_interval": "1s"}
