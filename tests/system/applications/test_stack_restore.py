"""Stack restores with a host path and a local image, after crashes and in new clusters."""

import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from cluster.images.distribution.host_settings import REGISTRIES_CONF
from cluster.local.control import ControlRequest, send_request
from cluster.volumes.catalog import data_directory
from deploy.demo.registry.server import running_registry, write_registries_conf
from tests.e2e.lab import api_of, local_cluster, short_directory, states, wait_until
from tests.e2e.node_control import hivewire, stopped
from tests.e2e.stack_site import Site
from tests.simulation.scenarios.backups import back_up
from tests.support.clusters.local import LocalCluster

# Each start records its image and both values. The slow stop leaves time to kill a daemon.
COMPOSE = """
services:
  db:
    image: app:1
    command: [sh, -c, "echo $$(cat /srv/www/tag /data/value /host/value) >>/data/starts; sleep 600"]
    stop_grace_period: 3s
    volumes: [data:/data, "HOST:/host"]
volumes: {data: {}}
"""


@contextmanager
def new_site(directory: Path, workers: int) -> Generator[Site]:
    with local_cluster(short_directory(), 1, workers, is_host_writable=True) as layout:
        yield Site(layout, directory, COMPOSE.replace("HOST", str(directory / "host")))


def load(site, tag):
    file = site.file.with_name(f"{tag}.tar")
    site.run(f"image pull alpine:{tag}")
    site.run(f"image save --output {file} alpine:{tag}")
    site.run(f"image load --input {file} --tag app:1")


def write(site, node, value):
    data = data_directory(site.layout.data_root(site.layout.node(node)), "shop_data")
    wait_until("the task has started", (data / "starts").exists)
    for directory in (data, site.file.with_name("host")):
        (directory / "value").write_text(f"{value}\n")
    (data / "starts").write_text("")


def assert_started_with_export(site, node):
    starts = site.data(node, "shop_data") / "starts"
    wait_until("the task starts", lambda: starts.exists() and starts.read_text())
    assert "".join(starts.read_text().split()) == "oneexportedexported"


def kill_client_after_commit(layout, archive):
    socket = f"unix://{layout.socket(layout.node('m1'))}"
    line = [sys.executable, "-um", "cluster.cli.main", "-H", socket, "stack", "restore"]
    pipe = subprocess.PIPE
    with subprocess.Popen([*line, "-f", "shop"], stdin=pipe, stdout=pipe) as client:
        client.stdin.write(archive)
        client.stdin.close()
        assert any(b"archive is verified" in it for it in client.stdout)
        client.kill()


@pytest.fixture(autouse=True)
def registry(tmp_path, monkeypatch):
    with running_registry() as running:
        write_registries_conf(tmp_path / "registries.conf", running.address)
        monkeypatch.setenv(REGISTRIES_CONF, str(tmp_path / "registries.conf"))
        yield


def test_data_and_image_return_after_crashes_and_in_new_clusters(tmp_path):
    host = tmp_path / "host"
    host.mkdir()
    with new_site(tmp_path, workers=1) as site:
        layout = site.layout
        site.run("node update --availability pause m1")
        load(site, "one")
        site.deploy("shop")
        write(site, "w1", "exported")
        archive = site.pipe("stack export shop")
        load(site, "two")
        site.run("service update --image app:1 shop_db")
        write(site, "w1", "later")

        kill_client_after_commit(layout, archive)
        with stopped(layout, "w1"), stopped(layout, "m1"):
            assert (host / "value").read_text() == "later\n"
        assert_started_with_export(site, "w1")
        assert [(it / "value").read_text() for it in tmp_path.glob("host-before-*")] == ["later\n"]
        assert "uses" in site.pipe("stack restore -f staging", archive, code=1).decode()

        site.run("node update --availability active m1")
        restore_cluster = back_up(LocalCluster.of(layout))
        send_request(layout.control_socket, ControlRequest(command="kill", node="w1", tasks=True))
        site.run("swarm leave --force")
        site.run(restore_cluster)
        wait_until("w1 is down", lambda: states(api_of(layout, "m1"))["w1"] == "down")
        wait_until("w1 is removed", partial(hivewire, layout, "m1", "node rm --force w1"))
        site.pipe("stack restore -f shop", archive)
        assert_started_with_export(site, "m1")

    host.rename(tmp_path / "lost")
    with new_site(tmp_path, workers=0) as site:
        assert b"--path" in site.pipe("stack restore -f shop", archive, code=1)
        assert not host.exists()
        site.pipe(f"stack restore -f --path {host} shop", archive)
        site.deploy("shop")
        assert_started_with_export(site, "m1")
