"""CPU time of `hivewire image load` against `docker load`. `stack deploy` uploads the same way.

A figure is the time of the client and of all processes of the node. Both daemons run on the same
node and disk, take turns, and start each load with an empty store. The Engine is Debian 13's, with
overlay2. Requires root and the prerequisites of `make test-applications`.
"""

import random
import tempfile
from collections.abc import Sequence
from pathlib import Path

from bench.reporting.output import print_line
from bench.support.command_cost import Command, compare_cpu
from cluster.images.transfer.load import own_architecture
from deploy.demo.registry.packing import Blob, Entry, archive
from tests.support.clusters.base import HIVEWIRE
from tests.support.docker_engine import RECENT_ROOT, DockerEngine
from tests.support.image_archives import json_entry
from tests.system.applications.lab import running_lab

LAYER_BYTES = 256 << 20


def main() -> None:
    """Print the median CPU time of both sides, for a random layer and one of real programs."""
    programs = [it for it in sorted(RECENT_ROOT.glob("usr/*bin/*")) if not it.is_symlink()]
    layers = {
        "image_load_cpu_ms": [Entry("data", random.Random(0).randbytes(LAYER_BYTES))],  # noqa: S311
        "image_load_programs_cpu_ms": [Entry(it.name, it.read_bytes()) for it in programs],
    }
    with running_lab(workers=0) as lab, tempfile.TemporaryDirectory() as directory:
        node, source = lab["m1"], Path(directory, "image.tar")
        engine = DockerEngine(node.run, RECENT_ROOT)
        engine.start(
            f"--storage-driver overlay2 --data-root {node.data_root.parent}/dockerd "
            "--bridge none --iptables=false"
        )
        print_line(engine.docker("info --format 'dockerd {{.ServerVersion}}, {{.Driver}}'"))
        clients = (
            f"{HIVEWIRE} -H unix://{node.socket}",
            f"{RECENT_ROOT}/usr/bin/docker -H unix://{node.path('/run/docker.sock')}",
        )
        ours, theirs = (
            Command(f"{client} image load -i {source}", [node], undo=f"{client} image rm app:1")
            for client in clients
        )
        for metric, entries in layers.items():
            source.write_bytes(_image(entries))
            print_line(f"{source.stat().st_size >> 20} MiB")
            compare_cpu(metric, ours, theirs)


def _image(entries: Sequence[Entry]) -> bytes:
    """Return the archive that `docker save` writes for an image with one layer."""
    layer = Blob(archive(entries))
    rootfs = {"type": "layers", "diff_ids": [layer.digest]}
    config = {"os": "linux", "architecture": own_architecture(), "rootfs": rootfs}
    index = [{"Config": "config.json", "RepoTags": ["app:1"], "Layers": ["layer.tar"]}]
    documents = [json_entry("config.json", config), json_entry("manifest.json", index)]
    return archive([Entry("layer.tar", layer.content), *documents])
