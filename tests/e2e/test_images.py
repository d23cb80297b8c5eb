"""Image commands of Docker clients, with a manager, a worker and a registry on loopback."""

import json
from pathlib import Path

import pytest
from docker import DockerClient, errors

from cluster.formats.local_cluster import Layout
from deploy.demo.registry.server import PASSWORD, USER, Registry
from tests.e2e.docker_cli import Docker
from tests.e2e.lab import wait_until
from tests.support.prerequisites import CLUSTER_CONTAINERS, DOCKER, requires

pytestmark = [
    pytest.mark.promise("image-available"),
    pytest.mark.promise("pinned-image"),
    requires(CLUSTER_CONTAINERS, DOCKER),
    pytest.mark.slow,
    pytest.mark.shared_cluster,
]


def image_of(docker: Docker, service: str) -> str:
    return docker(
        "service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", service
    )


def test_service_image_is_pinned_to_registry_digest(
    docker: Docker, layout: Layout, tmp_path: Path
) -> None:
    created = docker("service", "create", "--name", "web", "--replicas", "2", "--quiet", "nginx")
    assert "could not be accessed" not in created
    assert image_of(docker, "web").startswith("nginx:latest@sha256:")
    placement = docker(
        "service", "inspect", "--format", "{{json .Spec.TaskTemplate.Placement.Platforms}}", "web"
    )
    assert {it["Architecture"] for it in json.loads(placement)} == {"amd64", "arm64"}
    assert docker("service", "ls", "--format", "{{.Image}} {{.Replicas}}") == "nginx:latest 2/2"
    assert docker("service", "ps", "--format", "{{.Image}}", "web").split() == ["nginx:latest"] * 2

    worker = Docker(layout, 1, tmp_path)
    for node in (docker, worker):
        assert docker("images", "--format", "{{.Repository}}:{{.Tag}}") == "nginx:latest"
        assert "is using its referenced image" in node("rmi", "nginx", code=1)
        assert "Total reclaimed space: 0B" in node("image", "prune", "--all", "--force")
    docker("service", "rm", "web")
    wait_until("the image is unused", lambda: "Deleted" in worker("image", "prune", "-af"))
    assert docker("images", "-q") == ""


def test_image_is_pulled_tagged_and_removed(docker: Docker) -> None:
    pulled = docker("pull", "redis:7")
    assert "Status: Downloaded newer image for redis:7" in pulled
    assert docker("image", "inspect", "--format", "{{.Architecture}}", "redis:7")
    docker("tag", "redis:7", "shop/cache:1")
    assert "redis" in docker("system", "df", "--verbose")
    assert int(docker("info", "--format", "{{.Images}}")) > 0
    assert "Untagged: shop/cache:1" in docker("rmi", "redis:7", "shop/cache:1")
    assert "No such image: redis:7" in docker("rmi", "redis:7", code=1)
    assert "manifest unknown" in docker("pull", "missing/x", code=1)
    assert "not supported" in docker("search", "redis", code=1)


def test_sdk_manages_images(layout: Layout) -> None:
    client = DockerClient(base_url=f"unix://{layout.socket(layout.nodes[0])}")
    image = client.images.pull("postgres", tag="16")
    assert image.tags == ["postgres:16"]
    assert image.tag("shop/db", tag="1")
    assert client.images.get_registry_data("postgres:16").has_platform("linux/amd64")
    assert [it.id for it in client.images.list("postgres")] == [image.id]
    with pytest.raises(errors.ImageNotFound):
        client.images.get("missing/x")
    with pytest.raises(errors.NotFound, match="manifest unknown"):
        client.images.pull("missing/x", tag="1")
    client.images.remove("shop/db:1")
    client.images.remove(image.id, force=True)
    assert client.images.list("postgres") == []
    assert client.images.prune()["SpaceReclaimed"] == 0
    assert not any("postgres:16" in it["RepoTags"] for it in client.df()["Images"])
    client.close()


def test_image_is_saved_loaded_run_by_id_and_pushed(
    docker: Docker, registry: Registry, tmp_path: Path
) -> None:
    name, archive = f"{registry.address}/shop/tool:1", str(tmp_path / "tool.tar")
    docker("pull", "alpine:saved")
    docker("tag", "alpine:saved", name)
    docker("save", "--output", archive, name)
    assert "Deleted" in docker("rmi", "alpine:saved", name)
    assert f"Loaded image: {name}" in docker("load", "--input", archive)

    registry.requests.clear()
    image = docker("image", "inspect", "--format", "{{.Id}}", name)
    for given in (name, image, image[7:], image[7:19]):
        assert docker("run", "--rm", given, "cat", "/srv/www/tag") == "saved"
    assert registry.requests == []
    assert "1: digest: sha256:" in docker("push", name)
    docker("rmi", "--force", name)


def test_private_image_runs_only_with_registry_auth(docker: Docker, registry: Registry) -> None:
    """This runs last, because a later `image prune` would count the manager's spare."""
    image = f"{registry.address}/private/web:1"
    refused = docker("login", "-u", USER, "-p", "wrong", registry.address, code=1)
    assert "login to" in refused
    assert "Login Succeeded" in docker("login", "-u", USER, "-p", PASSWORD, registry.address)
    docker("service", "create", "--name", "open", "--detach", image)
    wait_until(
        "the pull is denied",
        lambda: "pull access denied" in docker("service", "ps", "--no-trunc", "open"),
    )
    docker("service", "rm", "open")

    docker("service", "create", "--name", "web", "--with-registry-auth", "--quiet", image)
    assert image_of(docker, "web").startswith(f"{image}@sha256:")
    docker("service", "update", "--env-add", "A=1", "--quiet", "web")
    assert docker.replicas("web") == "1/1"
    assert "Downloaded" in docker("pull", image) or "up to date" in docker("pull", image)
