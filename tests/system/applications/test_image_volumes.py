"""PostgreSQL, Redis and nginx keep the data in their images' volumes, from a Compose file.

The client connects over TLS, and no node can see its files.
"""

import json
import os
import re
import sys
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.e2e.lab import wait_until
from tests.support import previous_release
from tests.support.clusters.base import run
from tests.system.applications.images import NGINX, POSTGRES, REDIS
from tests.system.applications.lab import Lab, Node, running_lab

pytestmark = pytest.mark.promise("data-stays-mounted")
WEB = replace(NGINX, config={**NGINX.config, "Volumes": {"/uploads": {}}})
COMPOSE_FILE = """
name: shop
services:
  db: &db
    image: postgres
    restart: always
    environment: {POSTGRES_PASSWORD: x, RELEASE: "${RELEASE:-1}"}
    volumes: ["./init:/docker-entrypoint-initdb.d"]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: "${INTERVAL:-3s}"}
  nested:
    <<: *db
    volumes: ["parent:/var/lib/postgresql"]
  cache:
    image: redis
    command: redis-server --appendonly yes --appendfsync always
    environment: {RELEASE: "${RELEASE:-1}"}
  web:
    image: nginx
    environment: {RELEASE: "${RELEASE:-1}"}
    volumes: ["./site.conf:/etc/nginx/conf.d/default.conf"]
volumes:
  parent:
"""
_SQL = (
    "psql -U postgres -c \"CREATE TABLE t AS SELECT 'precious'::text\"",
    "psql -U postgres -Atc 'TABLE t'",
)
ACCESS = {
    "db": _SQL,
    "nested": _SQL,
    "cache": ("redis-cli set row precious", "redis-cli get row"),
    "web": ("sh -c 'echo precious >/uploads/row'", "curl -s http://127.0.0.1/row"),
}
"""For each service, a command that writes its data, and one that reads it."""


@dataclass(frozen=True)
class Shop:
    """The project's directory on the client, and its cluster."""

    lab: Lab
    directory: Path
    client_code: Path | None = None
    """The directory from which the client imports hivewire, instead of this checkout."""

    def shell(self, script: str, status: int = 0) -> str:
        environment = (
            f"PATH={sys.prefix}/bin:{os.environ['PATH']}",
            f"DOCKER_CERT_PATH={self.directory.with_name('ada')}",
            f"HIVEWIRE_HOST=tcp://{self.lab['m1'].address}:2376",
            f"PYTHONPATH={self.client_code or ''}",
        )
        return run("env", "-C", self.directory, *environment, "sh", "-c", script, status=status)

    def write(self) -> None:
        for service, (command, _) in ACCESS.items():
            self.shell(f"hivewire exec shop_{service} -- {command}")

    def read(self, service: str) -> str:
        return self.shell(
            f"hivewire exec shop_{service} -- {ACCESS[service][1]} 2>/dev/null || true"
        )

    def assert_has_data(self, *services: str) -> None:
        for service in services or ACCESS:
            wait_until(
                f"{service} has its data",
                lambda service=service: self.read(service) == "precious",
            )

    def running(self, services: tuple[str, ...]) -> set[str]:
        return {self.lab["m1"].wait_running(f"shop_{it}", 1)[0].id for it in services}

    @contextmanager
    def replacing(self, *services: str) -> Generator[None]:
        """Wait after the block until each service runs another task."""
        before = self.running(services)
        yield
        wait_until("the tasks are replaced", lambda: before.isdisjoint(self.running(services)))

    def kill(self, *services: str) -> None:
        with self.replacing(*services):
            for service in services:
                self.lab["m1"].docker(f"kill shop_{service}.1")


@contextmanager
def running_shop(root: Path, **environment: str) -> Generator[Shop]:
    """Write the project, and run a cluster whose daemons have additional variables."""
    directory = root / "shop"
    (directory / "init").mkdir(parents=True)
    (directory / "init/slow.sh").write_text("sleep 20\n")
    (directory / "site.conf").write_text("server { listen 80; root /uploads; }\n")
    (directory / "compose.yaml").write_text(COMPOSE_FILE)

    def prepare(node: Node) -> None:
        node.hidden = [directory]
        node.environment = dict(environment)

    options = ["--api-listen=0.0.0.0:2376"]
    with running_lab(
        POSTGRES, REDIS, WEB, workers=1, daemon_options=options, prepare=prepare
    ) as lab:
        assert not any(node.run(f"ls {directory}") for node in lab.nodes)
        lab["m1"].hivewire(f"user add ada --role admin --output {root}/ada")
        yield Shop(lab, directory)


def remedies(refusal: str, verb: str) -> dict[str, str]:
    """Return the printed commands that `keep` or `discard` the data, by service."""
    pattern = rf"shop_(\w+) has data in an anon.*?To {verb} it, run:\n(.*?)\n  T"
    return dict(re.findall(pattern, refusal, re.DOTALL))


def test_data_survives_a_kill_an_update_and_a_reboot(tmp_path: Path) -> None:
    with running_shop(tmp_path) as shop:
        with shop.lab.scheduling_only_on("w1"):
            assert "without failover" in shop.shell("hivewire stack deploy")
        assert len(shop.lab["m1"].tasks("shop_db")) == 1, "the slow first start was interrupted"
        shop.write()
        shop.kill(*ACCESS)
        shop.assert_has_data()
        with shop.replacing(*ACCESS), shop.lab.registry_down():
            shop.shell("RELEASE=2 hivewire stack deploy --resolve-image changed")
        shop.assert_has_data()
        with shop.replacing(*ACCESS):
            shop.lab["w1"].reboot()
        shop.assert_has_data()
        job = "hivewire service run --volumes read-only shop_web -- cat /uploads/row"
        assert "precious" in shop.shell(job)
        shop.shell("hivewire stack rollback --yes shop")
        shop.assert_has_data()


@pytest.mark.remedy("anonymous-volume")
def test_anonymous_volumes_survive_an_upgrade_from_the_oldest_release(tmp_path: Path) -> None:
    old = previous_release.unpack(tmp_path / "old", previous_release.OLDEST_RELEASE)
    with running_shop(tmp_path, PYTHONPATH=str(old)) as shop:
        assert shop.shell("hivewire node ls").count(previous_release.OLDEST_RELEASE) == 2
        with shop.lab.scheduling_only_on("w1"):  # that release has no patience for a slow start
            replace(shop, client_code=old).shell("INTERVAL=30s hivewire stack deploy")
        replace(shop, client_code=old).write()

        def reported() -> int:
            return shop.shell("hivewire doctor || true").count("anonymous-volume")

        for node in shop.lab.nodes:
            node.stop_daemon()
            node.environment = {}
        for node in shop.lab.nodes:
            node.start_daemon()
        shop.assert_has_data()
        # The others are adopted. No task mounts an anonymous volume below a named one again.
        wait_until("doctor names the volume of nested", lambda: reported() == 1)
        shop.lab["m1"].docker("swarm update --task-history-limit 0")
        shop.kill("cache")
        shop.lab["w1"].hivewire("volume prune --force")

        refusal = shop.shell("hivewire stack deploy", status=1)
        shop.shell(remedies(refusal, "keep")["nested"])
        ((copy, path),) = re.findall(r"Then mount (\S+) at (\S+)\.", refusal)
        override = {
            "services": {"nested": {"volumes": [f"copy:{path}"]}},
            "volumes": {"copy": {"name": copy, "external": True}},
        }
        (shop.directory / "compose.override.yaml").write_text(json.dumps(override))
        shop.shell("hivewire stack deploy")
        shop.assert_has_data()
        wait_until("doctor is content", lambda: not reported())
        with shop.replacing(*ACCESS):
            shop.shell("RELEASE=2 hivewire stack deploy")
        shop.assert_has_data()
