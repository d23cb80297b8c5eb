"""Shared fixtures: a manager and a worker that pull images from a registry on loopback."""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path

import pytest

from cluster.images.skopeo import REGISTRIES_CONF
from cluster.local.layout import Layout
from deploy.demo.registry.server import Registry, running_registry, write_registries_conf
from tests.e2e.clients.test_docker_cli import Docker
from tests.e2e.lab import local_cluster, short_directory


@pytest.fixture(scope="module")
def registry() -> Generator[Registry]:
    with running_registry() as running:
        yield running


@pytest.fixture(scope="module")
def layout(registry: Registry, tmp_path_factory: pytest.TempPathFactory) -> Generator[Layout]:
    conf = tmp_path_factory.mktemp("registry") / "registries.conf"
    write_registries_conf(conf, registry.address)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(REGISTRIES_CONF, str(conf))
        with local_cluster(short_directory(), managers=1, workers=1) as made:
            yield made


@pytest.fixture
def docker(layout: Layout, tmp_path: Path) -> Generator[Docker]:
    """Yield a Docker CLI that is connected to the manager, and remove all services afterwards."""
    made = Docker(layout, 0, tmp_path)
    yield made
    if services := made("service", "ls", "-q").split():
        made("service", "rm", *services)
