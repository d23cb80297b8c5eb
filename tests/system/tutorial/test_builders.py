"""`build:` with the real Docker Engine and podman. `test_build.py` uses buildah."""

import json
import shutil
from pathlib import Path

import pytest

from tests.support.docker_engine import DOCKER_ENGINE, RECENT_DOCKER, RECENT_ROOT, DockerEngine
from tests.support.prerequisites import program
from tests.system.tutorial.site import HOST, Site

# These files use only what Docker's legacy builder supports too.
COMPOSE = """
services:
  app:
    init: true
    build:
      args: [GREETING]
      labels: {purpose: test}
      extra_hosts: ["db:192.0.2.1"]
      network: host
"""
DOCKERFILE = """
FROM scratch
COPY busybox /bin/sh
ARG GREETING
RUN (echo $GREETING; grep -w db /etc/hosts) >/seen
HEALTHCHECK --interval=1s CMD true
CMD sleep 600
"""


@pytest.mark.requires(DOCKER_ENGINE)
def test_docker_builds_an_image_without_buildx(site: Site, tmp_path: Path) -> None:
    engine = DockerEngine(site.lab["w1"].run)
    engine.start()
    variables = f"HIVEWIRE_BUILDER=docker DOCKER_BUILDKIT=0 {_docker_host(site)}"
    try:
        _check_builder(site, tmp_path, "legacy", variables)
    finally:
        engine.stop()


@pytest.mark.requires(RECENT_DOCKER)
def test_buildkit_with_the_containerd_store_is_preferred(site: Site, tmp_path: Path) -> None:
    host, root = site.lab["m1"], RECENT_ROOT
    engine = DockerEngine(host.run, root)
    engine.start("--bridge none --iptables=false", has_containerd_store=True)
    assert "containerd.snapshotter" in engine.docker("info --format '{{.DriverStatus}}'")
    settings = site.directory / "docker"
    settings.mkdir()
    (settings / "cli-plugins").symlink_to(root / "usr/libexec/docker/cli-plugins")
    variables = (
        f"HIVEWIRE_BUILDER= PATH={root}/usr/bin:$PATH DOCKER_CONFIG={settings} "
        f"{_docker_host(site, 'm1')}"
    )
    _check_builder(site, tmp_path, "buildkit", variables)
    assert engine.docker("images --format '{{.Repository}}'").split() == ["buildkit_app"]


def _docker_host(site: Site, host: str = "w1") -> str:
    return f"DOCKER_HOST=unix://{site.lab[host].path('/run/docker.sock')}"


@pytest.mark.requires(program("podman"))
def test_podman_builds_an_image(site: Site, tmp_path: Path) -> None:
    _check_builder(site, tmp_path, "podman", "HIVEWIRE_BUILDER=podman")


def _check_builder(site: Site, project: Path, stack: str, variables: str) -> None:
    """Check that the options take effect, and that a second build changes nothing."""
    (project / "compose.yaml").write_text(COMPOSE)
    (project / "Dockerfile").write_text(DOCKERFILE)
    (project / ".env").write_text("GREETING=hello\n")
    shutil.copy(site.run("command -v busybox"), project)
    deploy = f"{variables} hivewire -H {HOST} stack deploy {stack}"
    site.run(deploy, cwd=project)

    manager, service = site.lab["m1"], f"{stack}_app"
    seen = manager.hivewire(f"exec {service} sh -c 'cat /seen'").split()
    assert seen == ["hello", "192.0.2.1", "db"]
    (image,) = json.loads(manager.docker(f"image inspect {service}"))
    assert image["Config"]["Labels"]["purpose"] == "test"
    assert manager.docker(f"inspect --format {{{{.State.Health.Status}}}} {service}.1") == "healthy"
    assert f"unchanged service {service}" in site.run(deploy, cwd=project)
