"""A service with data keeps its image when its tag moves, with real daemons."""

from __future__ import annotations

from pathlib import Path

import pytest

from deploy.demo.registry.images import base
from deploy.demo.registry.packing import archive
from tests.e2e.docker_cli import Docker
from tests.support.image_archives import docker_entries, text_layer
from tests.support.prerequisites import CLUSTER_CONTAINERS, DOCKER, requires

pytestmark = [requires(CLUSTER_CONTAINERS, DOCKER), pytest.mark.slow, pytest.mark.shared_cluster]
STACK = """
volumes: {data: {}}
services:
  db:
    image: moving-db
    command: sleep 1000
    stop_grace_period: 0s
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 1s}}
"""


def test_service_with_data_keeps_its_image_until_asked(docker: Docker, tmp_path: Path) -> None:
    def hivewire(command: str, code: int = 0) -> str:
        return docker.hivewire(*command.split(), code=code, cwd=tmp_path)

    def publish(version: str) -> None:
        layers = [base(), text_layer(version)]
        (tmp_path / "db.tar").write_bytes(archive(docker_entries(([], layers))))
        hivewire("image load --input db.tar --tag moving-db")

    def version() -> str:
        return hivewire("exec tags_db cat /file").strip()

    file = tmp_path / "compose.yaml"
    file.write_text(STACK)
    publish("first")
    assert "`pull_policy: missing`" in hivewire("stack deploy tags")
    publish("second")
    assert "pull_policy: always" in hivewire("stack deploy tags", 1)
    hivewire("stack rm tags")
    assert "pull_policy: missing" in hivewire("stack deploy tags", 1)

    file.write_text(f"{STACK}    pull_policy: missing\n")
    hivewire("stack deploy tags")
    assert version() == "first"
    hivewire("stack deploy --resolve-image always tags")
    assert version() == "second"
