"""Deploys, exports and restores a stack in a local cluster."""

import subprocess
import sys
from pathlib import Path

from cluster.formats.local_cluster import Layout
from cluster.volumes.catalog import data_directory
from tests.e2e.node_control import hivewire


class Site:
    """A Compose file, and the manager m1 on which it is deployed."""

    def __init__(self, layout: Layout, directory: Path, compose: str) -> None:
        self.layout = layout
        self.file = directory / "compose.yaml"
        self.file.write_text(compose)

    def run(self, command, *more, code=0):
        return hivewire(self.layout, "m1", command, *more, code=code)

    def pipe(self, command, data=b"", code=0):
        host = f"unix://{self.layout.socket(self.layout.node('m1'))}"
        program = [sys.executable, "-m", "cluster.cli.main", "-H", host, *command.split()]
        result = subprocess.run(
            program, input=data, capture_output=True, check=False, start_new_session=True
        )
        assert result.returncode == code, (result.stdout[-2000:], result.stderr)
        return result.stdout + result.stderr if "restore" in command else result.stdout

    def deploy(self, stack):
        return self.run(f"stack deploy -c {self.file} {stack}")

    def data(self, node, volume):
        return data_directory(self.layout.data_root(self.layout.node(node)), volume)
