"""The store against a real registry on loopback, with real layers."""

import asyncio
import contextlib
import os
import stat
import struct
from collections.abc import AsyncGenerator
from functools import partial
from pathlib import Path

import pytest

from cluster.formats.images.image import Image, ImageError, ImageNotFoundError, Progress
from cluster.formats.images.reference import parse_reference
from cluster.images import relay
from cluster.images.distribution.host_settings import REGISTRIES_CONF
from cluster.images.distribution.messages import (
    Call,
    Cause,
    Done,
    Failure,
    Reply,
    Target,
)
from cluster.images.registry import Registry
from cluster.images.session import ANSWER_TIMEOUT_S
from cluster.images.store import ImageStore
from deploy.demo.registry.server import PASSWORD, USER, write_registries_conf
from deploy.demo.registry.server import Registry as LoopbackRegistry
from tests.fakes.registry import scripted
from tests.support.prerequisites import IMAGES, requires
from tests.unit.api.caller import auth
from tests.unit.virtual_time import virtual

pytestmark = requires(IMAGES)


@pytest.fixture
def store(image_store: ImageStore) -> ImageStore:
    return image_store


def read(image: Image, path: str) -> str | None:
    """Return a file's content from the topmost layer that has it, or None if it is deleted."""
    for layer in image.layers:
        found = Path(layer) / path
        if found.is_char_device():
            return None
        if found.exists():
            return found.read_text()
    return None


async def test_image_is_pulled_and_shares_base_layer(store: ImageStore) -> None:
    seen: list[Progress] = []
    image = await store.ensure("nginx:1.27", on_progress=seen.append)

    assert read(image, "srv/www/tag") == "1.27"
    assert image.config.command == ("serve", "80")
    assert image.config.exposed_ports == (("tcp", 80),)
    assert store.find("docker.io/library/nginx:1.27") == image
    assert {"Pulling fs layer", "Pull complete"} <= {it.status for it in seen}
    other = await store.ensure("nginx:1.28")
    assert other.layers[-1] == image.layers[-1], "the base is shared"


async def test_unpacked_layers_keep_whiteouts_links_and_metadata(store: ImageStore) -> None:
    image = await store.ensure("test/layers")

    assert read(image, "data/gone") is None
    assert read(image, "data/old") == "new"
    assert read(image, "data/replaced") == "a file now"
    assert read(image, "data/second") == "linked"
    top = Path(image.layers[0])
    assert read(image, "opaque/below") is None
    assert read(image, "opaque/above") == "above"
    assert os.getxattr(top / "data/attributed", "user.note") == b"kept"
    if os.geteuid() == 0:
        ping = struct.unpack("<5I", os.getxattr(top / "data/ping", "security.capability"))
        assert ping[:2] == (0x02000000, 1 << 13), "it starts without CAP_NET_RAW, too"
    owned = (top / "data/old").stat()
    assert (owned.st_uid, stat.S_IMODE(owned.st_mode)) == (1000, 0o600)
    assert stat.S_IMODE((Path(image.layers[-1]) / "tmp").stat().st_mode) == 0o1777


async def test_docker_manifests_keep_their_health_check(store: ImageStore) -> None:
    image = await store.ensure("test/health")

    assert image.config.health.test == ("CMD-SHELL", "test -e /tmp/well")
    assert image.config.health.interval_s == 1.0  # raised from 0.2


async def test_stored_image_is_used_when_registry_is_unreachable(
    store: ImageStore, registry: LoopbackRegistry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = await store.ensure("redis:7")
    pinned = f"redis:7@{image.digest}"
    registry.requests.clear()

    await store.ensure(pinned)
    assert registry.requests == []
    write_registries_conf(tmp_path / "gone.conf", "127.0.0.1:1")
    monkeypatch.setenv(REGISTRIES_CONF, str(tmp_path / "gone.conf"))
    assert (await store.ensure("redis:7")).id == image.id
    with pytest.raises(ImageError, match="connection refused"):
        await store.ensure("redis:8")


async def test_pull_fails_when_store_is_not_writable(store: ImageStore, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    broken = ImageStore(tmp_path / "file" / "images", store.registry)
    with pytest.raises(ImageError, match=r"failed to store image nginx:1\.27: .*Not a directory"):
        await broken.pull(parse_reference("nginx:1.27"))


async def test_pull_errors_use_docker_messages(
    store: ImageStore, registry: LoopbackRegistry
) -> None:
    with pytest.raises(ImageNotFoundError, match="manifest for missing/x:latest not found"):
        await store.ensure("missing/x")
    private = f"{registry.address}/private/x"
    with pytest.raises(ImageNotFoundError, match=f"pull access denied for {private}"):
        await store.ensure(private)
    with pytest.raises(ImageError, match="must be lowercase"):
        await store.ensure("Nginx")


async def test_concurrent_pulls_download_each_blob_once(
    store: ImageStore, registry: LoopbackRegistry
) -> None:
    registry.requests.clear()
    images = await asyncio.gather(*(store.ensure("many:1") for _ in range(8)))

    assert len(set(images)) == 1
    blobs = [it for it in registry.requests if "many blobs" in it]
    assert len(blobs) == len(set(blobs))


async def test_image_is_pulled_through_relay(store: ImageStore, tmp_path: Path) -> None:
    path = tmp_path / "relay.sock"
    cut_off = ImageStore(store.directory, Registry(partial(relay.connect, path)))
    with pytest.raises(ImageError, match=f"registry relay at {path}: No such file"):
        await cut_off.ensure("relayed:1")
    async with relay.serve(path):
        image = await cut_off.ensure("relayed:1")
        assert read(image, "srv/www/tag") == "1"
        with pytest.raises(ImageNotFoundError, match="manifest unknown"):
            await cut_off.ensure("missing/x")


async def test_daemons_can_write_same_tag_concurrently(store: ImageStore) -> None:
    await store.ensure("nginx:1.27")
    (image,) = store.stored()
    name = parse_reference("shop/web:1")

    async def tag() -> None:
        other = ImageStore(store.directory)
        for _ in range(20):
            await other.tag(image, name)

    await asyncio.gather(*(asyncio.to_thread(asyncio.run, tag()) for _ in range(4)))
    assert store.find("shop/web:1")


@pytest.mark.promise("registry-client")
async def test_login_is_sent_only_to_its_registry(
    store: ImageStore, registry: LoopbackRegistry
) -> None:
    def login(server: str) -> str:
        return auth(username=USER, password=PASSWORD, serveraddress=server)["X-Registry-Auth"]

    private = parse_reference(f"{registry.address}/private/x")
    assert await store.registry.digest(private, login(f"https://{registry.address}/v1/"))
    with pytest.raises(ImageNotFoundError, match="pull access denied"):
        await store.registry.digest(private, login("127.0.0.1:1"))


async def test_stored_image_is_used_after_credentials_expire(
    store: ImageStore, registry: LoopbackRegistry
) -> None:
    name = f"{registry.address}/private/app"
    valid, expired = (auth(username=USER, password=it)["X-Registry-Auth"] for it in (PASSWORD, "x"))
    image = await store.ensure(f"{name}:1", valid)
    assert await store.ensure(f"{name}:1", expired) == image
    with pytest.raises(ImageError, match="docker login"):
        await store.ensure(f"{name}:2", expired)


@pytest.mark.promise("image-available")
async def test_restart_does_not_contact_the_registry(
    store: ImageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = await store.ensure("nginx:1.27", is_restart=True)
    monkeypatch.delattr(store, "registry")
    assert await store.ensure("nginx:1.27", is_restart=True) == image


@pytest.mark.promise("image-available")
async def test_stored_image_stands_in_for_a_silent_registry(
    store: ImageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = await store.ensure("redis:7")
    monkeypatch.setattr("cluster.images.registry.SILENT_S", 0.01)
    silent = ImageStore(store.directory, scripted(SlowRegistry()))
    async with asyncio.timeout(ANSWER_TIMEOUT_S / 2):
        assert await silent.ensure("redis:7") == image


class SlowRegistry:
    """A client whose registry first responds after `delay_s`."""

    delay_s = 3600.0

    async def __call__(self, target: Target, _call: Call) -> AsyncGenerator[Reply]:
        await asyncio.sleep(min(self.delay_s, target.first_response_s))
        is_silent = self.delay_s > target.first_response_s
        yield Failure(Cause.SILENT, "") if is_silent else Done(f"sha256:{'a' * 64}")


@virtual
async def test_silence_is_remembered_until_the_registry_answers_or_a_minute_ends() -> None:
    server, clock = SlowRegistry(), asyncio.get_running_loop().time
    registry = scripted(server)

    async def waited_s(name: str, delay_s: float = 3600.0) -> int:
        server.delay_s, begun, reference = delay_s, clock(), parse_reference(name)
        with contextlib.suppress(ImageError):
            await registry.digest(reference, has_alternative=True)
        return round(clock() - begun)

    assert [await waited_s(it) for it in ("a.test/x", "a.test/y", "b.test/x")] == [10, 2, 10]
    assert [await waited_s("a.test/x", it) for it in (1, 5, 3600)] == [1, 5, 10]
    slow = [await waited_s("a.test/x", 5) for _ in range(32)]
    assert (slow[0], slow[-1]) == (2, 5), "a slow registry is not given up for good"


async def test_damaged_blobs_are_downloaded_again(store: ImageStore) -> None:
    image = await store.ensure("nginx:1.27")
    entry = store.catalog.find(parse_reference("nginx:1.27"))
    assert entry is not None
    store.blob(store.manifest(entry.manifest).layers[-1]).write_bytes(b"garbage")
    for path in (*store.directory.glob("layers/*.blob"), store.blob(entry.config)):
        path.write_bytes(b"\xff")
    assert await store.ensure("nginx:1.27") == image
