"""The tags in an archive take no name from another image, with either client."""

import asyncio
import json
import os
from asyncio.subprocess import PIPE, STDOUT
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import cast

import pytest

from cluster.aio.storage import StorageGuard
from cluster.api.local_images.tags import sync_tags
from cluster.images.peers.fetch import PeerFetcher
from cluster.images.peers.provider import ClusterImages
from cluster.images.store import ImageStore
from cluster.model.ids import NodeId
from cluster.model.local_image import ImageTag
from cluster.model.service import TaskSpec
from cluster.runtime.base import RunSpec, TaskRuntimeError
from cluster.runtime.container import ContainerDriver
from cluster.state.changes import SetImageTag
from deploy.demo.registry.packing import Layer, archive
from deploy.demo.registry.server import Registry
from tests.support.image_archives import config_of, docker_entries, leftovers, text_layer
from tests.support.overtaking import overtaken
from tests.support.prerequisites import CONTAINERS, DOCKER, IMAGES, require, requires
from tests.unit.client.conftest import Shell

pytestmark = [pytest.mark.promise("image-names"), requires(IMAGES)]

APP, FORGED = text_layer("app"), text_layer("forged")
NAME = "postgres:17"
CREATE = "service create --detach --name db"
CONFIRM = f"hivewire image tag {NAME} {NAME}"


class Client:
    """Runs the commands that `hivewire` and `docker` have in common."""

    def __init__(self, program: str, shell: Shell) -> None:
        self.program = program
        self.shell = shell

    async def run(self, command: str, code: int = 0) -> str:
        if self.program == "hivewire":
            return await self.shell.run(*command.split(), code=code)
        env = {"PATH": os.environ["PATH"], "DOCKER_CONFIG": str(self.shell.socket.parent)}
        arguments = ("docker", "-H", f"unix://{self.shell.socket}", *command.split())
        docker = await asyncio.create_subprocess_exec(
            *arguments, stdout=PIPE, stderr=STDOUT, env=env
        )
        output = (await docker.communicate())[0].decode()
        assert docker.returncode == code, output
        return output

    async def load(
        self, *images: tuple[Sequence[str], Sequence[Layer]], options: str = "", code: int = 0
    ) -> str:
        path = self.shell.socket.with_name("images.tar")
        path.write_bytes(archive(docker_entries(*images)))
        return await self.run(f"image load --input {path} {options}", code)

    async def deploy(self, code: int = 0) -> str:
        path = self.shell.socket.with_name("stack.yml")
        path.write_text(json.dumps({"version": "3.8", "services": {"db": {"image": NAME}}}))
        # Docker detaches by default, and Debian 12's version does not have the flag.
        detach = "--detach" if self.program == "hivewire" else ""
        return await self.run(f"stack deploy {detach} -c {path} shop", code)

    def specs(self) -> list[TaskSpec]:
        return [it.spec.task for it in self.shell.backend.snapshot().services.values()]


@pytest.fixture
def hivewire(shell: Shell, image_store: ImageStore) -> Client:
    shell.backend.images = image_store
    return Client("hivewire", shell)


@pytest.fixture(params=["hivewire", "docker"])
def client(request: pytest.FixtureRequest, hivewire: Client) -> Client:
    if request.param == "docker":
        require(DOCKER)
    return Client(request.param, hivewire.shell)


async def test_archive_cannot_take_the_name_of_a_services_image(
    client: Client, image_store: ImageStore
) -> None:
    await client.deploy()
    (pulled,) = client.specs()
    vendor = (["vendor/app:1"], [APP]), ([f"index.docker.io/library/{NAME}"], [FORGED])
    assert "service shop_db" in await client.load(*vendor, code=1)
    assert leftovers(image_store) == []
    await client.run(f"service update --detach --image {NAME} shop_db")
    assert [it.image for it in client.specs()] == [pulled.image]

    await client.load(([], [APP]))
    await client.run(f"image tag {config_of([APP]).digest} {NAME}")
    assert "instead of a registry's image" in await client.deploy()
    assert client.specs()[0].is_image_local


async def test_archive_cannot_replace_a_tag_that_is_uploaded_meanwhile(hivewire: Client) -> None:
    backend = hivewire.shell.backend
    name = f"docker.io/library/{NAME}"
    uploaded = ImageTag("sha256:" + "1" * 64, NodeId("m2"), image_id="sha256:" + "2" * 64)
    with overtaken(backend, "propose", partial(backend.commit, [SetImageTag(name, uploaded)])):
        assert "another image has it" in await hivewire.load(([NAME], [FORGED]), code=1)
    await sync_tags(backend)
    assert backend.snapshot().image_tags == {name: uploaded}


async def test_unused_name_from_an_archive_needs_confirmation(
    client: Client, registry: Registry
) -> None:
    await client.load(([NAME], [APP]))
    registry.requests.clear()
    assert CONFIRM in await client.run(f"{CREATE} {NAME}", code=1)
    assert CONFIRM in await client.deploy(code=1)
    assert client.specs() == []

    await client.run(f"image tag {NAME} {NAME}")
    await client.run(f"{CREATE} {NAME}")
    assert client.specs()[0].is_image_local
    assert registry.requests == []


async def test_unconfirmed_name_is_refused_by_every_manager_but_not_with_a_digest(
    hivewire: Client, image_store: ImageStore, tmp_path: Path
) -> None:
    backend = hivewire.shell.backend
    await hivewire.load(([NAME], [FORGED]))
    await sync_tags(backend)
    backend.images = ImageStore(tmp_path / "other")
    assert CONFIRM in await hivewire.run(f"{CREATE} --no-resolve-image {NAME}", code=1)
    await hivewire.run(f"{CREATE} --no-resolve-image {NAME}@{APP.diff_id}")
    assert not hivewire.specs()[0].is_image_local

    backend.images = image_store
    await hivewire.run(f"image pull {NAME}")
    await hivewire.deploy()
    assert not any(it.is_image_local for it in hivewire.specs())


async def test_archive_cannot_move_a_local_tag_unless_the_operator_names_it(
    hivewire: Client, image_store: ImageStore, tmp_path: Path
) -> None:
    backend = hivewire.shell.backend
    await hivewire.load(([NAME], [APP]), options=f"--tag {NAME}")
    for backend.images in (image_store, ImageStore(tmp_path / "other")):
        assert "--tag" in await hivewire.load(([NAME], [FORGED]), code=1)
        await hivewire.load(([NAME], [APP]))  # the same image stays confirmed
        await hivewire.deploy()

    several = (["vendor/app:1", "vendor/app:2"], [FORGED]), ([NAME], [APP, FORGED])
    await hivewire.load(*several, options="--tag missing", code=1)
    loaded = await hivewire.load(*several, options="--quiet --tag vendor/app:1")
    assert loaded == "Loaded image: vendor/app:1\n"
    await hivewire.load(*several, options=f"--tag {NAME}")
    await hivewire.deploy()
    assert hivewire.specs()[0].image.endswith((await backend.images.ensure(NAME)).digest)


@requires(CONTAINERS)
async def test_archive_on_a_worker_reaches_no_service_and_moves_no_tag(
    outside: Shell, image_store: ImageStore, tmp_path: Path
) -> None:
    outside.backend.images = image_store
    worker = Client("hivewire", outside)
    pulled = await image_store.ensure("nginx:1.27")
    await worker.load((["nginx:1.27"], [FORGED]), code=1)
    await worker.run(f"image save nginx:1.27 --output {tmp_path}/saved.tar")
    await worker.run(f"image load --input {tmp_path}/saved.tar")
    assert await image_store.ensure("nginx:1.27") == pulled
    assert [it.local_tags for it in image_store.stored()] == [()]

    await worker.load(([NAME], [FORGED]))
    await worker.load(([NAME], [APP]), code=1)
    driver = ContainerDriver(
        ClusterImages(image_store, cast("PeerFetcher", None)), StorageGuard(image_store.directory)
    )
    task = RunSpec("t1", "db.1", NAME, ("true",))
    with pytest.raises(TaskRuntimeError, match=CONFIRM):
        await driver.prepare(task, tmp_path, print)
    await driver.prepare(replace(task, is_standalone=True), tmp_path, print)
    await driver.prepare(replace(task, image=config_of([FORGED]).digest), tmp_path, print)
