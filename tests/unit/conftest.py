"""A registry on loopback, and a store that pulls from it."""

import os
import socket
import time
from collections.abc import Generator
from functools import partial
from pathlib import Path

import pytest
from aiohttp import web_app

from cluster.images.distribution.host_settings import REGISTRIES_CONF
from cluster.images.eviction import evict_unused
from cluster.images.store import ImageStore
from deploy.demo.registry.server import Registry, running_registry, write_registries_conf
from tests.support.prerequisites import NAMESPACES, require
from tests.support.store_audit import audited
from tests.support.throwaway_root import throwaway_root
from tests.unit.free_port import release_ports


def pytest_runtest_teardown() -> None:
    release_ports()
    # aiohttp caches 1,024 handlers with their applications. Those of earlier tests would add up to
    # millions of objects, and each full garbage collection would pause a test for seconds.
    web_app._cached_build_middleware.cache_clear()


@pytest.fixture(scope="session")
def unreachable_registries(tmp_path_factory: pytest.TempPathFactory) -> Generator[Path]:
    """Return a registries.conf that leads every registry to a port that refuses connections."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        conf = tmp_path_factory.mktemp("registries") / "registries.conf"
        write_registries_conf(conf, f"127.0.0.1:{closed.getsockname()[1]}")
        yield conf


@pytest.fixture(autouse=True)
def _no_real_registry(unreachable_registries: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REGISTRIES_CONF, str(unreachable_registries))


@pytest.fixture(scope="module")
def registry() -> Generator[Registry]:
    with running_registry() as running:
        yield running


@pytest.fixture
def image_store(
    tmp_path: Path, registry: Registry, monkeypatch: pytest.MonkeyPatch
) -> Generator[ImageStore]:
    """Return an empty image store that resolves every registry to `registry`."""
    conf = tmp_path / "registries.conf"
    write_registries_conf(conf, registry.address)
    monkeypatch.setenv(REGISTRIES_CONF, str(conf))
    with audited(tmp_path / "images"):
        yield ImageStore(tmp_path / "images", evict=partial(evict_unused, time.time))  # noqa: TID251


@pytest.fixture
def canary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[Path]:
    """Run the test in a throwaway root, and return a file there that must remain untouched."""
    require(NAMESPACES)
    monkeypatch.setattr(os, "sync", lambda: None)  # it would flush the host's disks
    with throwaway_root(tmp_path):
        path = Path("/canary/file")
        path.parent.mkdir()
        path.write_text("canary")
        before = [it.stat().st_ctime_ns for it in (path, path.parent)]
        yield path
        assert list(path.parent.iterdir()) == [path]
        assert path.read_text() == "canary"
        assert [it.stat().st_ctime_ns for it in (path, path.parent)] == before
