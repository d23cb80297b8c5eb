"""Pulls from a registry that is limited, slow or wrong, as Docker Hub can be."""

import base64
import bz2
import gzip
import lzma
import random
from collections.abc import Generator
from compression import zstd
from pathlib import Path

import pytest

from cluster.formats.images.image import ImageError, LoginRequiredError
from cluster.formats.images.reference import parse_reference
from cluster.images.staging import Staging
from cluster.images.store import ImageStore
from deploy.demo.registry.packing import Blob, Entry, Layer, archive, layer, pack
from deploy.demo.registry.server import IDENTITY_TOKEN, USER, Fault, Registry, running_registry
from tests.support.prerequisites import IMAGES, requires
from tests.unit.api.caller import ALICE, auth
from tests.unit.images.layers import top_file

pytestmark = requires(IMAGES)

CONTENT = random.Random(1).randbytes(300_000)
LAYER = layer([Entry("file", CONTENT)])
DIGEST = Blob(LAYER.blob).digest


@pytest.fixture
def registry() -> Generator[Registry]:
    image = pack([LAYER], {}, is_docker=False)
    with running_registry(images={"library/app:latest": image, "private/app:latest": image}) as it:
        yield it


def requested(registry: Registry, start: str) -> list[dict[str, str]]:
    """Return the headers of the requests that begin with `start`."""
    return [headers for request, headers in registry.log if request.startswith(start)]


async def test_pull_costs_two_counted_requests_and_an_unchanged_tag_none(
    image_store: ImageStore, registry: Registry
) -> None:
    name = parse_reference("app")
    await image_store.registry.describe(name)
    await image_store.ensure("app")
    assert len(registry.manifest_gets) == 2
    registry.pulls_left = 0
    old = await image_store.registry.describe(name)
    registry.images["library/app:latest"] = moved = pack([LAYER], {"User": "x"}, is_docker=False)
    assert await image_store.registry.digest(name) == moved.index.digest != old.digest


async def test_pull_limit_is_reported_without_retries_and_with_a_remedy(
    image_store: ImageStore, registry: Registry
) -> None:
    registry.pulls_left = 0
    with pytest.raises(ImageError, match=r"toomanyrequests.* rate limit.* --with-registry-auth"):
        await image_store.registry.describe(parse_reference("app"))
    assert len(requested(registry, "GET /v2/library/app/manifests")) == 1
    registry.faults = [Fault("manifests", 429, headers={"Retry-After": "3600"})]
    with pytest.raises(ImageError, match=r"retry after 3600 s.* applies to your login"):
        await image_store.ensure(f"{registry.address}/private/app", ALICE["X-Registry-Auth"])


async def test_transient_status_is_retried_at_every_step(
    image_store: ImageStore, registry: Registry
) -> None:
    statuses = {"/v2/$": 503, "/token": 500, "manifests/latest": 503, "GET .*manifests": 429}
    statuses |= {"/blobs/": 502, f"/cdn/{DIGEST}": 504}
    registry.faults = [Fault(pattern, status) for pattern, status in statuses.items()]
    registry.faults += [Fault("GET .*manifests")]
    assert top_file(await image_store.ensure("app")).read_bytes() == CONTENT
    assert not any(it.count for it in registry.faults)


@pytest.mark.parametrize("supports_ranges", [True, False])
async def test_cut_download_is_resumed(
    image_store: ImageStore, registry: Registry, *, supports_ranges: bool
) -> None:
    registry.supports_ranges = supports_ranges
    registry.faults = [Fault(f"/cdn/{DIGEST}", count=2)]
    image = await image_store.ensure(f"app@{registry.manifest('library/app', 'latest').digest}")
    assert top_file(image).read_bytes() == CONTENT
    assert "Range" in requested(registry, f"GET /cdn/{DIGEST}")[-1]


async def test_cdn_gets_no_token_and_cannot_deny_access(
    image_store: ImageStore, registry: Registry
) -> None:
    name, login = f"{registry.address}/private/app", ALICE["X-Registry-Auth"]
    with running_registry() as cdn:
        registry.cdn = cdn
        cdn.faults = [Fault("/cdn/", 403)]
        with pytest.raises(ImageError, match="403") as caught:
            await image_store.ensure(name, login)
        assert "denied" not in str(caught.value)
        await image_store.ensure(name, login)
    assert cdn.log
    assert not [it for it in requested(cdn, "") if "Authorization" in it]


async def test_expired_token_is_replaced(image_store: ImageStore, registry: Registry) -> None:
    challenge = f'Bearer realm="http://{registry.address}/token",error="invalid_token"'
    registry.faults = [Fault("manifests", 401, headers={"WWW-Authenticate": challenge})]
    await image_store.registry.digest(parse_reference("app"))
    assert len(requested(registry, "GET /token")) == 2


@pytest.mark.parametrize(
    "login", [{"identitytoken": IDENTITY_TOKEN}, {"registrytoken": USER}], ids=" ".join
)
async def test_token_login_is_checked_even_for_a_cached_manifest(
    image_store: ImageStore, registry: Registry, login: dict[str, str]
) -> None:
    name = parse_reference(f"{registry.address}/private/app")
    await image_store.registry.describe(name, auth(**login)["X-Registry-Auth"])
    wrong = auth(**dict.fromkeys(login, "wrong"))["X-Registry-Auth"]
    with pytest.raises(LoginRequiredError):
        await image_store.registry.describe(name, wrong)


async def test_basic_challenge_gets_the_password(
    image_store: ImageStore, registry: Registry
) -> None:
    registry.faults = [Fault("/v2/$", 401, headers={"WWW-Authenticate": 'Basic realm="r"'})]
    name = parse_reference(f"{registry.address}/private/app")
    await image_store.registry.digest(name, ALICE["X-Registry-Auth"])
    assert requested(registry, "HEAD")[0]["Authorization"].startswith("Basic ")


async def test_host_name_is_resolved_in_the_sandbox(
    image_store: ImageStore, registry: Registry
) -> None:
    name = parse_reference(f"localhost:{registry.server_port}/library/app")
    assert await image_store.registry.digest(name)


async def test_registry_without_head_is_asked_with_get(
    image_store: ImageStore, registry: Registry
) -> None:
    registry.faults = [Fault("HEAD", 405)]
    assert (await image_store.registry.describe(parse_reference("app"))).is_index
    assert len(registry.manifest_gets) == 1


async def test_mirror_is_preferred_gets_no_login_and_may_lack_the_image(
    image_store: ImageStore, registry: Registry, tmp_path: Path
) -> None:
    with running_registry(images=registry.images) as mirror:
        (tmp_path / "registries.conf").write_text(
            f'[[registry]]\nlocation = "{registry.address}"\ninsecure = true\n'
            f'[[registry.mirror]]\nlocation = "{mirror.address}"\ninsecure = true\n'
        )
        for path, unused in (("library/app", registry), ("private/app", mirror)):
            unused.requests.clear()
            name = parse_reference(f"{registry.address}/{path}")
            await image_store.registry.digest(name, ALICE["X-Registry-Auth"])
            assert unused.requests == []
    assert not [it for it in requested(mirror, "GET /token") if "Authorization" in it]


async def test_denial_says_that_another_location_got_no_login(
    image_store: ImageStore, registry: Registry, tmp_path: Path
) -> None:
    (tmp_path / "registries.conf").write_text(
        f'[[registry]]\nprefix = "moved.test"\nlocation = "{registry.address}"\ninsecure = true\n'
    )
    login = base64.urlsafe_b64encode(b'{"username": "alice", "password": "secret"}').decode()
    with pytest.raises(ImageError, match=f"leads to {registry.address}, which gets no login"):
        await image_store.registry.digest(parse_reference("moved.test/private/app"), login)


async def test_image_without_layers_gets_an_empty_root(
    image_store: ImageStore, registry: Registry
) -> None:
    registry.images["library/bare:1"] = pack([], {}, is_docker=False)
    (root,) = (await image_store.ensure("bare:1")).layers
    assert not list(Path(root).iterdir())  # noqa: ASYNC240


async def test_push_is_retried(image_store: ImageStore, registry: Registry, tmp_path: Path) -> None:
    image = registry.images["library/app:latest"]
    blobs = Staging(tmp_path, tmp_path)
    for blob in image.blobs:
        blobs.put(blob.content)
    registry.faults = [Fault("PUT .*uploads", 502, count=2), Fault("PUT .*manifests", 503)]
    name, login = parse_reference(f"{registry.address}/private/pushed:1"), ALICE["X-Registry-Auth"]
    await image_store.registry.push(blobs, image.manifests[0].content, name, login, print)
    assert registry.pushed["private/pushed:1"] == image.manifests[0]
    assert registry.blobs[DIGEST].content == LAYER.blob


@pytest.mark.parametrize(
    "media_type",
    ["vnd.docker.image.rootfs.diff.tar.zstd", "vnd.oci.image.layer.v1.tar+gzip"],
)
async def test_compression_is_detected_whatever_a_docker_manifest_says(
    image_store: ImageStore, registry: Registry, media_type: str
) -> None:
    layers = []
    for number, compress in enumerate((zstd.compress, gzip.compress, bz2.compress, lzma.compress)):
        content = archive([Entry(f"file{number}", b"content")])
        layers.append(Layer(compress(content), Blob(content).digest, f"application/{media_type}"))
    registry.images["library/mixed:1"] = pack(layers, {}, is_docker=True)
    image = await image_store.ensure(f"mixed@{registry.manifest('library/mixed', '1').digest}")
    for number, directory in enumerate(reversed(image.layers)):
        assert Path(directory, f"file{number}").read_text() == "content"  # noqa: ASYNC240
