"""Registries that answer differently from Docker Hub. Each test names one that does."""

import asyncio
import itertools
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cluster.formats.images.image import ImageError, ImageNotFoundError, LoginRequiredError
from cluster.formats.images.reference import Reference
from cluster.images.distribution.host_settings import REGISTRIES_CONF
from cluster.images.distribution.messages import Credentials, Endpoint, Purpose, Settings, Target
from cluster.images.distribution.transport import Transport
from cluster.images.registry import Registry
from cluster.images.staging import Staging
from deploy.demo.registry.packing import Entry, layer, pack
from tests.support.deadlines import PROMPT_S
from tests.support.prerequisites import IMAGES, requires
from tests.unit.api.caller import ALICE

pytestmark = requires(IMAGES)

IMAGE = pack([layer([Entry("file", b"content")])], {}, is_docker=False)
LOGIN = ALICE["X-Registry-Auth"]

type Handler = Callable[[web.BaseRequest], Awaitable[web.Response]]
type Serve = Callable[[Handler], Awaitable[Reference]]


@pytest.fixture
async def serve(monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[Serve]:
    """Return a function that starts a server, and returns the name of an image on it."""
    monkeypatch.setenv(REGISTRIES_CONF, "/dev/null")
    async with AsyncExitStack() as stack:

        async def start(handler: Handler) -> Reference:
            server = await stack.enter_async_context(RawTestServer(handler))
            return Reference(f"127.0.0.1:{server.port}", "app", "1")

        yield start


def challenge(request: web.BaseRequest, parameters: str = "") -> web.Response:
    header = f'Bearer realm="http://{request.host}/token"{parameters}'
    return web.Response(status=401, headers={"WWW-Authenticate": header})


def index() -> web.Response:
    headers = {"Docker-Content-Digest": IMAGE.index.digest}
    return web.Response(body=IMAGE.index.content, headers=headers)


def redirect_to(other: Reference, *, has_ping: bool) -> Handler:
    async def handle(request: web.BaseRequest) -> web.Response:
        if has_ping and request.path == "/v2/":
            return web.Response()
        path = request.path.replace("/app/", "/moved/app/")
        return web.Response(status=307, headers={"Location": f"http://{other.domain}{path}"})

    return handle


def with_scope(seen: list[str]) -> Handler:
    """Return a registry that needs a token for the repository `moved/app`, whatever the path."""
    scope = "repository:moved/app:pull"

    async def handle(request: web.BaseRequest) -> web.Response:
        seen.append(request.headers.get("Authorization", ""))
        if request.path == "/token":
            return web.json_response({"token": str(scope in request.query.getall("scope", ()))})
        if request.path == "/v2/":
            return challenge(request)
        if seen[-1] != "Bearer True":
            return challenge(request, f',scope="{scope}",error="insufficient_scope"')
        return index()

    return handle


async def test_scope_of_a_challenge_is_requested(serve: Serve) -> None:
    """Harbor behind a reverse proxy that adds the project to each path."""
    assert await Registry().digest(await serve(with_scope([]))) == IMAGE.index.digest


@pytest.mark.parametrize("has_ping", [True, False])
async def test_registry_behind_a_redirect_is_asked_without_the_login(
    serve: Serve, *, has_ping: bool
) -> None:
    """A project's own domain, which redirects to a public registry."""
    seen: list[str] = []
    name = await serve(redirect_to(await serve(with_scope(seen)), has_ping=has_ping))
    assert await Registry().digest(name, LOGIN) == IMAGE.index.digest
    assert not [it for it in seen if it.startswith("Basic")]


async def test_unknown_tag_behind_a_redirect_is_not_found(serve: Serve) -> None:
    """registry.k8s.io."""

    async def empty(_request: web.BaseRequest) -> web.Response:
        return web.Response(status=404)

    with pytest.raises(ImageNotFoundError):
        await Registry().digest(await serve(redirect_to(await serve(empty), has_ping=True)))


async def test_token_is_replaced_before_it_expires(serve: Serve) -> None:
    """ECR Public answers an expired token with 400, and no challenge. These last one request."""
    valid: list[str] = []

    async def handle(request: web.BaseRequest) -> web.Response:
        if request.path == "/token":
            valid[:] = ["Bearer token"]
            return web.json_response({"token": "token", "expires_in": 1e-9})
        if "Authorization" not in request.headers:
            return challenge(request)
        return index() if valid and valid.pop() else web.Response(status=400)

    assert (await Registry().describe(await serve(handle))).digest == IMAGE.index.digest


async def test_schema_1_is_refused_with_a_remedy(serve: Serve) -> None:
    """Old images on Quay. The digest of a signed manifest is not that of its content."""

    async def handle(_request: web.BaseRequest) -> web.Response:
        return web.Response(
            body=b'{"schemaVersion": 1}',
            headers={"Docker-Content-Digest": IMAGE.index.digest},
            content_type="application/vnd.docker.distribution.manifest.v1+prettyjws",
        )

    with pytest.raises(ImageError, match=r"schema 1.*push it again"):
        await Registry().describe(await serve(handle))


async def test_wrong_password_is_sent_once(serve: Serve) -> None:
    """Nexus with LDAP, which locks an account after a few failures."""
    sent: list[str] = []

    async def handle(request: web.BaseRequest) -> web.Response:
        sent.extend(request.headers.getall("Authorization", ()))
        return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="r"'})

    with pytest.raises(LoginRequiredError):
        await Registry().digest(await serve(handle), LOGIN)
    assert len(sent) == 1


async def test_push_logs_in_if_only_writes_need_it(serve: Serve, tmp_path: Path) -> None:
    """A registry behind nginx with `limit_except GET`. Both blobs are challenged at once."""
    both, stored = asyncio.Barrier(2), []

    async def handle(request: web.BaseRequest) -> web.Response:
        if request.method in ("GET", "HEAD"):
            return web.Response(status=200 if request.path == "/v2/" else 404)
        if "Authorization" not in request.headers:
            await both.wait()
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="r"'})
        stored.append(await request.read())
        return web.Response(status=202, headers={"Location": "1?state=a"})

    await push(await serve(handle), tmp_path)
    assert stored[-1] == IMAGE.manifests[0].content


async def test_upload_location_may_spell_out_the_default_port(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Artifactory. The server is the HTTP proxy, so that it needs no port 80."""
    stored = []

    async def handle(request: web.BaseRequest) -> web.Response:
        if request.method == "CONNECT":
            return web.Response(status=403)
        if "Authorization" not in request.headers:
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="r"'})
        stored.append(await request.read())
        location = {"Location": "http://Registry.test:80/v2/app/blobs/uploads/1"}
        return web.Response(status=404 if request.method == "HEAD" else 202, headers=location)

    await push(behind_proxy(await serve(handle), tmp_path, monkeypatch), tmp_path)
    assert stored[-1] == IMAGE.manifests[0].content


async def test_push_passes_a_proxy_that_answers_once_per_connection(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Tinyproxy, which closes each connection without announcing it."""
    used, stored = set(), []

    async def handle(request: web.BaseRequest) -> web.Response:
        if request.transport in used or request.method == "CONNECT":
            request.transport.close()
            return web.Response(status=403)
        used.add(request.transport)
        stored.append(await request.read())
        status = 404 if request.method == "HEAD" else 202
        return web.Response(status=status, text="{}", headers={"Location": "1"})

    await push(behind_proxy(await serve(handle), tmp_path, monkeypatch), tmp_path)
    assert stored[-1] == IMAGE.manifests[0].content


async def test_missing_client_certificate_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any registry with TLS 1.3, in which the client's handshake succeeds."""
    pem = tmp_path / "server.pem"
    openssl = await asyncio.create_subprocess_exec(
        "openssl", "req", "-x509", "-nodes", "-newkey", "ed25519", "-subj", "/CN=test",
        "-addext", "subjectAltName=DNS:registry.test", "-out", pem, "-keyout", pem,
    )  # fmt: skip
    assert await openssl.wait() == 0
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=pem)
    context.load_cert_chain(pem)
    context.verify_mode = ssl.CERT_REQUIRED

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Be the proxy and the server. With `start_tls`, asyncio would not send the alert."""
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = context.wrap_bio(incoming, outgoing, server_side=True)
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        with closing(writer), suppress(ConnectionError):
            while incoming.write(await reader.read(4096)):
                with suppress(ssl.SSLError):
                    tls.do_handshake()
                writer.write(outgoing.read())

    async with await asyncio.start_server(refuse, "127.0.0.1") as proxy:
        monkeypatch.setenv("HTTPS_PROXY", f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        monkeypatch.setenv("SSL_CERT_FILE", str(pem))
        with pytest.raises(ImageError, match=r"client certificate.*certs\.d"):
            await Registry().digest(Reference("registry.test", "app", "1"))


def behind_proxy(proxy: Reference, directory: Path, monkeypatch: pytest.MonkeyPatch) -> Reference:
    """Return the name of an image on an insecure registry that only `proxy` reaches."""
    conf = directory / "registries.conf"
    conf.write_text('[[registry]]\nlocation = "registry.test"\ninsecure = true\n')
    monkeypatch.setenv(REGISTRIES_CONF, str(conf))
    for name in ("HTTP_PROXY", "HTTPS_PROXY"):
        monkeypatch.setenv(name, proxy.domain)
    return Reference("registry.test", "app", "1")


async def push(name: Reference, directory: Path) -> None:
    blobs = Staging(directory, directory)
    for blob in IMAGE.blobs:
        blobs.put(blob.content)
    await Registry().push(blobs, IMAGE.manifests[0].content, name, LOGIN, print)


async def test_transfers_that_start_together_all_do_without_tls() -> None:
    """A local registry. One transfer's handshake fails only after another has been answered."""
    handshakes, has_answered = itertools.count(), asyncio.Event()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            is_tls = not (await reader.read(2**16)).startswith(b"GET")
            if is_tls and next(handshakes):
                await has_answered.wait()
            writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")

    async def find_url() -> str:
        url = await transport.url("")
        has_answered.set()
        return url.scheme

    async with await asyncio.start_server(handle, "127.0.0.1") as server:
        name = Reference(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", "app", "1")
        endpoint = Endpoint(name, is_insecure=True)
        target = Target(name, Credentials(), Purpose.PUSH, PROMPT_S, PROMPT_S)
        transport = Transport(Settings(target, (endpoint,), (), {}), endpoint)
        async with transport._session:
            assert await asyncio.gather(find_url(), find_url()) == ["http", "http"]
