"""Stack rollbacks and the canary guide, with a manager and a worker."""

import json
from pathlib import Path

import pytest

from cluster.formats.local_cluster import Layout
from deploy.demo.registry.images import base
from deploy.demo.registry.packing import archive
from tests.e2e.docker_cli import Docker
from tests.e2e.lab import wait_until
from tests.support.image_archives import docker_entries, text_layer
from tests.support.prerequisites import CLUSTER_CONTAINERS, DOCKER, requires
from tests.support.walkthrough import section, walkthrough

pytestmark = [requires(CLUSTER_CONTAINERS, DOCKER), pytest.mark.slow, pytest.mark.shared_cluster]
STACK = """
x-app: &app {image: app, build: ., stop_grace_period: 0s}
services:
  web:
    <<: *app
    command: sh -c "grep -v broken /file && exec sleep 1000"
    deploy: {update_config: {failure_action: rollback, monitor: 2s}}
  worker: {<<: *app, command: sleep 1000}
"""


def running_images(docker: Docker, *services: str) -> list[str]:
    """Return the image of each task that runs, with its digest if it is local."""
    style = "--format={{.CurrentState}},{{.Image}}"
    lines = docker("service", "ps", "--no-trunc", style, *services).splitlines()
    return sorted(line.split(",")[1] for line in lines if line.startswith("Running"))


@pytest.mark.promise("image-available")
def test_stack_returns_to_a_local_image_that_only_a_release_keeps(
    docker: Docker, layout: Layout, tmp_path: Path
) -> None:
    def hivewire(command: str, code: int = 0) -> str:
        return docker.hivewire(*command.split(), code=code, cwd=tmp_path)

    def deploy(version: str, options: str = "--detach", code: int = 0) -> str:
        layers = [base(), text_layer(version)]
        (tmp_path / "app.tar").write_bytes(archive(docker_entries(([], layers))))
        hivewire("image load --input app.tar --tag app")
        output = hivewire(f"stack deploy --no-build {options} shop", code)
        assert "warning" not in output
        return output

    def wait_for(image: str) -> None:
        wait_until(image, lambda: running_images(docker, "shop_web", "shop_worker") == [image] * 2)

    def deployed() -> str:
        (service,) = json.loads(docker("service", "inspect", "shop_worker"))
        return str(service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"])

    (tmp_path / "compose.yaml").write_text(STACK)
    images: list[str] = []
    for version in "123":
        deploy(version)
        images.append(deployed())
        wait_for(images[-1])
    assert "Rolled back: shop_web, shop_worker" in deploy("broken", "", 1)
    wait_for(images[2])
    assert "was rolled back" in hivewire("stack deploy --no-build shop", 1)

    for node in (docker, Docker(layout, 1, tmp_path)):
        node("image", "prune", "--all", "--force")
        node("image", "inspect", images[0])
    hivewire("stack rollback --detach shop 1")
    wait_for(images[0])
    assert "1 (current)" in hivewire("stack history shop")
    hivewire("stack rm shop")


def test_canary_is_promoted_and_rolled_back_as_in_the_guide(docker: Docker, tmp_path: Path) -> None:
    def tags() -> str:
        return "".join(it.partition("@")[0][-1] for it in running_images(docker, "web"))

    options = "--detach --name web --replicas 3 --update-monitor 1s --rollback-monitor 1s"
    docker("service", "create", *options.split(), "nginx:1")
    wait_until("the replicas run", lambda: tags() == "111")
    env = {"HIVEWIRE_HOST": docker.environment["DOCKER_HOST"]}
    page = tmp_path / "canary.md"
    page.write_text(section("docs/guides/releases.md", "Release to one replica first"))
    with walkthrough(page, tmp_path, env) as reader:
        reader.run("--update-delay 24h")
        wait_until("the canary runs", lambda: tags() == "112")
        reader.run("--update-delay 0s")
        assert tags() == "222"
        reader.run("service rollback")
        assert tags() == "111"
