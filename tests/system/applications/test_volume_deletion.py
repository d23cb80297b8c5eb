"""PostgreSQL keeps every acknowledged row through the commands that do not name its volume."""

import json
import shlex
import sys
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.e2e.lab import wait_until
from tests.support.clusters.base import run
from tests.support.prerequisites import program, requires
from tests.system.applications.database import PASSWORD
from tests.system.applications.images import POSTGRES
from tests.system.applications.lab import Node, running_lab

pytestmark = [
    pytest.mark.promise("no-deletion"),
    requires(program("psql")),
    pytest.mark.timeout(600),
]

AFTER_REMOVE = Path(__file__).parents[3] / "deploy/package/after-remove"
ROWS = 100
CLIENTS = ["docker", "hivewire"]


@dataclass
class Stacks:
    """Runs one PostgreSQL stack at a time, with one of the clients."""

    node: Node
    client: str

    def run(self, arguments: str, stdin: str = "") -> str:
        command = self.node.docker if self.client == "docker" else self.node.hivewire
        return command(arguments, stdin=stdin)

    def deploy(self, stack: str, external: str = "") -> None:
        service = {
            "image": "postgres",
            "environment": {"POSTGRES_PASSWORD": PASSWORD},
            "volumes": ["data:/var/lib/postgresql/data"],
            "ports": ["5432:5432"],
        }
        volume = {"external": True, "name": external} if external else {}
        file = {"version": "3.8", "services": {"db": service}, "volumes": {"data": volume}}
        self.run(f"stack deploy --detach -c - {stack}", json.dumps(file))
        self.query("SELECT 1")

    def remove(self, stack: str) -> None:
        self.run(f"stack rm {stack}")
        wait_until("its task is gone", lambda: not self.node.docker("ps --all --quiet"))
        wait_until("its network is gone", lambda: stack not in self.node.docker("network ls"))

    def query(self, sql: str) -> str:
        target = f"host={self.node.address} user=postgres password={PASSWORD} connect_timeout=3"

        def attempt() -> list[str]:
            try:
                return [run("psql", "-XqAt", target, "--command", sql).strip()]
            except AssertionError as error:
                raise OSError(error) from error

        return wait_until("PostgreSQL answers", attempt)[0]

    def write_rows(self) -> None:
        self.query(f"CREATE TABLE orders AS SELECT generate_series(1, {ROWS})")

    def assert_has_rows(self) -> None:
        assert self.query("SELECT to_regclass('orders')") == "orders"
        assert self.query("SELECT count(*) FROM orders") == str(ROWS)


@pytest.fixture(scope="module")
def node() -> Generator[Node]:
    with running_lab(POSTGRES, managers=1, workers=0) as lab:
        yield lab["m1"]


@pytest.fixture(params=CLIENTS)
def stacks(node: Node, request: pytest.FixtureRequest) -> Stacks:
    return Stacks(node, request.param)


def test_rows_survive_prune_and_the_removal_of_the_stack_that_made_their_volume(
    stacks: Stacks,
) -> None:
    old, new = f"old{stacks.client}", f"new{stacks.client}"
    stacks.deploy(old)
    stacks.remove(old)
    stacks.deploy(new, external=f"{old}_data")
    stacks.write_rows()
    stacks.remove(new)
    stacks.run("volume prune --all --force")
    assert f"Keeping volume {old}_data" in stacks.node.hivewire(
        f"stack rm --volumes --force {old}", status=1
    )
    stacks.deploy(new, external=f"{old}_data")
    stacks.assert_has_rows()
    stacks.remove(new)


def test_copy_survives_the_removal_of_its_original(stacks: Stacks) -> None:
    blog, staging = f"blog{stacks.client}", f"staging{stacks.client}"
    stacks.deploy(blog)
    stacks.write_rows()
    stacks.remove(blog)
    host = f"unix://{stacks.node.socket}"
    volume = shlex.join([sys.executable, "-m", "cluster.cli.main", "-H", host, "volume"])
    run("sh", "-c", f"{volume} export {blog}_data | {volume} restore -f --node m1 {staging}_data")
    stacks.node.hivewire(f"stack rm --volumes --force {blog}")
    assert f"{blog}_data" not in stacks.run("volume ls --quiet")
    stacks.deploy(staging)
    stacks.assert_has_rows()
    stacks.remove(staging)


def test_rows_survive_leaving_the_cluster_prune_and_purge(node: Node) -> None:
    stacks = Stacks(node, "hivewire")
    stacks.deploy("shop")
    stacks.write_rows()
    node.hivewire("swarm leave --force")
    for client in CLIENTS:
        Stacks(node, client).run("volume prune --all --force")
    node.docker("system prune --volumes --force")
    node.stop_daemon()
    isolated = (
        "mount -t tmpfs tmpfs /var/lib; mkdir /var/lib/hivewire; "
        f"mount --bind {node.data_root} /var/lib/hivewire; "
        "mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /etc; "
        f"sh -c {shlex.quote(AFTER_REMOVE.read_text())} after-remove purge"
    )
    assert "kept the volumes" in node.run(f"unshare --mount sh -ec {shlex.quote(isolated)}")
    node.start_daemon()
    node.wait_for_api()
    node.hivewire(f"swarm init --advertise-addr {node.address}")
    stacks.deploy("shop")
    stacks.assert_has_rows()
