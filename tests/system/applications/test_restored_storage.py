"""Each kind of storage that `stack export` includes is restored, under its registry image."""

import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.images.distribution.host_settings import REGISTRIES_CONF
from deploy.demo.registry.images import image_of
from deploy.demo.registry.server import running_registry, write_registries_conf
from tests.e2e.lab import daemon_of, local_cluster, mounted, short_directory, wait_until
from tests.e2e.stack_site import Site

KINDS = """
services:
  db:
    image: alpine:db
    command: [sleep, "600"]
    init: true
    volumes: [/anonymous, ./state:/relative, bound:/bound, per-node:/per-node]
  declared:
    image: test/volume
    command: [sleep, "600"]
    init: true
  file:
    image: alpine
    command: [sleep, "600"]
    init: true
    volumes: ["ROOT/app.db:/app.db"]
    deploy: {labels: [hivewire.node-bound=true]}
  seed:
    image: alpine
    command: [sh, -c, "echo run >>/seeds/log"]
    restart: on-failure
    volumes: [seeds:/seeds]
volumes:
  seeds: {}
  bound: {driver_opts: {type: none, o: bind, device: ROOT/device/}}
  per-node: {name: "shop_of-{{.Node.Hostname}}"}
"""
FILES = {
    "db": "/anonymous/value /relative/value /bound/value /per-node/value",
    "declared": "/data/value",
    "file": "/app.db",
}
DISKS = """
services:
  db:
    image: alpine
    command: [sleep, "600"]
    init: true
    volumes: ["ROOT:/disk", data:/volume]
volumes: {data: {}}
"""


@pytest.fixture(autouse=True)
def registry(tmp_path, monkeypatch):
    with running_registry() as running:
        write_registries_conf(tmp_path / "registries.conf", running.address)
        monkeypatch.setenv(REGISTRIES_CONF, str(tmp_path / "registries.conf"))
        yield running


def shell(site, service, script):
    return site.run(f"exec {service} -- sh -ec", script)


def write(site, files, value):
    for service, paths in files.items():
        shell(site, f"shop_{service}", f"for it in {paths}; do echo {value} >$it; done")


def assert_values(site, files, value):
    for service, paths in files.items():
        found = shell(site, f"shop_{service}", f"cat {paths}").split()
        assert found == [value] * len(paths.split()), service


def restore_on_terminal(site, archive, answer):
    """Answer the prompt on a controlling terminal, and return the exit status."""
    host = f"unix://{site.layout.socket(site.layout.node('m1'))}"
    keyboard, terminal = pty.openpty()
    command = [sys.executable, "-m", "cluster.cli.main", "-H", host, "stack", "restore", "shop"]
    redirected = ["setsid", "--wait", "--ctty", "sh", "-c", '"$@" <"$0"', archive, *command]
    os.write(keyboard, answer)
    try:
        return subprocess.run(redirected, stdin=terminal, check=False, timeout=120).returncode
    finally:
        os.close(keyboard)
        os.close(terminal)


def test_each_kind_of_storage_returns_under_the_image_that_wrote_it(tmp_path, registry):
    def publish(version):
        for name in ("library/alpine:db", "docker.io/library/alpine:db"):
            registry.images[name] = image_of("alpine", version)

    def version():
        return shell(site, "shop_db", "cat /srv/www/tag").strip()

    project, archive = tmp_path / "project", tmp_path / "shop.tar"
    for directory in (project / "state", tmp_path / "device"):
        directory.mkdir(parents=True)
    (tmp_path / "app.db").touch()
    publish("old")
    with local_cluster(short_directory(), 1, 0, is_host_writable=True) as layout:
        site = Site(layout, project, KINDS.replace("ROOT", str(tmp_path)))
        site.deploy("shop")
        write(site, FILES, "exported")
        archive.write_bytes(site.pipe("stack export shop"))

    publish("new")
    with local_cluster(short_directory(), 1, 0, is_host_writable=True) as layout:
        site = Site(layout, project, KINDS.replace("ROOT", str(tmp_path)))
        site.deploy("shop")
        write(site, FILES, "later")
        assert restore_on_terminal(site, archive, b"n\n") == 1
        assert_values(site, FILES, "later")
        assert version() == "new"

        assert restore_on_terminal(site, archive, b"y\n") == 0
        assert "it keeps its image" in site.run(f"stack deploy -c {site.file} shop", code=1)
        site.run(f"stack deploy --resolve-image changed -c {site.file} shop")
        assert_values(site, FILES, "exported")
        assert version() == "old"
        assert (site.data("m1", "shop_seeds") / "log").read_text() == "run\n"
        assert b"uses" in site.pipe("stack restore -f staging", archive.read_bytes(), code=1)

        site.run("stack rm --volumes --force shop")
        for name in ("device", "app.db"):
            (tmp_path / name).rename(tmp_path / f"lost-{name}")
        assert restore_on_terminal(site, archive, b"y\n") == 0
        site.deploy("shop")
        assert_values(site, FILES, "exported")
        assert version() == "old"


def test_data_on_disks_of_its_own_is_replaced_on_those_disks(tmp_path):
    files = {"db": "/disk/value /volume/value"}
    disk, small = short_directory() / "disk", ("-t", "tmpfs", "-o", "size=512m", "disk")
    with (
        mounted(disk, small),
        local_cluster(short_directory(), 1, 0, is_host_writable=True) as layout,
    ):
        site = Site(layout, tmp_path, DISKS.replace("ROOT", str(disk)))
        site.run("volume create shop_data")
        daemon, other = daemon_of(layout, layout.node("m1")), site.data("m1", "shop_data")
        subprocess.run(["nsenter", f"-t{daemon}", "--mount", "mount", *small, other], check=True)
        site.deploy("shop")
        write(site, files, "exported")
        archive = site.pipe("stack export shop")
        write(site, files, "later")

        refusal = site.pipe("stack restore -f shop", archive, code=1).decode()
        stop, start = (it.split("hivewire")[1] for it in refusal.splitlines() if "hivewire " in it)
        site.run(stop)
        output = site.pipe("stack restore -f shop", archive).decode()
        site.run(start)
        assert_values(site, files, "exported")
        for it in (disk, Path(f"/proc/{daemon}/root{other}")):
            (kept,) = it.glob(".before-*")
            assert f"{it.name}/{kept.name}" in output
            assert (kept / "value").read_text() == "later\n"
            assert (it / "value").read_text() == "exported\n"
        wait_until("no files are staged", lambda: not any(disk.glob(".restore-*")))
