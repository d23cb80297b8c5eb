"""HTTP server that implements the pull and push endpoints of OCI distribution-spec 1.0.

It answers as Docker Hub does: every request needs a token, blobs redirect to a CDN, and it can
limit the GETs of manifests. Repositories under `private/` require `USER` and `PASSWORD`.
"""

import base64
import functools
import re
import socket
import threading
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import cast
from urllib.parse import parse_qs

from deploy.demo.registry.images import image_of
from deploy.demo.registry.packing import Blob, PackedImage

USER, PASSWORD = "alice", "wonderland"
IDENTITY_TOKEN = "looking-glass"  # noqa: S105
PRIVATE = "private/"
REGISTRIES = ("docker.io", "gcr.io", "ghcr.io", "mcr.microsoft.com", "public.ecr.aws", "quay.io",
              "registry.gitlab.com", "registry.k8s.io", "registry.example.com",
              "registry.example:5000")  # fmt: skip
"""Registries that `write_registries_conf` redirects to the test registry."""
_SIGNATURE = "signature=a%2Fb%7E%3D"
"""The query of a CDN's URL, which is invalid if a client normalizes it."""
_UPLOAD = re.compile(r"/v2/(?P<name>.+)/blobs/uploads/(?P<id>\d*)(?:\?.*)?")
_PATH = re.compile(r"/v2/(?P<name>.+)/(?P<kind>manifests|blobs)/(?P<reference>[^/]+)")


@dataclass
class Fault:
    """A failure of the next requests that match a pattern."""

    pattern: str
    """A regular expression that is searched in `METHOD path`."""
    status: int = 0
    """The status of the response, or 0 to cut the connection in the middle of the body."""
    count: int = 1
    headers: Mapping[str, str] = field(default_factory=dict)


class Registry(ThreadingHTTPServer):
    """Registry server for the images of `image_of` and for images that a test adds."""

    daemon_threads = True
    block_on_close = False
    request_queue_size = 128

    def __init__(
        self,
        port: int = 0,
        images: Mapping[str, PackedImage] | None = None,
        host: str = "127.0.0.1",
    ) -> None:
        """Bind the listening socket.

        Args:
            port: TCP port, or 0 for any free port.
            images: Additional images, keyed by `name:tag`. They override the generated ones.
            host: Address to listen on.
        """
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), _Handler)
        self._host = host
        self.images = dict(images or {})
        self.blobs: dict[str, Blob] = {}
        self.pushed: dict[str, Blob] = {}
        """Manifests that clients have pushed, keyed by `name:tag`."""
        self.uploads: list[bytearray] = []
        self.requests: list[str] = []
        """Successful manifest and blob requests, as `METHOD name kind reference`."""
        self.faults: list[Fault] = []
        self.pulls_left: float = float("inf")
        """Number of manifest GETs after which all further ones get status 429."""
        self.supports_ranges = True
        self.cdn: Registry = self
        """The server to which blob requests are redirected."""
        self.log: list[tuple[str, dict[str, str]]] = []
        """All requests, as `METHOD path` and the headers."""

    @property
    def manifest_gets(self) -> list[str]:
        """The requests that Docker Hub counts."""
        return [it for it in self.requests if re.match(r"GET \S+ manifests ", it)]

    @property
    def address(self) -> str:
        """The listening address, as `host:port`."""
        host = f"[{self._host}]" if ":" in self._host else self._host
        return f"{host}:{self.server_port}"

    def manifest(self, name: str, reference: str) -> Blob | None:
        """Return the index or manifest for a tag or digest, or None if it does not exist."""
        if reference.startswith("sha256:"):
            return self.blobs.get(reference)
        if pushed := self.pushed.get(f"{name}:{reference}"):
            return pushed
        image = self.images.get(f"{name}:{reference}") or _image_of(name, reference)
        if image is None:
            return None
        for blob in (image.index, *image.manifests, *image.blobs):
            self.blobs[blob.digest] = blob
        return image.index


@functools.lru_cache(maxsize=64)
def _image_of(name: str, tag: str) -> PackedImage | None:
    for registry in REGISTRIES:
        name = name.removeprefix(f"{registry}/")
    return image_of(name.removeprefix("library/"), tag)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    _is_cut = False

    @property
    def registry(self) -> Registry:
        """The server that accepted this request."""
        return cast("Registry", self.server)

    def parse_request(self) -> bool:
        """Log a request and apply any fault. Return whether it still needs a response."""
        if not super().parse_request():
            return False
        request = f"{self.command} {self.path}"
        self.registry.log.append((request, dict(self.headers)))
        for fault in self.registry.faults:
            if fault.count and re.search(fault.pattern, request):
                fault.count -= 1
                self._is_cut = not fault.status
                if fault.status:
                    self._read_body()
                    self._respond(fault.status, b"<html>", "text/html", fault.headers)
                return self._is_cut
        return True

    def do_GET(self) -> None:
        """Serve a manifest, a blob, a token, or the API version check."""
        match = _PATH.fullmatch(self.path)
        if self.path.startswith("/token"):
            self._give_token()
        elif self.path.startswith("/cdn/"):
            self._serve_from_cdn()
        elif not self._may_access(match["name"] if match else ""):
            self._reject(401, "UNAUTHORIZED")
        elif match:
            self._serve(*match.group("name", "kind", "reference"))
        elif self.path.rstrip("/") == "/v2":
            self._respond(200, b"{}")
        else:
            self._reject(404, "NAME_UNKNOWN")

    def _serve(self, name: str, kind: str, reference: str) -> None:
        registry, is_get = self.registry, self.command == "GET"
        is_blob = kind == "blobs"
        blob = registry.blobs.get(reference) if is_blob else registry.manifest(name, reference)
        if blob is None:
            self._reject(404, "BLOB_UNKNOWN" if is_blob else "MANIFEST_UNKNOWN")
            return
        if is_get and not is_blob:
            if registry.pulls_left < 1:
                self._reject(429, "TOOMANYREQUESTS", {"RateLimit-Remaining": "0;w=21600"})
                return
            registry.pulls_left -= 1
        registry.requests.append(f"{self.command} {name} {kind} {reference}")
        if is_get and is_blob:
            registry.cdn.blobs[reference] = blob
            # A client may know this server under another address.
            origin = "" if registry.cdn is registry else f"http://{registry.cdn.address}"
            self._respond(307, b"", headers={"Location": f"{origin}/cdn/{reference}?{_SIGNATURE}"})
        else:
            digest = {"Docker-Content-Digest": blob.digest}
            self._respond(200, blob.content, blob.media_type, digest)

    def _serve_from_cdn(self) -> None:
        digest, _, signature = self.path.removeprefix("/cdn/").partition("?")
        blob = self.registry.blobs.get(digest)
        wanted = re.fullmatch(r"bytes=(\d+)-", self.headers.get("Range", ""))
        if blob is None or signature != _SIGNATURE:
            self._respond(403, b"")
        elif wanted and self.registry.supports_ranges:
            start, size = int(wanted[1]), len(blob.content)
            part = {"Content-Range": f"bytes {start}-{size - 1}/{size}"}
            self._respond(206, blob.content[start:], blob.media_type, part)
        else:
            self._respond(200, blob.content, blob.media_type)

    do_HEAD = do_GET  # noqa: N815

    def do_PUT(self) -> None:
        """Accept a manifest, or start, continue or complete the upload of a blob."""
        body = self._read_body()
        match = _UPLOAD.fullmatch(self.path) or _PATH.fullmatch(self.path)
        if self.path.startswith("/token"):
            is_valid = parse_qs(body.decode()).get("refresh_token") == [IDENTITY_TOKEN]
            self._respond(
                200 if is_valid else 400, f'{{"access_token":"{USER}"}}'.encode() * is_valid
            )
        elif match is None or not self._may_access(match["name"]):
            self._reject(401, "UNAUTHORIZED")
        elif match.re is _PATH:
            manifest = Blob(body, self.headers.get("Content-Type", ""))
            self.registry.pushed[f"{match['name']}:{match['reference']}"] = manifest
            self._store(manifest)
        else:
            self._upload(match["name"], match["id"], body)

    do_POST = do_PATCH = do_PUT  # noqa: N815

    def _upload(self, name: str, upload: str, body: bytes) -> None:
        content = self.registry.uploads[int(upload)] if upload else bytearray()
        content += body
        if not upload:
            self.registry.uploads.append(content)
            upload = str([it is content for it in self.registry.uploads].index(True))
        if self.command == "PUT":
            self._store(Blob(bytes(content)))
        else:
            self._respond(202, b"", headers={"Location": f"/v2/{name}/blobs/uploads/{upload}"})

    def _store(self, blob: Blob) -> None:
        self.registry.blobs[blob.digest] = blob
        self._respond(201, b"", headers={"Docker-Content-Digest": blob.digest})

    def _read_body(self) -> bytes:
        if "Transfer-Encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:size]
        self.rfile.readline()
        return body

    def _may_access(self, name: str) -> bool:
        tokens = (USER,) if PRIVATE in name else (USER, "anybody")
        return self.headers.get("Authorization") in [f"Bearer {it}" for it in tokens]

    def _give_token(self) -> None:
        """Issue a bearer token: the user's for valid credentials, an anonymous one for none."""
        sent = self.headers.get("Authorization", "")
        expected = f"Basic {base64.b64encode(f'{USER}:{PASSWORD}'.encode()).decode()}"
        if sent not in ("", expected):
            self._reject(401, "UNAUTHORIZED")
            return
        token = USER if sent else "anybody"
        self._respond(200, f'{{"token":"{token}","access_token":"{token}"}}'.encode())

    def _reject(self, status: int, code: str, headers: Mapping[str, str] | None = None) -> None:
        text = code.lower().replace("_", " ")
        realm = f'Bearer realm="http://{self.registry.address}/token",service="tests"'
        ask = {"WWW-Authenticate": realm} if status == HTTPStatus.UNAUTHORIZED else {}
        body = f'{{"errors":[{{"code":"{code}","message":"{text}"}}]}}'.encode()
        self._respond(status, body, "application/json", headers or ask)

    def _respond(
        self,
        status: int,
        body: bytes,
        media_type: str = "application/json",
        headers: Mapping[str, str] | None = None,
    ) -> None:
        self.send_response(status)
        for name, value in {"Content-Type": media_type, **(headers or {})}.items():
            self.send_header(name, value)
        self.send_header("Docker-Distribution-Api-Version", "registry/2.0")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body[: len(body) // 2] if self._is_cut else body)
        self.close_connection |= self._is_cut

    def handle(self) -> None:
        """Serve a connection. Clients reset the ones that it no longer needs."""
        with suppress(ConnectionError):
            super().handle()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002  (http.server's)
        """Disable request logging. Tests read `Registry.requests` instead."""


def write_registries_conf(path: Path, address: str) -> None:
    """Write a registries.conf that redirects the well-known registries to `address`.

    It overrides their locations. A mirror entry would allow falling back to the real registry.
    """
    lines = ['unqualified-search-registries = ["docker.io"]']
    for registry in REGISTRIES:
        path_of = "" if registry == "docker.io" else f"/{registry.partition(':')[0]}"
        location = f"{address}{path_of}"
        lines += ["[[registry]]", f'prefix = "{registry}"', f'location = "{location}"',
                  "insecure = true"]  # fmt: skip
    lines += ["[[registry]]", f'location = "{address}"', "insecure = true"]
    path.write_text("\n".join(lines) + "\n")


@contextmanager
def running_registry(
    port: int = 0, images: Mapping[str, PackedImage] | None = None, host: str = "127.0.0.1"
) -> Generator[Registry]:
    """Run a `Registry` in a background thread for the duration of the context.

    Args:
        port: TCP port, or 0 for any free port.
        images: Additional images, keyed by `name:tag`.
        host: Address to listen on.
    """
    with Registry(port, images, host) as registry:
        thread = threading.Thread(target=registry.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        try:
            yield registry
        finally:
            registry.shutdown()
            thread.join()
