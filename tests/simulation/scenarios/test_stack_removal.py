"""`stack rm` stops dependents first, and with `--volumes` deletes only the stack's own data."""

import json
import time
from collections.abc import Mapping
from pathlib import Path
from unittest.mock import patch

import pytest

from cluster.model.label_names import STACK_LABEL
from cluster.volumes.catalog import data_directory
from tests.e2e.lab import wait_until
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster

pytestmark = pytest.mark.promise("no-deletion")
SERVER: dict[str, object] = {"image": "host", "command": "sleep infinity"}
GRACE_S = 100
SLOW_SERVER: dict[str, object] = {
    "image": "host",
    "command": ["sh", "-c", "trap '' TERM; sleep infinity"],
    "stop_grace_period": f"{GRACE_S}s",
}


class Shop:
    """A manager and a worker, on which the tasks of the stack `shop` run."""

    def __init__(self, world: World) -> None:
        self.cluster = SimulatedCluster.form(world, managers=1, workers=1)
        self.m1 = self.cluster["m1"]
        self.w1 = self.cluster["w1"]
        self._file = world.root / "compose.yaml"
        self.m1.hivewire("node update --availability pause m1")

    def deploy(self, services: Mapping[str, object], stack: str = "shop", **volumes: object) -> str:
        self._file.write_text(json.dumps({"services": services, "volumes": volumes}))
        return self.m1.hivewire(f"stack deploy -c {self._file} {stack}")

    def deploy_database(self, **volumes: object) -> None:
        """Deploy a service that mounts all `volumes`."""
        mounts = [f"{name}:/{name}" for name in volumes]
        self.deploy({"db": SERVER | {"volumes": mounts}}, "shop", **volumes)

    def rows(self, volume: str) -> Path:
        return data_directory(self.w1.data_root, volume) / "rows"

    def volumes(self) -> set[str]:
        return {it.text("Name") for it in self.w1.get("/volumes").items("Volumes")}

    def answer(self, command: str, answer: str, *, status: int = 0) -> str:
        """Run a command at a terminal."""
        with patch("click.testing._NamedTextIOWrapper.isatty", return_value=True):
            return self.m1.hivewire(command, stdin=f"{answer}\n", status=status)


@simulated
def test_dependency_runs_until_its_slow_dependent_has_stopped(world: World) -> None:
    shop = Shop(world)
    shop.deploy({"db": SERVER, "app": SLOW_SERVER, "web": SERVER})
    services = {
        "db": SERVER,
        "app": SLOW_SERVER | {"depends_on": ["db"]},
        "web": SERVER | {"depends_on": ["app"]},
    }
    assert "update" not in shop.deploy(services), "it is recorded without a change of a service"
    removals: list[tuple[str, int]] = []

    def on_line(line: str) -> None:
        if line.startswith(("Removed service", "Removed network")):
            removals.append((line.rsplit(maxsplit=1)[-1], len(shop.w1.containers())))

    started_at = time.monotonic()
    assert shop.m1.follow("stack rm shop", on_line) == (0, "")
    assert removals == [("shop_web", 3), ("shop_app", 2), ("shop_db", 1), ("shop_default", 0)]
    assert time.monotonic() - started_at >= GRACE_S


@simulated
def test_network_removal_waits_for_a_long_grace_period(world: World) -> None:
    """Docker's client removes a stack's networks right after its services."""
    shop = Shop(world)
    shop.deploy({"app": SLOW_SERVER})
    shop.m1.hivewire("service rm shop_app")
    shop.m1.hivewire("network rm shop_default")
    assert not shop.w1.containers()


@simulated
def test_volumes_are_deleted_only_after_a_confirmation(world: World) -> None:
    shop = Shop(world)
    shop.deploy({"db": SERVER | {"volumes": ["data:/data", "/cache"]}}, data=None)
    shop.rows("shop_data").write_text("precious")
    containers = shop.w1.containers()

    assert "no terminal" in shop.m1.hivewire("stack rm --volumes shop", stdin="y\n", status=1)
    question = shop.answer("stack rm --volumes shop", "n", status=1)
    assert len(shop.volumes()) == 2
    assert all(f"{name} on node w1" in question for name in shop.volumes())
    assert shop.m1.wait_running("shop_db", 1)
    assert shop.w1.containers() == containers
    assert shop.rows("shop_data").read_text() == "precious"

    shop.answer("stack rm --volumes shop", "y")
    assert not shop.volumes()
    assert not shop.rows("shop_data").exists()
    assert "nothing found" in shop.m1.hivewire("stack rm --volumes --force shop", status=1)

    shop.m1.hivewire("node update --availability active m1")
    shop.m1.hivewire("node update --availability pause w1")
    shop.deploy_database(data=None)
    assert shop.m1.wait_running("shop_db", 1)[0].node == "m1", "no binding is left"


@simulated
def test_volumes_that_are_not_the_stacks_alone_are_kept(world: World) -> None:
    shop = Shop(world)
    for name in ("outer", "shop_found"):
        shop.w1.hivewire(f"volume create {name}")
    own = dict.fromkeys(["data", "found", "lent", "idle", "inspected"])
    shop.deploy_database(outer={"external": True}, **own)
    reader = SERVER | {"volumes": ["shop_lent:/data:ro"]}
    idle = SERVER | {"volumes": ["shop_idle:/data:ro"], "scale": 0}
    external = dict.fromkeys(["shop_lent", "shop_idle"], {"external": True})  # noqa: RUF024
    shop.deploy({"reader": reader, "idle": idle}, "other", **external)
    container = {"Image": "host", "Cmd": ["true"], "HostConfig": {"Binds": ["shop_inspected:/d"]}}
    shop.w1.api.call("POST", "/containers/create?name=backup", container)

    output = shop.m1.hivewire("stack rm --volumes --force shop")
    assert shop.volumes() == {"outer", "shop_found", "shop_lent", "shop_idle", "shop_inspected"}
    assert [line for line in output.splitlines() if line.startswith("Keeping")] == [
        "Keeping volume outer: it is external",
        "Keeping volume shop_found: node w1 has no record that it belongs to this stack",
        "Keeping volume shop_idle: service other_idle uses it",
        "Keeping volume shop_inspected: container backup on node w1 uses it",
        "Keeping volume shop_lent: service other_reader uses it",
    ]

    shop.m1.hivewire("stack rm --volumes --force other")
    assert "shop_lent" in shop.volumes()
    assert "nothing found" in shop.m1.hivewire("stack rm --volumes --force shop", status=1)
    assert shop.volumes() == {"outer", "shop_found", "shop_lent", "shop_idle", "shop_inspected"}


@simulated
def test_volume_that_was_declared_external_is_kept_after_a_plain_removal(world: World) -> None:
    shop = Shop(world)
    shop.deploy_database(data=None, cache=None)
    shop.rows("shop_data").write_text("precious")
    shop.deploy_database(data={"external": True, "name": "shop_data"}, cache=None)
    shop.m1.hivewire("stack rm shop")
    assert shop.volumes() == {"shop_data", "shop_cache"}
    shop.w1.reboot()
    wait_until("w1 responds", lambda: shop.m1.get("/hivewire/nodes/w1/volumes"))

    shop.m1.hivewire("stack rm --volumes --force shop")
    assert shop.volumes() == {"shop_data"}
    assert shop.rows("shop_data").read_text() == "precious"


@simulated
def test_external_volume_is_kept_although_no_task_has_mounted_it(world: World) -> None:
    shop = Shop(world)
    shop.deploy_database(unused=None, idle=None, cache=None)
    shop.m1.hivewire("service rm shop_db")
    services = {"app": SERVER | {"volumes": ["idle:/idle"], "deploy": {"replicas": 0}}}
    volumes = {name: {"external": True, "name": f"shop_{name}"} for name in ("unused", "idle")}
    shop.deploy(services, "shop", **volumes)
    shop.m1.hivewire("stack rm shop")

    shop.m1.hivewire("stack rm --volumes --force shop")
    assert shop.volumes() == {"shop_unused", "shop_idle"}


@simulated
def test_node_that_misses_an_external_declaration_is_named(world: World) -> None:
    shop = Shop(world)
    shop.deploy_database(data=None)
    shop.m1.hivewire("service rm shop_db")
    services = {"app": SERVER | {"deploy": {"replicas": 0}}}
    external = {"external": True, "name": "shop_data"}
    shop.w1.disconnect()
    assert "node w1 has not recorded that shop_data" in shop.deploy(services, data=external)

    shop.w1.reconnect()
    wait_until("w1 responds", lambda: shop.m1.get("/hivewire/nodes/w1/volumes"))
    assert "has not recorded" not in shop.deploy(services, data=external)
    shop.m1.hivewire("stack rm --volumes --force shop")
    assert shop.volumes() == {"shop_data"}


@simulated
def test_node_learns_of_a_mounted_external_volume_in_the_next_deployment(world: World) -> None:
    shop = Shop(world)
    shop.deploy_database(data=None)
    shop.m1.hivewire("service rm shop_db")
    services = {"app": SERVER | {"volumes": ["data:/data"], "deploy": {"replicas": 0}}}
    external = {"external": True, "name": "shop_data"}
    shop.w1.disconnect()
    assert "node w1 has not recorded that shop_data" in shop.deploy(services, data=external)

    shop.w1.reconnect()
    wait_until("w1 responds", lambda: shop.m1.get("/hivewire/nodes/w1/volumes"))
    shop.deploy(services, data=external)
    shop.m1.hivewire("stack rm shop")
    shop.m1.hivewire("stack rm --volumes --force shop", status=1)  # nothing is the stack's
    assert shop.volumes() == {"shop_data"}


@simulated
def test_volume_of_a_silent_node_is_a_failure_until_the_node_returns(world: World) -> None:
    shop = Shop(world)
    shop.deploy_database(data=None)
    shop.w1.disconnect()

    for _ in range(2):
        failure = shop.m1.hivewire("stack rm --volumes --force shop", status=1)
        assert "failed to remove shop_data and any other volumes on node w1" in failure
        assert not shop.m1.get("/services").items()
        assert "shop_db.1" in shop.m1.hivewire("volume ls"), "the data stays bound"

    shop.w1.reconnect()
    wait_until("w1 responds", lambda: shop.m1.get("/hivewire/nodes/w1/volumes"))
    assert "Removed volume shop_data on node w1" in shop.m1.hivewire("stack rm -vf shop")
    assert not shop.volumes()


@simulated
def test_volumes_that_change_during_the_question_are_kept(world: World) -> None:
    shop = Shop(world)
    shop.deploy_database(data=None, cache=None)

    def change_and_agree(*_: object, **__: object) -> bool:
        labels = {STACK_LABEL: "shop"}
        shop.w1.api.call("POST", "/volumes/create", {"Name": "shop_late", "Labels": labels})
        mount = {"Type": "volume", "Source": "shop_data", "Target": "/data", "ReadOnly": True}
        task = {"ContainerSpec": {"Image": "host", "Command": ["true"], "Mounts": [mount]}}
        spec = {"Name": "reader", "Mode": {"Replicated": {"Replicas": 0}}, "TaskTemplate": task}
        shop.m1.api.call("POST", "/services/create", spec)
        return True

    with patch("click.confirm", change_and_agree):
        failure = shop.answer("stack rm --volumes shop", "", status=1)
    assert "failed to remove volume shop_data: service reader uses it" in failure
    assert "failed to remove volume shop_late on node w1: it was not listed" in failure
    assert shop.volumes() == {"shop_data", "shop_late"}
