"""The commands of docs/tutorial-life-cycle.md work as written, from a laptop and over SSH."""

import http.client
import itertools
import json
import re
import socket
import ssl
import threading
import time
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from deploy.demo.registry.server import running_registry, write_registries_conf
from tests.e2e.lab import wait_until
from tests.e2e.pebble import Pebble, running_pebble_at
from tests.support.prerequisites import CONTAINERS, IMAGES, program, requires
from tests.support.walkthrough import Walkthrough, walkthrough
from tests.system.applications.images import POSTGRES
from tests.system.machines.hosts import CHECKOUT, GATEWAY, Host, Site
from tests.system.machines.images import DEBIAN

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.timeout(2400),
    requires(CONTAINERS, IMAGES, *map(program, ("buildah", "mmdebstrap", "pebble"))),
]
DOMAIN = "notes.example.com"
_ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "BUILDAH_ISOLATION": "chroot"}
_FORM = (
    '--x\r\nContent-Disposition: form-data; name="title"\r\n\r\n{0}\r\n'
    '--x\r\nContent-Disposition: form-data; name="file"; filename="a"\r\n\r\n{0}\r\n--x--\r\n'
)


@dataclass(frozen=True)
class Visitor:
    """An HTTPS client of the application that verifies the certificate and never retries."""

    addresses: list[str]
    trusted: ssl.SSLContext

    def request(self, address: str, path: str, form: str | None = None) -> str:
        with closing(http.client.HTTPConnection(DOMAIN)) as client:
            tcp = socket.create_connection((address, 443), timeout=10)
            client.sock = self.trusted.wrap_socket(tcp, server_hostname=DOMAIN)
            headers = {"Content-Type": "multipart/form-data; boundary=x"}
            client.request("POST" if form else "GET", path, form, headers)
            response = client.getresponse()
            body = response.read().decode()
        if response.status >= http.client.MULTIPLE_CHOICES:
            raise OSError(f"status {response.status} for {path}")
        return body

    def notes(self) -> list[dict[str, object]]:
        return list(json.loads(self.request(self.addresses[0], "/notes"))["notes"])

    def visit(self, address: str) -> None:
        """Add a note, download its attachment, and list all notes: three requests."""
        text = f"written at {time.monotonic()}"
        number = json.loads(self.request(address, "/notes", _FORM.format(text)))["id"]
        assert self.request(address, f"/notes/{number}/file") == text
        assert text in self.request(address, "/notes")

    @contextmanager
    def without_failures(self, subject: str) -> Generator[None]:
        """Visit through each address in turn during the block, and assert that no visit fails."""
        stop, failures = threading.Event(), list[str]()

        def visit_until_stopped() -> int:
            addresses, visits = itertools.cycle(self.addresses), 0
            while not stop.wait(0.3):
                visits += 1
                try:
                    self.visit(next(addresses))
                except (OSError, http.client.HTTPException) as error:
                    failures.append(f"{time.strftime('%T')} {error!r}")
            return visits

        with ThreadPoolExecutor(1) as executor:
            visits = executor.submit(visit_until_stopped)
            try:
                yield
            finally:
                stop.set()
        print(f"{subject}: {len(failures)} of {3 * visits.result()} requests failed")  # noqa: T201
        assert visits.result()
        assert not failures


@dataclass(frozen=True)
class World:
    """The hosts of the tutorial before its first command."""

    laptop: Host
    vault: Host
    pebble: Pebble
    visitor: Visitor
    first_server: ExitStack
    """Destroys `s1` when it is closed."""

    def tasks(self, *services: str) -> set[str]:
        """Return the IDs of the services' current tasks."""
        command = "hivewire service ps --quiet --filter desired-state=running"
        return {it for name in services for it in self.laptop.run(f"{command} {name}").split()}

    def reachable_from_web(self, *hosts: str) -> list[str]:
        """Return the hosts whose SSH port accepts a connection from a task of `web`."""
        script = "for it; do if (: </dev/tcp/$it/22) 2>/dev/null; then echo $it; fi; done"
        command = f"hivewire exec notes_web -- bash -c '{script}' - {' '.join(hosts)}"
        return [it for it in self.laptop.run(command).split() if it in hosts]

    def latest_backup(self) -> int:
        """Return the time of the latest snapshot on the backup host, in Unix seconds."""
        times = self.vault.run("find ~backups -path '*/snapshots/*' -printf '%Ts\\n' || :")
        return max((int(it) for it in times.split() if it.isdigit()), default=0)


@pytest.fixture
def world(site: Site, tmp_path: Path) -> Generator[World]:
    images = {"library/debian:12-slim": DEBIAN.build(), "library/postgres:15": POSTGRES.build()}
    with ExitStack() as stack:
        laptop = stack.enter_context(site.laptop("laptop"))
        stack.enter_context(site.joined())
        registry = stack.enter_context(running_registry(images=images, host=GATEWAY))
        write_registries_conf(tmp_path / "registries.conf", registry.address)
        pebble = stack.enter_context(running_pebble_at(GATEWAY, "", tmp_path))
        first_server = stack.enter_context(ExitStack())
        s1 = first_server.enter_context(site.server("s1"))
        s2, s3, s4 = (stack.enter_context(site.server(name)) for name in ("s2", "s3", "s4"))
        vault = stack.enter_context(site.host("vault"))
        for host in (laptop, s1, s2, s3, s4):
            _prepare(host, (tmp_path / "registries.conf").read_text())
        vault.run(
            "useradd --create-home --password '*' backups;"
            " sed -i '/^AuthorizedKeysFile/s|$| .ssh/authorized_keys|' /etc/ssh/sshd_config;"
            " systemctl restart lab"
        )
        pebble.set_record("vault.example.com", vault.address)
        for server in (s2, s3):
            pebble.set_record(DOMAIN, server.address)
        laptop.run("mkdir -m 700 ~/.ssh; cat >~/pebble.pem", stdin=pebble.certificate.read_text())
        laptop.run("cat >~/root.pem", stdin=pebble.root())
        trusted = ssl.create_default_context(cadata=pebble.root())
        yield World(laptop, vault, pebble, Visitor([s2.address, s3.address], trusted), first_server)


def _prepare(host: Host, registries_conf: str) -> None:
    """Give a host the site's name server and registry."""
    host.run(
        f"ip route add default via {GATEWAY}; rm /etc/resolv.conf;"
        f" echo nameserver {GATEWAY} >/etc/resolv.conf"
    )
    host.prepare_for_images(registries_conf)


def test_tutorial_works_from_fresh_servers_to_a_restored_database(world: World) -> None:
    page = CHECKOUT / "docs/tutorial-life-cycle.md"
    with walkthrough(page, Path("/srv"), _ENVIRONMENT, host_pid=world.laptop.pid) as reader:
        reader.configure_curl("cacert = /root/root.pem")
        _deploy(world, reader)
        _restrict(world, reader)
        _release(world, reader)
        rows = _back_up(world, reader)
        _recover(world, reader)
        assert world.visitor.notes() == rows
        _recover_after_migration(world, reader)
        assert world.visitor.notes() == rows
        print(f"{len(rows)} of {len(rows)} rows were restored")  # noqa: T201
        for address in world.visitor.addresses:
            world.visitor.visit(address)
        wait_until("no problem is left", lambda: _is_healthy(world.laptop), seconds=180)
        assert not world.reachable_from_web(world.vault.address)
        reader.run("stack rm")


def _is_healthy(laptop: Host) -> bool:
    return laptop.run("if hivewire doctor; then echo healthy; fi").endswith("healthy")


def _deploy(world: World, reader: Walkthrough) -> None:
    reader.run("machine init")
    acme = f"--acme-directory {world.pebble.directory} --acme-ca ~/pebble.pem"
    world.laptop.run(f"hivewire swarm update --acme-agree {acme}")
    reader.run("cp -r")
    reader.run("stack deploy")
    assert "Failed" not in world.laptop.run("hivewire stack ps notes")
    wait_until("the application responds", reader.poll("curl"))
    reader.run("list.txt")
    wait_until("the worker has counted", reader.poll("curl"))


def _restrict(world: World, reader: Walkthrough) -> None:
    services = ("notes_db", "notes_web", "notes_worker")
    hosts = [*world.visitor.addresses, world.vault.address, "vault.example.com"]
    tasks = world.tasks(*services)
    with world.visitor.without_failures("policies"):
        reader.run("job run notes_backup")
        reader.run("--suggest")
        assert world.reachable_from_web(*hosts) == hosts  # too late to be suggested
        reader.run("restore,")
        wait_until("the policy is enforced", lambda: not world.reachable_from_web(*hosts))
        reader.run("hivewire exec")
        denied = reader.run("--denied")
    assert {row.split()[0] for row in denied.splitlines()} == {"SOURCE", "notes_web"}
    assert "notes_db" not in denied
    assert world.tasks(*services) == tasks


def _release(world: World, reader: Walkthrough) -> None:
    database = world.tasks("notes_db")
    with world.visitor.without_failures("slow migration"):
        reader.run("changes/stars")
    tasks = world.tasks("notes_web", "notes_worker")
    with world.visitor.without_failures("failing migration"):
        reader.run("changes/broken")
    assert world.tasks("notes_web", "notes_worker") == tasks
    with world.visitor.without_failures("rollback"):
        reader.run("stack rollback")
    assert not world.tasks("notes_web", "notes_worker") & tasks
    reader.run("0003_author")
    with world.visitor.without_failures("release after the rollback"):
        reader.run("BACKUP_SCHEDULE")
    assert world.tasks("notes_db") == database


def _back_up(world: World, reader: Walkthrough) -> list[dict[str, object]]:
    """Wait for a scheduled backup that has all rows, and return them."""
    wait_until("the worker is idle", lambda: all(it["words"] for it in world.visitor.notes()))
    rows = world.visitor.notes()
    next_run = (int(world.vault.run("date +%s")) // 60 + 1) * 60
    wait_until(
        "a backup is saved", lambda: world.latest_backup() >= next_run, seconds=180, interval_s=2
    )
    wait_until("the job has a log", reader.poll("job logs"))
    reader.run("volume export")
    return rows


def _recover(world: World, reader: Walkthrough) -> None:
    world.first_server.close()
    wait_until("the loss is reported", reader.poll("doctor"), seconds=180)
    reader.run("volume release")
    assert not world.tasks("notes_web", "notes_worker")
    wait_until("the database runs", reader.poll("service ps"), seconds=180)
    reader.run("job run")


def _recover_after_migration(world: World, reader: Walkthrough) -> None:
    """Restore over tables that exist, but are empty."""
    world.laptop.run("hivewire exec notes_db -- psql -U postgres -c 'DELETE FROM notes_note'")
    wait_until(
        "a backup is refused",
        lambda: "has no notes" in world.laptop.run("hivewire job run notes_backup 2>&1 || :"),
    )
    refusal = world.laptop.run("! hivewire job run notes_restore 2>&1")
    (remedy,) = re.findall("ALTER SCHEMA .*;", refusal)
    reader.run(remedy)
