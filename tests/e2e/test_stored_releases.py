"""Real daemons open the data roots, backup and volume export of each release directly.

See `tests.formats.cluster_samples` for the files.
"""

import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from cluster.agent.state_file import StateFile
from cluster.linux.file_tree import remove_tree
from cluster.model.protocol_level import LEVEL, PREVIOUS_LEVEL
from cluster.volumes.catalog import Catalog, data_directory
from tests.e2e.lab import local_cluster, short_directory, states, wait_until, wait_until_writable
from tests.formats import CLUSTER_FILE, RECORDS, SCHEMA_FILE, recorded_versions
from tests.formats.cluster_samples import ROWS, VOLUME
from tests.formats.values import LEVEL_MODULE
from tests.support.clusters.base import HIVEWIRE
from tests.support.clusters.local import LocalCluster, LocalHost
from tests.support.prerequisites import LOCAL_CLUSTER, requires

pytestmark = [pytest.mark.promise("stored-formats"), requires(LOCAL_CLUSTER)]
SERVICES = {"shop_db", "shop_cache", "shop_web", "shop_migrate"}
NAMESPACE_FILE = "node.netns"
"""A file in each data root that belongs to the host of a local cluster, not to its daemon."""


@pytest.fixture(scope="module")
def hosts() -> Iterator[LocalCluster]:
    with local_cluster(short_directory(), managers=3, workers=1) as layout:
        yield LocalCluster.of(layout)


@pytest.fixture
def cluster(hosts: LocalCluster) -> LocalCluster:
    """Hosts whose daemons are stopped, and whose data roots are empty."""
    for node in hosts.nodes:
        node.kill_daemon(with_tasks=True)
    for node in hosts.nodes:
        wait_until_stopped(node)
        for path in node.data_root.iterdir():
            if path.name != NAMESPACE_FILE:
                remove_tree(path)
    return hosts


@pytest.fixture(params=recorded_versions())
def samples(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    directory: Path = tmp_path / request.param
    directory.mkdir()
    path = RECORDS / request.param / CLUSTER_FILE
    subprocess.run(["tar", "--no-same-owner", "-xf", path, "-C", directory], check=True)
    recorded = yaml.safe_load((RECORDS / request.param / SCHEMA_FILE).read_text())
    assert str(saved_level(directory / "w1")) == recorded[LEVEL_MODULE]["LEVEL"][0]
    return directory


def start_on_samples(samples: Path, *nodes: LocalHost) -> None:
    for node in nodes:
        (samples / node.name / NAMESPACE_FILE).unlink()
        shutil.copytree(samples / node.name, node.data_root, symlinks=True, dirs_exist_ok=True)
        node.start_daemon()


def restart(*nodes: LocalHost) -> None:
    for node in nodes:
        node.kill_daemon()
    for node in nodes:
        wait_until_stopped(node)
        node.start_daemon()


def wait_until_stopped(node: LocalHost) -> None:
    def refuses_connections() -> bool:
        with socket.socket(socket.AF_UNIX) as connection:
            return connection.connect_ex(str(node.socket)) != 0

    wait_until(f"the daemon of {node.name} has exited", refuses_connections)


def level(node: LocalHost) -> int:
    return saved_level(node.data_root)


def saved_level(data_root: Path) -> int:
    """Return the cluster's protocol level as a node has last saved it."""
    info = StateFile(data_root / "worker").load().info
    return 0 if info is None else info.level


def volumes_in_use(data_root: Path, task: str) -> dict[str, str]:
    return Catalog(data_root, lambda: 0.0).used_by(task)


def bound_volumes(manager: LocalHost) -> list[str]:
    return [it.text("Name") for it in manager.get("/hivewire/volume-bindings").items()]


def assert_whole(manager: LocalHost) -> None:
    """Check that a manager accepts writes, and has the stack with its secret and its release."""
    wait_until_writable(manager.api)
    assert {it.text("Spec.Name") for it in manager.get("/services").items()} == SERVICES
    assert [it.text("Spec.Name") for it in manager.get("/secrets").items()] == ["shop_password"]
    assert "succeeded" in manager.hivewire("stack history shop").lower()
    assert [it.state for it in manager.tasks("shop_migrate")] == ["complete"]


def wait_for_new_task(manager: LocalHost, service: str, node: str) -> None:
    """Wait until a task runs on the node that was not yet running when the files were recorded."""

    def is_running() -> bool:
        return any((it.state, it.node) == ("running", node) for it in manager.tasks(service)[1:])

    wait_until(f"{service} runs again on {node}", is_running)


def test_data_roots_open_while_nodes_are_down(cluster: LocalCluster, samples: Path) -> None:
    m1, m2, m3, w1 = cluster.nodes
    start_on_samples(samples, m1, m2)
    assert_whole(m1)
    wait_for_new_task(m1, "shop_web", "m1")
    wait_until("the level has risen", lambda: level(m1) >= PREVIOUS_LEVEL)

    cached = volumes_in_use(samples / "w1", m1.tasks("shop_cache")[0].id)
    start_on_samples(samples, w1)
    for service in ("shop_db", "shop_cache"):
        wait_for_new_task(m1, service, "w1")
    assert volumes_in_use(w1.data_root, m1.tasks("shop_cache")[-1].id) == cached != {}
    start_on_samples(samples, m3)
    wait_until("all nodes have this level", lambda: {level(it) for it in cluster.nodes} == {LEVEL})
    assert (data_directory(w1.data_root, VOLUME) / "rows").read_text() == ROWS
    wait_until("the cache's volume is bound", lambda: cached["/mnt"] in bound_volumes(m1))

    restart(m1, m2, m3)
    assert_whole(m3)
    seen = [[it.get("Version") for it in node.get("/services").items()] for node in (m1, m2, m3)]
    assert seen[0] == seen[1] == seen[2]


def test_backup_is_restored_while_its_nodes_are_down(cluster: LocalCluster, samples: Path) -> None:
    m1 = cluster["m1"]
    m1.start_daemon()
    m1.wait_for_api()
    m1.hivewire(f"swarm restore {samples / 'backup'} --key-file {samples / 'backup.key'}")
    wait_until("the cluster has this release's level", lambda: level(m1) == LEVEL)
    assert_whole(m1)
    wait_for_new_task(m1, "shop_web", "m1")

    wait_until("w1 is down", lambda: states(m1.api)["w1"] == "down")
    m1.hivewire("node rm --force w1")
    m1.hivewire("service update --detach --constraint-rm node.hostname==w1 shop_db")
    restore = f"volume restore --force {VOLUME} --node m1"
    command = [HIVEWIRE, "-H", m1.api.address, *restore.split()]
    export = (samples / "export.tar").read_bytes()
    done = subprocess.run(command, input=export, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
    wait_for_new_task(m1, "shop_db", "m1")
    assert (data_directory(m1.data_root, VOLUME) / "rows").read_text() == ROWS

    restart(m1)
    assert_whole(m1)
