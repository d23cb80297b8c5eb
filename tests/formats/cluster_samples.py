"""Records the files of a whole cluster, on which `tests/e2e/test_stored_releases.py` runs daemons.

The archive contains:

    m1/, m2/, m3/, w1/   the data roots of three managers and a worker
    backup, backup.key   the output of `swarm backup` on m1
    export.tar           the output of `volume export`
    config/              the client's configuration directory

Only the release's own client is used, so that any release can be recorded. All keys are
throwaways, and the certificates are valid for ten years.
"""

import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from cluster.formats.local_cluster import Layout, load
from cluster.volumes.catalog import data_directory
from tests.e2e import lab

VOLUME, ROWS, PASSWORD = "shop_data", "precious rows", "sample password"
STACK = """
services:
  db:
    image: host
    command: [sleep, infinity]
    volumes: [data:/mnt]
    secrets: [password]
    deploy: {placement: {constraints: [node.hostname==w1]}}
  cache:
    image: host
    command: [sleep, infinity]
    volumes: [/mnt]
    deploy: {placement: {constraints: [node.hostname==w1]}}
  web:
    image: host
    command: [sleep, infinity]
    deploy: {placement: {constraints: [node.hostname==m1]}}
  migrate:
    image: host
    command: "true"
    deploy: {mode: replicated-job}
volumes: {data: {}}
secrets: {password: {file: password}}
"""


def record(path: Path, python: str = sys.executable) -> None:
    """Run a cluster with the release that `python` imports, and archive its files in `path`."""
    root = lab.short_directory()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        variables = {"XDG_CONFIG_HOME": str(directory / "config")}

        def hivewire(arguments: str) -> bytes:
            command = [python, "-m", "cluster.cli.main", *arguments.split()]
            return subprocess.check_output(command, cwd=directory, env=os.environ | variables)

        hivewire(f"local up --managers 3 --workers 1 --dir {root}")
        try:
            layout = load(root)
            variables["HIVEWIRE_HOST"] = f"unix://{layout.socket(layout.node('m1'))}"
            (directory / "compose.yaml").write_text(STACK)
            (directory / "password").write_text(PASSWORD)
            hivewire(f"context create prod {variables['HIVEWIRE_HOST']}")
            hivewire("swarm update --cert-expiry 87600h --replacement-delay 10m")
            hivewire("swarm ca --rotate")
            hivewire("stack deploy shop")
            _write_rows(layout.data_root(layout.node("w1")))
            (directory / "export.tar").write_bytes(hivewire(f"volume export {VOLUME}"))
            hivewire("swarm backup --quiet backup")
            (directory / "backup.key").write_bytes(hivewire("swarm backup-key"))
            _copy_data_roots(layout, directory)
        finally:
            variables.pop("HIVEWIRE_HOST", None)
            hivewire(f"local down --dir {root}")
        with tarfile.open(path, "w:gz") as samples:
            samples.add(directory, ".")


def _write_rows(data_root: Path) -> None:
    for volume in (data_root / "docker/volumes").iterdir():
        data = data_directory(data_root, volume.name)
        os.chown(data, 0, 0)  # the only owner that a test without root can restore
        (data / "rows").write_text(ROWS)


def _copy_data_roots(layout: Layout, directory: Path) -> None:
    daemons = [lab.daemon_of(layout, node) for node in layout.nodes]
    for daemon in daemons:
        os.kill(daemon, signal.SIGTERM)
    lab.wait_until("the daemons exit", lambda: not any(map(lab.parent_pid, daemons)))
    unneeded = shutil.ignore_patterns("layer", "root", "spare-*", "run", "freezer", "*.log")
    for node in layout.nodes:
        target = directory / node.name
        shutil.copytree(layout.data_root(node), target, symlinks=True, ignore=unneeded)
