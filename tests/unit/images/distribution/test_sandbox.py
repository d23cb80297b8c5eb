"""The confinement of the registry client, its TLS settings, and the checks of its replies."""

import asyncio
import os
import socket
import ssl
import subprocess
import sys
from base64 import b64encode
from collections.abc import AsyncGenerator, Generator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cluster.aio.storage import StorageGuard
from cluster.formats.images.image import ImageError, SilentRegistryError
from cluster.formats.images.manifest import MANIFEST_BYTES_MAX
from cluster.formats.images.reference import parse_reference
from cluster.images.distribution import channel
from cluster.images.distribution.host_settings import REGISTRIES_CONF
from cluster.images.distribution.messages import (
    Call,
    Data,
    Done,
    GetBlobs,
    GetManifest,
    Reply,
    Resolve,
    Target,
)
from cluster.images.distribution.sandbox import USER_ID
from cluster.images.registry import Registry
from cluster.images.store import ImageStore
from deploy.demo.registry.packing import Blob, Entry, layer, pack
from deploy.demo.registry.server import PASSWORD, write_registries_conf
from deploy.demo.registry.server import Registry as LoopbackRegistry
from tests.fakes.registry import failure, scripted, tampered
from tests.support.disks import SECOND_DISK, private_event_loop, second_disk
from tests.support.prerequisites import IMAGES, USER_NAMESPACES, program, requires
from tests.unit.api.caller import auth
from tests.unit.images.layers import HONEST, compressed

pytestmark = [pytest.mark.promise("registry-client"), requires(IMAGES)]

PULL = """
import asyncio, pathlib, sys
from cluster.images.store import ImageStore
asyncio.run(ImageStore(pathlib.Path(sys.argv[1])).ensure(sys.argv[2], sys.stdin.read()))
"""


@pytest.fixture
def listener() -> Generator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        yield server


@pytest.mark.parametrize(
    ("prefix", "user"),
    [
        pytest.param((), USER_ID, id="root"),
        pytest.param(("unshare", "-Ur"), 0, marks=requires(USER_NAMESPACES), id="one ID"),
    ],
)
def test_client_is_confined_during_a_pull(
    listener: socket.socket, tmp_path: Path, prefix: tuple[str, ...], user: int
) -> None:
    """The pull goes through a proxy that never responds."""
    (tmp_path / "canary").touch()
    environment = {**os.environ, "CANARY": "1", "NO_PROXY": "", "no_proxy": ""}
    environment["HTTPS_PROXY"] = f"http://127.0.0.1:{listener.getsockname()[1]}"
    environment.pop(REGISTRIES_CONF, None)
    image = f"registry.test/app@sha256:{'a' * 64}"
    command = [*prefix, sys.executable, "-c", PULL, str(tmp_path / "images"), image]
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=environment, text=True) as daemon:
        try:
            assert daemon.stdin
            daemon.stdin.write(auth(username="me", password=PASSWORD)["X-Registry-Auth"])
            daemon.stdin.close()
            with listener.accept()[0] as connection:
                assert connection.recv(100).startswith(b"CONNECT registry.test:443")
                children = psutil.Process(daemon.pid).children(recursive=True)
                (process,) = (it for it in children if not it.children())
                status = Path(f"/proc/{process.pid}/status").read_text().splitlines()
                root = Path(f"/proc/{process.pid}/root")
                assert {*process.uids(), *process.gids()} == {user}
                assert {f"CapPrm:\t{0:016}", "NoNewPrivs:\t1", "Seccomp:\t2"} <= {*status}
                for hidden in (tmp_path, "/etc/passwd", "/proc", "/run", "/dev"):
                    assert not Path(f"{root}{hidden}").exists()
                assert (root / "etc/hosts").read_text() == Path("/etc/hosts").read_text()
                assert [it.name for it in root.iterdir()] == ["etc"]
                assert "CANARY" not in process.environ()
                for secret in (PASSWORD, b64encode(f"me:{PASSWORD}".encode()).decode()):
                    assert secret not in str([(it.cmdline(), it.environ()) for it in children])
                daemon.kill()
                connection.settimeout(60)
                while connection.recv(4096):  # the client ends with the daemon
                    pass
        finally:
            daemon.kill()


@requires(program("openssl"))
async def test_client_reads_the_ca_and_private_client_key_of_a_registry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is behind a proxy, because a registry on loopback is not verified."""

    async def respond(_request: web.BaseRequest) -> web.Response:
        return web.json_response({"schemaVersion": 2})

    certificate, key = tmp_path / "client.cert", tmp_path / "client.key"
    openssl = await asyncio.create_subprocess_exec(
        "openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt",
        "ec_paramgen_curve:P-256", "-subj", "/CN=test", "-addext",
        "subjectAltName=DNS:registry.test", "-out", certificate, "-keyout", key,
    )  # fmt: skip
    assert await openssl.wait() == 0
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificate)
    context.load_cert_chain(certificate, key)
    context.verify_mode = ssl.CERT_REQUIRED
    server = RawTestServer(respond)
    await server.start_server(ssl=context)
    address = "registry.test"
    directory = tmp_path / ".config/containers/certs.d" / address
    directory.mkdir(mode=0o700, parents=True)
    for path in (certificate, key):
        (directory / path.name).symlink_to(path)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "site.pem").write_bytes(key.read_bytes() + certificate.read_bytes())
    name = parse_reference(f"{address}/nginx:1")

    async def tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if b"Proxy-Authorization: Basic bWU6cHc=" in await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            answers, requests = await asyncio.open_connection(server.host, server.port)
            await asyncio.gather(copy(reader, requests), copy(answers, writer))
        writer.close()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while chunk := await reader.read(4096):
                writer.write(chunk)

    async with server, await asyncio.start_server(tunnel, "127.0.0.1") as proxy:
        monkeypatch.setenv("HTTPS_PROXY", f"me:pw@127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        monkeypatch.setenv("NO_PROXY", "other.test")
        with pytest.raises(ImageError, match=r"self-signed.* /etc/docker/certs.d/"):
            await Registry().digest(name)
        with monkeypatch.context() as patch:
            patch.setenv("SSL_CERT_FILE", str(tmp_path / "site.pem"))
            assert await Registry().digest(name)
        (directory / "ca.crt").symlink_to(certificate)
        assert await Registry().digest(name)


async def test_slow_registry_is_not_silent_after_its_first_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_silent = True

    async def respond(request: web.BaseRequest) -> web.Response:
        await asyncio.sleep(60 if is_silent else 1.2 * (request.method == "HEAD"))
        return web.Response(headers={"Docker-Content-Digest": Blob(b"").digest})

    monkeypatch.setattr("cluster.images.registry.STILL_SILENT_S", 1.0)
    async with RawTestServer(respond) as server:
        write_registries_conf(tmp_path / "conf", server.make_url("/").authority)
        monkeypatch.setenv(REGISTRIES_CONF, str(tmp_path / "conf"))
        client, name = Registry(), parse_reference("nginx")
        with monkeypatch.context() as patch:
            patch.setattr("cluster.images.registry.SILENT_S", 0.1)
            with pytest.raises(SilentRegistryError, match=r"timed out: .* does not respond"):
                await client.digest(name, has_alternative=True)
        is_silent = False
        assert await client.digest(name, has_alternative=True)


@pytest.mark.parametrize(
    ("attack", "error"),
    [
        ("content", "has digest"),
        ("endless", "expected at most"),
        ("unlisted", "an unexpected blob"),
        ("omitted", "a blob is missing"),
        ("other digest", "another image"),
        ("other manifest", "does not match its digest"),
        ("large manifest", "expected at most"),
    ],
)
async def test_forged_reply_of_the_client_is_rejected(
    tmp_path: Path, attack: str, error: str
) -> None:
    image = pack([compressed(HONEST)], {}, is_docker=False)
    other = pack([layer([Entry("other")])], {}, is_docker=False).manifests[0]
    blobs = {it.digest: it.content for it in image.blobs}
    forged = {"other manifest": other.content, "large manifest": bytes(MANIFEST_BYTES_MAX + 1)}

    async def script(target: Target, call: Call) -> AsyncGenerator[Reply]:
        if isinstance(call, Resolve):
            yield Done(other.digest if attack == "other digest" else target.reference.digest)
        elif isinstance(call, GetManifest):
            yield Done(call.digest, forged.get(attack, image.manifests[0].content))
        elif attack == "unlisted":
            yield Data(other.digest, other.content)
        elif attack != "omitted":
            while attack == "endless":
                yield Data(call.digests[0], bytes(1000))
            yield Data(call.digests[0], blobs[call.digests[0]][::-1])
            yield Data(call.digests[0])
        yield Done()

    store = ImageStore(tmp_path, scripted(script))
    with pytest.raises(ImageError, match=error):
        await store.ensure(f"forged/reply@{image.manifests[0].digest}")
    assert not store.stored()
    assert not list((store.directory / "blobs/sha256").iterdir())


async def test_only_stored_blobs_of_the_same_registry_are_reused(
    image_store: ImageStore, registry: LoopbackRegistry
) -> None:
    layers = [layer([Entry(name)]) for name in ("private", "base", "top")]
    images = {f"{registry.address}/own/a": layers[:2], "own/b": layers[1:2], "own/c": layers[1:]}
    for name, used in images.items():
        path = parse_reference(name).path
        registry.images[f"{path}:1"] = image = pack(used, {}, is_docker=False)
        registry.manifest(path, "1")
        await image_store.ensure(f"{name}@{image.manifests[0].digest}")
    base = Blob(layers[1].blob).digest
    assert [it.split()[1] for it in registry.requests if base in it] == ["own/a", "own/b"]


async def test_failed_pull_keeps_its_complete_layers(
    image_store: ImageStore, registry: LoopbackRegistry
) -> None:
    async def fail(call: Call, reply: Reply) -> AsyncGenerator[Reply]:
        is_end = isinstance(call, GetBlobs) and isinstance(reply, Done)
        yield failure("connection lost") if is_end else reply

    only = layer([Entry("kept")])
    registry.images["resumed/pull:1"] = image = pack([only], {}, is_docker=False)
    registry.manifest("resumed/pull", "1")
    store = ImageStore(image_store.directory, tampered(fail))
    with pytest.raises(ImageError, match="connection lost"):
        await store.ensure(f"resumed/pull@{image.index.digest}")
    assert image_store.blob(Blob(only.blob).digest).read_bytes() == only.blob


@pytest.mark.promise("hung-disk")
@requires(SECOND_DISK)
def test_hung_certificates_of_one_registry_do_not_block_another(
    image_store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    certificates = tmp_path / ".config/containers/certs.d"
    certificates.mkdir(parents=True)
    (certificates / "127.0.0.1:1").symlink_to(tmp_path / "nas/certificates")
    storage = StorageGuard(image_store.directory, probe_timeout_s=0.5)
    client = Registry(partial(channel.connect, storage=storage))
    with (
        private_event_loop() as runner,
        second_disk(tmp_path / "nas", is_remote=True) as disk,
        disk.hung(),
    ):
        assert runner.run(client.digest(parse_reference("nginx")))
        with pytest.raises(ImageError, match=f"at {disk.path} does not respond"):
            runner.run(client.digest(parse_reference("127.0.0.1:1/web")))


@requires(SECOND_DISK)
@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", REGISTRIES_CONF])
def test_hung_configuration_fails_a_request_with_its_mount_point(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(variable, str(tmp_path / "nas/file"))
    client = Registry(partial(channel.connect, storage=StorageGuard(tmp_path, probe_timeout_s=0.5)))
    with (
        private_event_loop() as runner,
        second_disk(tmp_path / "nas", is_remote=True) as disk,
        disk.hung(limit_s=20),
        pytest.raises(ImageError, match=f"at {disk.path} does not respond"),
    ):
        runner.run(client.digest(parse_reference("127.0.0.1:1/web")))
