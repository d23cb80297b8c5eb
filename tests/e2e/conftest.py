"""Shared fixtures: a manager and a worker that pull images from a registry on loopback."""

from collections.abc import Generator
from pathlib import Path
from typing import cast

import pytest

from cluster.formats.local_cluster import Layout
from cluster.images.distribution.host_settings import REGISTRIES_CONF
from deploy.demo.registry.server import Registry, running_registry, write_registries_conf
from tests.e2e.docker_cli import Docker
from tests.e2e.lab import local_cluster, short_directory
from tests.e2e.sharing import borrowed

SHARED = "shared_cluster"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the files that share a cluster last, because an idle cluster uses CPU time too."""
    items.sort(key=lambda it: it.get_closest_marker(SHARED) is not None)


@pytest.fixture(scope="session")
def registry() -> Generator[Registry]:
    with running_registry() as running:
        yield running


@pytest.fixture(scope="session")
def registries_conf(registry: Registry, tmp_path_factory: pytest.TempPathFactory) -> Path:
    conf = tmp_path_factory.mktemp("registry") / "registries.conf"
    write_registries_conf(conf, registry.address)
    return conf


@pytest.fixture(scope="session")
def shared_cluster() -> Generator[Layout]:
    """Yield this process's cluster. Tests get it through `layout`, which sets its registry."""
    with local_cluster(short_directory(), managers=1, workers=1) as made:
        yield made


@pytest.fixture(scope="module")
def layout(request: pytest.FixtureRequest, registries_conf: Path) -> Generator[Layout]:
    """Yield a new cluster, or the shared one if the file has the marker `shared_cluster`."""
    file = cast("pytest.Module", request.node)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(REGISTRIES_CONF, str(registries_conf))
        if file.get_closest_marker(SHARED):
            cluster = borrowed(request.getfixturevalue(SHARED))
        else:
            cluster = local_cluster(short_directory(), managers=1, workers=1)
        with cluster as made:
            yield made


@pytest.fixture
def docker(layout: Layout, tmp_path: Path) -> Generator[Docker]:
    """Yield a Docker CLI that is connected to the manager, and remove all services afterwards."""
    made = Docker(layout, 0, tmp_path)
    yield made
    if services := made("service", "ls", "-q").split():
        made("service", "rm", *services)
