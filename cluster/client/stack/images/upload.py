"""Uploads images from an archive or an OCI layout, sending only the layers that the node lacks.

Layers are compared by diff ID, so it does not matter how the builder compressed them. The node's
side of the protocol is in `cluster.api.engine.image_transfers`.
"""

import base64
import hashlib
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from cluster.client.connection.api import Client
from cluster.client.errors import CliError
from cluster.client.stack.images.image_source import decompress, open_source, write_file
from cluster.client.terminal.output import Bar, DrawBars, echo, progress_display, short
from cluster.formats.images.archive import (
    STORED_COMPRESSIONS,
    Files,
    Slice,
    SourceImage,
    check_blob,
    compress,
    digest_of,
    find_file,
    read_images,
)
from cluster.formats.images.image import ImageError
from cluster.formats.images.layout import read_names_untrusted
from cluster.formats.images.tar_file import ArchiveError
from cluster.model.syntax.units import human_size

REDRAW_S = 0.1
_ARCHIVE = "archive"
"""The label of the progress bar for the steps that concern all layers."""
_UPLOADS = "/hivewire/image-uploads"


@dataclass(frozen=True, slots=True)
class Uploaded:
    """An image that the node has stored."""

    id: str
    digest: str
    """The digest by which services pin the image under its first name."""
    names: tuple[str, ...]
    layers: tuple[str, ...]
    """Diff IDs of all layers, lowest first."""
    sent: tuple[str, ...]
    """Diff IDs of the layers that the node lacked."""
    sent_bytes: int


def upload_images(
    daemon: Client, source: Path, names: Sequence[str] = (), *, quiet: bool = False
) -> list[Uploaded]:
    """Store the images of an archive or a layout on the daemon's node, and show the progress.

    Args:
        daemon: The node.
        source: An OCI layout directory, a Docker or OCI archive, or `-` for standard input.
        names: Tags that the operator has chosen. They replace those of a single image, or select
            from those of several. Without any, the node does not trust the tags in `source`.
        quiet: Show no progress.

    Raises:
        CliError: If `source` cannot be read, or the node rejects an image.
    """
    architecture = daemon.get("/version").text("Arch")
    try:
        with (
            tempfile.TemporaryDirectory(prefix="hivewire-") as directory,
            progress_display(quiet=quiet) as draw,
        ):
            scratch = Path(directory)
            display = _Display(draw, is_quiet=quiet)
            files = open_source(source, scratch, display.show_reading)
            images = _read_images(files, architecture, names)
            upload = _Upload(daemon, files, scratch, display)
            return upload.run(images, is_confirmed=bool(names))
    except ArchiveError as error:
        raise CliError(f"invalid image archive: {error}") from None
    except ImageError as error:
        raise CliError(str(error)) from None
    except OSError as error:
        raise CliError(f"failed to upload {source}: {error}") from None


def _read_images(files: Files, architecture: str, names: Sequence[str]) -> list[SourceImage]:
    images = read_images(files, architecture)
    if not names:
        return images
    wanted = read_names_untrusted(names)
    if len(images) == 1:
        return [replace(images[0], names=wanted)]
    for name in wanted:
        if sum(name in image.names for image in images) != 1:
            raise CliError(
                f"invalid tag {name.familiar()!r}: expected one of the archive's {len(images)} "
                "images to have it"
            )
    selected = (replace(it, names=tuple(n for n in it.names if n in wanted)) for it in images)
    return [image for image in selected if image.names]


class _Display:
    """Shows one progress bar for each layer, or without a terminal, one line."""

    def __init__(self, draw: DrawBars | None, *, is_quiet: bool) -> None:
        self._draw = draw
        self._is_quiet = is_quiet
        self._bars: dict[str, Bar] = {}
        self._drawn_at = 0.0

    def show(self, layer: str, status: str, done_bytes: int = 0, total_bytes: int = 0) -> None:
        label = layer if layer == _ARCHIVE else _label(layer)
        self._bars[layer] = (label, done_bytes, total_bytes, status)
        if self._draw and time.monotonic() > self._drawn_at + REDRAW_S:
            self._draw(list(self._bars.values()))
            self._drawn_at = time.monotonic()

    def show_reading(self, done_bytes: int) -> None:
        self.show(_ARCHIVE, f"Reading {human_size(done_bytes)}")

    def show_step(self, status: str, *, is_done: bool = False) -> None:
        """Show at once what happens to the archive as a whole."""
        self._drawn_at = 0.0
        self.show(_ARCHIVE, status, int(is_done), int(is_done))

    def finish(self, layer: str, status: str) -> None:
        self._drawn_at = 0.0
        self.show(layer, status, 1, 1)
        if not (self._draw or self._is_quiet):
            echo(f"{_label(layer)}: {status}")

    def track(self, layer: str, status: str, file: Slice) -> Iterator[bytes]:
        """Yield the content of a file, and show how much of it was consumed."""
        done_bytes = 0
        for chunk in file.chunks():
            yield chunk
            done_bytes += len(chunk)
            text = f"{status} {human_size(done_bytes)}/{human_size(file.size_bytes)}"
            self.show(layer, text, done_bytes, file.size_bytes)


def _label(diff_id: str) -> str:
    return short(diff_id.partition(":")[2])


@dataclass(frozen=True, slots=True)
class _Upload:
    daemon: Client
    files: Files
    scratch: Path
    display: _Display

    def run(self, images: Sequence[SourceImage], *, is_confirmed: bool) -> list[Uploaded]:
        configs = [base64.b64encode(image.config).decode() for image in images]
        started = self.daemon.post(_UPLOADS, body={"Configs": configs})
        path = f"{_UPLOADS}/{started.text('ID')}"
        blobs = started.fields("Layers")
        sent_bytes: dict[str, int] = {}
        try:
            self.display.show_step("Sending")
            for layer in blobs:
                self.display.show(layer, "Waiting")
            for layer, name, kept in _layers(images):
                if blobs.get(layer) and kept in ("", blobs[layer]):
                    if layer not in sent_bytes:
                        self.display.finish(layer, "Layer already exists")
                else:
                    blobs[layer], sent_bytes[layer] = self._send(path, layer, name, kept)
            named = [_named(image, is_confirmed=is_confirmed) for image in images]
            self.display.show_step("Verifying and unpacking")
            stored = self.daemon.post(f"{path}/commit", body={"Images": named, "Layers": blobs})
            self.display.show_step("Stored", is_done=True)
        except BaseException:
            with suppress(CliError):  # the node has deleted it already, or does so later
                self.daemon.delete(path)
            raise
        uploaded: list[Uploaded] = []
        for image, result in zip(images, stored.items("Images"), strict=True):
            diff_ids = tuple(layer for layer, _ in image.layers)
            sent = tuple(layer for layer in sent_bytes if layer in diff_ids)
            size_bytes = sum(sent_bytes[layer] for layer in sent)
            digest = result.text("Digest")
            names = tuple(it.familiar() for it in (*image.names, *image.pinned))
            uploaded.append(Uploaded(image.id, digest, names, diff_ids, sent, size_bytes))
        return uploaded

    def _send(self, path: str, layer: str, name: str, kept: str) -> tuple[str, int]:
        """Send one layer, compressed unless its blob is `kept`, and return its digest and size."""
        file = find_file(self.files, name)
        if kept or file.compression() in STORED_COMPRESSIONS:
            digest = digest_of(self.display.track(layer, "Verifying", file))
            check_blob(name, digest)
        else:
            file, digest = self._compress(layer, file)
        self.daemon.request(
            "PUT",
            f"{path}/blobs/{digest}",
            body=self.display.track(layer, "Uploading", file),
            headers={"Content-Length": str(file.size_bytes)},
        )
        self.display.finish(layer, f"Uploaded {human_size(file.size_bytes)}")
        return digest, file.size_bytes

    def _compress(self, layer: str, file: Slice) -> tuple[Slice, str]:
        """Write the blob for a layer, and return it with its digest."""
        if file.compression():
            packed = write_file(file.chunks(), self.scratch / "layer")
            file = decompress(packed.path, self.scratch / "plain-layer", self.display.show_reading)
        content = hashlib.sha256()

        def hashed() -> Iterator[bytes]:
            for chunk in compress(self.display.track(layer, "Compressing", file)):
                content.update(chunk)
                yield chunk

        return write_file(hashed(), self.scratch / "layer"), f"sha256:{content.hexdigest()}"


def _layers(images: Sequence[SourceImage]) -> Iterable[tuple[str, str, str]]:
    """Return each layer's diff ID, its file name, and the digest that its blob must keep, or ""."""
    layers: dict[tuple[str, str], str] = {}
    for image in images:
        blobs = image.kept_blobs or [""] * len(image.layers)
        for (layer, name), kept in zip(image.layers, blobs, strict=True):
            layers.setdefault((layer, kept), name)
    return [(layer, name, kept) for (layer, kept), name in layers.items()]


def _named(image: SourceImage, *, is_confirmed: bool) -> dict[str, object]:
    return {
        "ID": image.id,
        "Names": [it.familiar() for it in image.names],
        "Confirmed": is_confirmed,
        "Manifest": base64.b64encode(image.manifest).decode(),
        "Repositories": [it.repository for it in image.pinned],
    }
