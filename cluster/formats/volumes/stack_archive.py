"""Encodes and decodes the files of `stack export` (pure).

A file is a tar archive with these members, in this order:

    stack.json     the `StackManifest`
    images/N       frames of an archive for `docker load`, for each of the manifest's `images`
    volumes/N      frames of a volume export (`tar_format`), for each of its `volumes`
    sha256         the SHA-256 of all bytes before this member

A stream is the concatenation of the members with its name, as `tar -xOf FILE volumes/0` prints it.
An empty member ends it. The streams of volumes take turns, because each has several passes.
A failed export ends with the member `export-failed`, which has the cause, and an invalid header.

Invariants: `StackDecoder.finish` succeeds only if the whole file is intact. The frames depend only
on the bytes of a pass, so an unchanged file has the same bytes in every export.
Source: pax(1); `docs/design/volumes.md`.
"""

import hashlib
import tarfile
import zlib
from collections.abc import Iterator
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

FORMAT = 1
FRAME_BYTES_MAX = 4 * 1024 * 1024
"""The limit on every member, including the manifest."""
STREAMS_MAX = 1024
"""The limit on the volumes of an archive, and on its images."""
_MANIFEST, _CHECKSUM, _FAILED = "stack.json", "sha256", "export-failed"
_BLOCK = tarfile.BLOCKSIZE
_END = bytes(2 * _BLOCK)
_INVALID_HEADER = b"?" * len(_END)
_MAGIC, _MAGIC_OFFSET = b"ustar\x0000", 257
_CAUSE_CHARS_MAX = 4096

_Name = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9][A-Za-z0-9_.-]{0,254}\Z")]
_Text = Annotated[str, Meta(pattern=r"\A[^\x00-\x1f\x7f-\x9f]{0,4096}\Z")]
_Count = Annotated[int, Meta(ge=0, le=2**62)]


class ExportedReplica(msgspec.Struct, frozen=True):
    """A replica that is bound to an exported volume."""

    service: _Name
    """The service's full name, such as `shop_db`."""
    slot: _Count
    """The replica number, or 0 for a global service."""
    mounted_at: tuple[_Text, ...] = ()
    """The paths at which its tasks mount the volume, if the managers know them."""
    anonymous_at: _Text = ""
    """For an anonymous volume, the path that identifies it (`VolumeBinding.target`)."""
    hostname: Annotated[str, Meta(pattern=r"\A([0-9a-f]{12})?\Z")] = ""
    """Its default hostname, if it has one."""
    image: _Text = ""
    """The image of its latest task, if that has a digest."""


class ExportedVolume(msgspec.Struct, frozen=True):
    """One node's copy of a volume or host directory. Several nodes may have the same name."""

    name: _Text
    """The volume's name, or the absolute path of a host directory."""
    node: _Text
    """The name of the node that had it."""
    replicas: tuple[ExportedReplica, ...]
    node_id: _Text = ""
    device: _Text = ""
    """For a volume with the driver option `o=bind`, its host path."""
    size_bytes: _Count = 0
    """The approximate disk space that it needs."""
    labels: dict[_Text, _Text] = {}
    """Only the labels that tie it to its stack. Others may hold the values of variables."""
    template: _Text = ""
    """The name with its placeholders, if it depends on the node, as with `{{.Node.Hostname}}`."""


class ExportedService(msgspec.Struct, frozen=True):
    """A service of the stack, with or without data."""

    name: _Name
    image: _Text
    """The image that has written its data, with its digest if it has one."""
    constraints: tuple[_Text, ...] = ()
    """Its placement constraints."""
    has_completed: bool = False
    """Whether it is a one-off task that has done its work on the data."""


class StackManifest(msgspec.Struct, frozen=True, kw_only=True):
    """The first member of a stack archive."""

    format: int = FORMAT
    stack: _Name
    exported_at: _Count
    """The Unix time at which the export began."""
    services: tuple[ExportedService, ...]
    volumes: Annotated[tuple[ExportedVolume, ...], Meta(max_length=STREAMS_MAX)]
    images: Annotated[tuple[_Text, ...], Meta(max_length=STREAMS_MAX)] = ()
    """The included images, each as in `ExportedService.image`. Their archives have no tags."""
    excluded: tuple[_Text, ...] = ()
    """The volumes and host paths that the user has left out."""


class Stream(NamedTuple):
    """Identifies an entry of the manifest's `images` or `volumes`."""

    kind: str
    """`images` or `volumes`."""
    number: int
    """The index of the entry."""

    def __str__(self) -> str:
        return f"{self.kind}/{self.number}"


class Frame(NamedTuple):
    """The next part of a stream, or its end if `data` is empty."""

    stream: Stream
    data: bytes


class ExportFailedError(ValueError):
    """An archive ends with the cause for which its export has failed."""


class _Version(msgspec.Struct):
    format: int


class StackEncoder:
    """Encodes an archive. Each method returns its next bytes."""

    def __init__(self) -> None:
        self._digest = hashlib.sha256()
        self._pending: dict[Stream, bytearray] = {}

    def begin(self, manifest: StackManifest) -> bytes:
        """Encode the manifest, or raise ValueError if a decoder would reject it."""
        content = msgspec.json.encode(manifest)
        if len(content) > FRAME_BYTES_MAX:
            raise _invalid("its manifest is too large")
        _decode_manifest_untrusted(content)
        return self._member(_MANIFEST, content)

    def add(self, stream: Stream, data: bytes) -> bytes:
        """Append to a stream, of which up to `FRAME_BYTES_MAX` are held back until `flush`."""
        pending = self._pending.setdefault(stream, bytearray())
        pending += data
        members: list[bytes] = []
        while len(pending) >= FRAME_BYTES_MAX:
            size_bytes = _frame_bytes(pending)
            members.append(self._member(str(stream), memoryview(pending)[:size_bytes]))
            del pending[:size_bytes]
        return b"".join(members)

    def flush(self, stream: Stream) -> bytes:
        """End a pass of a stream."""
        pending = self._pending.pop(stream, b"")
        return self._member(str(stream), pending) if pending else b""

    def end(self, stream: Stream) -> bytes:
        """End a stream."""
        return self.flush(stream) + self._member(str(stream), b"")

    def finish(self) -> bytes:
        """End the archive, after all of its streams."""
        return self._member(_CHECKSUM, self._digest.hexdigest().encode()) + _END

    def fail(self, cause: str) -> bytes:
        """End the archive so that neither a restore nor tar accepts it."""
        content = cause[:_CAUSE_CHARS_MAX].encode(errors="replace")
        return self._member(_FAILED, content) + _INVALID_HEADER

    def _member(self, name: str, content: bytes | bytearray | memoryview) -> bytes:
        info = tarfile.TarInfo(name)
        info.size = len(content)
        member = b"".join((info.tobuf(), content, bytes(-info.size % _BLOCK)))
        self._digest.update(member)
        return member


def _frame_bytes(pending: bytearray) -> int:
    """Return the size of the next frame: up to the tar header with the least hash, if any.

    A file is thus split only at fixed distances from its header. After an inserted or deleted
    file, the frames soon end at the same headers as before.
    """

    def headers() -> Iterator[int]:
        initials = pending[_MAGIC_OFFSET:FRAME_BYTES_MAX:_BLOCK]  # one byte of each block
        block = 0
        while (block := initials.find(_MAGIC[0], block + 1)) >= 0:
            if pending.startswith(_MAGIC, block * _BLOCK + _MAGIC_OFFSET):
                yield block * _BLOCK

    return min(
        headers(), key=lambda it: zlib.crc32(pending[it : it + _BLOCK]), default=FRAME_BYTES_MAX
    )


class StackDecoder:
    """Decodes an untrusted archive in bounded memory. It does not look into the streams.

    No frame is verified until `finish` has returned. Both methods raise ValueError if the archive
    is invalid, and its subclass ExportFailedError if it is the output of a failed export.
    """

    def __init__(self) -> None:
        self.manifest: StackManifest | None = None
        """The manifest, as soon as it has been fed."""
        self._buffer = bytearray()
        self._header: tarfile.TarInfo | None = None
        self._digest = hashlib.sha256()
        self._open_streams: dict[str, Stream] = {}
        self._is_verified = False

    def feed_untrusted(self, data: bytes) -> list[Frame]:
        """Consume the archive's next bytes, and return the frames that they complete."""
        self._buffer += data
        frames: list[Frame] = []
        while not self._is_verified and (member := self._next_member()):
            name, content = member
            if name == _FAILED:
                raise ExportFailedError(content[:_CAUSE_CHARS_MAX].decode(errors="replace"))
            if self.manifest is None:
                self._begin(name, content)
            elif name in self._open_streams:
                frames.append(Frame(self._open_streams[name], content))
                if not content:
                    del self._open_streams[name]
            elif name != _CHECKSUM or self._open_streams:
                raise _invalid(f"unexpected member {name!r}")
            elif content != self._digest.hexdigest().encode():
                raise _invalid("the checksum does not match")
            else:
                self._is_verified = True
        if self._is_verified and not _END.startswith(self._buffer):
            raise _invalid("other data follows the checksum")
        return frames

    def finish(self) -> StackManifest:
        """Check that the whole archive has been fed, and return its manifest."""
        if self.manifest is None:
            raise _foreign()
        if not self._is_verified or self._buffer != _END:
            raise _invalid("it is truncated")
        return self.manifest

    def _begin(self, name: str, content: bytes) -> None:
        if name != _MANIFEST:
            raise _foreign()
        manifest = self.manifest = _decode_manifest_untrusted(content)
        streams = [Stream("images", it) for it in range(len(manifest.images))]
        streams += [Stream("volumes", it) for it in range(len(manifest.volumes))]
        self._open_streams = {str(it): it for it in streams}

    def _next_member(self) -> tuple[str, bytes] | None:
        if len(self._buffer) < _BLOCK:
            return None
        header = self._header = self._header or self._decode_header()
        end = _BLOCK + header.size
        padded_end = end + -end % _BLOCK
        if len(self._buffer) < padded_end:
            return None
        with memoryview(self._buffer) as view:
            content = bytes(view[_BLOCK:end])
            if any(view[end:padded_end]):
                raise _invalid("a member is damaged")
            if header.name != _CHECKSUM:
                self._digest.update(view[:padded_end])
        del self._buffer[:padded_end]
        self._header = None
        return header.name, content

    def _decode_header(self) -> tarfile.TarInfo:
        try:
            header = tarfile.TarInfo.frombuf(bytes(self._buffer[:_BLOCK]), "utf-8", "replace")
        except tarfile.HeaderError:
            header = None
        if header is None or not header.isreg() or not 0 <= header.size <= FRAME_BYTES_MAX:
            raise _invalid("a header is damaged") if self.manifest else _foreign()
        return header


def _decode_manifest_untrusted(content: bytes) -> StackManifest:
    try:
        number = msgspec.json.decode(content, type=_Version).format
        if number == FORMAT:
            return msgspec.json.decode(content, type=StackManifest)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise _invalid(f"its manifest is invalid: {error}") from error
    raise _invalid(f"it has format {number}, which needs another release of hivewire")


def _foreign() -> ValueError:
    return _invalid("expected the complete, uncompressed output of `hivewire stack export`")


def _invalid(cause: str) -> ValueError:
    return ValueError(f"invalid stack archive: {cause}")
