"""The registry's HTTP interface, as far as it takes to pull.

Names below `private/` need `USER` and `PASSWORD`. Source: OCI distribution-spec 1.0.
"""

from __future__ import annotations

import base64
import functools
import re
import threading
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import cast

from deploy.demo.registry.images import image_of
from deploy.demo.registry.packing import Blob, PackedImage

USER, PASSWORD = "alice", "wonderland"
PRIVATE = "private/"
REGISTRIES = ("docker.io", "gcr.io", "ghcr.io", "mcr.microsoft.com", "public.ecr.aws", "quay.io",
              "registry.gitlab.com", "registry.k8s.io", "registry.example.com",
              "registry.example:5000")  # fmt: skip
"""Registries that `write_registries_conf` sends here."""
_PATH = re.compile(r"/v2/(?P<name>.+)/(?P<kind>manifests|blobs)/(?P<reference>[^/]+)")


class Registry(ThreadingHTTPServer):
    """Answers for the images of `image_of`, and for others that a test adds."""

    daemon_threads = True
    block_on_close = False
    request_queue_size = 128

    def __init__(
        self,
        port: int = 0,
        images: Mapping[str, PackedImage] | None = None,
        host: str = "127.0.0.1",
    ) -> None:
        """Listen on `host`; images: by `name:tag`, before all others."""
        super().__init__((host, port), _Handler)
        self._host = host
        self.images = dict(images or {})
        self.blobs: dict[str, Blob] = {}
        self.requests: list[str] = []
        """`GET name kind reference` of every request that was answered."""

    @property
    def address(self) -> str:
        """Return `host:port`."""
        return f"{self._host}:{self.server_port}"

    def manifest(self, name: str, reference: str) -> Blob | None:
        """Return what a tag or digest leads to."""
        if reference.startswith("sha256:"):
            return self.blobs.get(reference)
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

    @property
    def registry(self) -> Registry:
        """Return what this handler answers for."""
        return cast("Registry", self.server)

    def do_GET(self) -> None:
        """Answer with a manifest, a blob, a token, or that this is a registry."""
        if self.path.startswith("/token"):
            self._give_token()
            return
        if self.path.rstrip("/") == "/v2":
            is_known = "Authorization" in self.headers
            self._respond(200, b"{}") if is_known else self._reject(401, "UNAUTHORIZED")
            return
        match = _PATH.fullmatch(self.path)
        if match is None:
            self._reject(404, "NAME_UNKNOWN")
            return
        name, kind, reference = match.group("name", "kind", "reference")
        if PRIVATE in name and self.headers.get("Authorization") != f"Bearer {USER}":
            self._reject(401, "UNAUTHORIZED")
            return
        blobs = self.registry.blobs
        blob = blobs.get(reference) if kind == "blobs" else self.registry.manifest(name, reference)
        if blob is None:
            self._reject(404, "BLOB_UNKNOWN" if kind == "blobs" else "MANIFEST_UNKNOWN")
            return
        self.registry.requests.append(f"{self.command} {name} {kind} {reference}")
        self._respond(200, blob.content, blob.media_type, {"Docker-Content-Digest": blob.digest})

    do_HEAD = do_GET  # noqa: N815

    def _give_token(self) -> None:
        """Tell who asks, as registries with tokens do; whoever gives no password is anybody."""
        sent = self.headers.get("Authorization", "")
        expected = f"Basic {base64.b64encode(f'{USER}:{PASSWORD}'.encode()).decode()}"
        if sent not in ("", expected):
            self._reject(401, "UNAUTHORIZED")
            return
        token = USER if sent else "anybody"
        self._respond(200, f'{{"token":"{token}","access_token":"{token}"}}'.encode())

    def _reject(self, status: int, code: str) -> None:
        text = code.lower().replace("_", " ")
        realm = f'Bearer realm="http://{self.registry.address}/token",service="tests"'
        ask = {"WWW-Authenticate": realm} if status == HTTPStatus.UNAUTHORIZED else {}
        body = f'{{"errors":[{{"code":"{code}","message":"{text}"}}]}}'.encode()
        self._respond(status, body, "application/json", ask)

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
            self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002  (http.server's)
        """Say nothing: tests read `Registry.requests`."""


def write_registries_conf(path: Path, address: str) -> None:
    """Send the well-known registries to `address`; as a mirror, it would not be the only one."""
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
    """Serve while the block runs."""
    with Registry(port, images, host) as registry:
        thread = threading.Thread(target=registry.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        try:
            yield registry
        finally:
            registry.shutdown()
            thread.join()
