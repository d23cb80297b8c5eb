"""Records the files that a real cluster and its client write. All keys in them are throwaways.

The archive contains:

    data/, images/       the data root and the image store of a locked manager
    state                the cluster state that results from its Raft log
    backup, export.tar   the output of `swarm backup` and `volume export`
    config/              the client's configuration directory
    texts.json           keys, tokens and checksums that commands have printed
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from cluster.consensus.recovery import replay_log
from cluster.consensus.storage.files import DiskDirectory
from cluster.formats.local_cluster import Layout
from cluster.node.storage import state_file
from cluster.node.storage.bootstrap import data_key
from cluster.node.storage.config import RAFT_DIRECTORY
from cluster.node.storage.keystore import KeyStore
from cluster.state.codec import encode_snapshot
from cluster.state.snapshot import Snapshot
from cluster.store.replica import Replica
from cluster.volumes.catalog import data_directory
from deploy.demo.registry.packing import archive
from tests.e2e import lab
from tests.support.image_archives import docker_entries, text_layer

IMAGE, VOLUME, PASSWORD = "sample:1", "shop_data", b"sample password"
STACK = """
services:
  db:
    image: host
    command: [sh, -c, "echo started; exec python3 -m http.server 80"]
    volumes: [data:/mnt]
    secrets: [password]
    ports: ["8080:80"]
    deploy: {labels: {hivewire.allow: migrate, hivewire.port.8080.from: 192.0.2.0/24}}
  migrate:
    image: host
    command: "true"
    deploy: {mode: replicated-job}
volumes: {data: {labels: {team: shop}}}
secrets: {password: {file: password}}
"""


def record(path: Path) -> None:
    """Run a cluster, and write its files into the archive `path`."""
    with (
        tempfile.TemporaryDirectory() as name,
        lab.local_cluster(lab.short_directory(), managers=1, workers=0) as layout,
    ):
        directory, node = Path(name), layout.node("m1")
        texts = _use(layout, directory)
        (directory / "texts.json").write_text(json.dumps(texts))
        daemon = lab.daemon_of(layout, node)
        os.kill(daemon, signal.SIGTERM)
        lab.wait_until("the daemon exits", lambda: not Path(f"/proc/{daemon}").exists())
        unneeded = shutil.ignore_patterns(
            "layer", "root", "spare-*", "docker", "run", "freezer", "*.log"
        )
        shutil.copytree(layout.data_root(node), directory / "data", symlinks=True, ignore=unneeded)
        shutil.copytree(layout.images, directory / "images", symlinks=True)
        data_directory(directory / "data", VOLUME).mkdir(parents=True)
        state = replayed(directory / "data", texts["unlock_key"])
        (directory / "state").write_bytes(encode_snapshot(state))
        with tarfile.open(path, "w:gz") as samples:
            samples.add(directory, ".")


def replayed(data_root: Path, unlock_key: str) -> Snapshot:
    """Return the cluster state that results from a stopped manager's Raft snapshot and log."""
    member, keystore, replica = state_file.load(data_root), KeyStore(data_root), Replica()
    assert member is not None
    keystore.open(unlock_key)
    keystore.check(member)
    replay_log(
        DiskDirectory(data_root / RAFT_DIRECTORY),
        node_id=member.node,
        cluster_id=member.cluster,
        data_key=data_key(keystore),
        machine=replica,
    )
    return replica.snapshot()


def _use(layout: Layout, directory: Path) -> dict[str, str]:
    """Deploy a stack, write the client's files into `directory`, and return the printed texts."""
    node = layout.node("m1")
    url = f"unix://{layout.socket(node)}"
    environment = os.environ | {"XDG_CONFIG_HOME": str(directory / "config"), "HIVEWIRE_HOST": url}

    def hivewire(arguments: str, stdin: bytes = b"") -> bytes:
        command = [sys.executable, "-m", "cluster.cli.main", *arguments.split()]
        return subprocess.check_output(command, input=stdin, cwd=directory, env=environment)

    (directory / "compose.yaml").write_text(STACK)
    (directory / "password").write_bytes(PASSWORD)
    hivewire(f"context create prod {url}")
    hivewire(f"image load --tag {IMAGE}", archive(docker_entries(([IMAGE], [text_layer("a")]))))
    hivewire("swarm update --autolock")
    hivewire("stack deploy shop")
    volume = data_directory(layout.data_root(node), VOLUME)
    _fill(volume)
    (directory / "export.tar").write_bytes(hivewire(f"volume export {VOLUME}"))
    hivewire("swarm backup --quiet backup")
    texts = {
        "backup_key": hivewire("swarm backup-key"),
        "unlock_key": hivewire("swarm unlock-key --quiet"),
        "join_token": hivewire("swarm join-token --quiet worker"),
    }
    return {name: text.decode().strip() for name, text in texts.items()}


def _fill(volume: Path) -> None:
    os.chown(volume, 0, 0)  # the only owner that a test without root can restore
    (volume / "directory").mkdir()
    (volume / "directory/rows").write_text("rows")
    (volume / "hard").hardlink_to(volume / "directory/rows")
    (volume / "symbolic").symlink_to("directory/rows")
    with (volume / "sparse").open("wb") as file:
        file.seek(1 << 20)
        file.write(b"end")
