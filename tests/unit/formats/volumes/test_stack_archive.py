"""The container format of `stack export`."""

import gzip
import io
import random
import subprocess
import tarfile
from pathlib import Path

import pytest
from msgspec import structs

from cluster.formats.volumes import stack_archive
from cluster.formats.volumes.stack_archive import (
    ExportedReplica,
    ExportedService,
    ExportedVolume,
    ExportFailedError,
    StackDecoder,
    StackEncoder,
    StackManifest,
    Stream,
)

pytestmark = pytest.mark.promise("stored-formats")
FRAME_BYTES = 16 * 1024
DB, FILES, IMAGE = Stream("volumes", 0), Stream("volumes", 1), Stream("images", 0)
MANIFEST = StackManifest(
    stack="shop",
    exported_at=1,
    services=(ExportedService("shop_db", "db:1@sha256:ab"),),
    volumes=(
        ExportedVolume("shop_db", "m1", (ExportedReplica("shop_db", 1, hostname="0" * 12),)),
        ExportedVolume("/srv/files", "w1", (ExportedReplica("shop_db", 2, ("/files",)),)),
    ),
    images=("db:1@sha256:ab",),
)


@pytest.fixture(autouse=True)
def _small_frames(monkeypatch):
    monkeypatch.setattr(stack_archive, "FRAME_BYTES_MAX", FRAME_BYTES)


def pieces(data, rng):
    offset = 0
    while offset < len(data):
        yield data[offset : (offset := offset + rng.randint(1, 2 * FRAME_BYTES))]


def encode(passes, rng):
    encoder = StackEncoder()
    parts = [encoder.begin(MANIFEST)]
    for stream, data in passes:
        parts += [encoder.add(stream, it) for it in pieces(data, rng)]
        parts.append(encoder.flush(stream))
    return b"".join([*parts, *map(encoder.end, (IMAGE, DB, FILES)), encoder.finish()])


def decode(archive, rng):
    decoder, streams = StackDecoder(), dict.fromkeys((IMAGE, DB, FILES), b"")
    for piece in pieces(archive, rng):
        for stream, data in decoder.feed_untrusted(piece):
            streams[stream] += data
    return decoder.finish(), streams


def random_passes(rng):
    return [(it, rng.randbytes(rng.randrange(40_000))) for it in (IMAGE, DB, FILES, DB, FILES)]


def tar_of(files):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(content)
            archive.addfile(info, io.BytesIO(content))
    return buffer.getvalue()


@pytest.mark.parametrize("seed", range(10))
def test_streams_survive_and_framing_is_independent_of_chunks(seed):
    rng = random.Random(seed)
    passes = random_passes(rng)
    archive = encode(passes, rng)
    streams = {it: b"".join(data for key, data in passes if key == it) for it, _ in passes}
    assert decode(archive, rng) == (MANIFEST, streams)
    assert encode(passes, rng) == archive


@pytest.mark.parametrize("seed", range(10))
def test_decoder_rejects_any_damage(seed):
    rng = random.Random(seed)
    archive = encode(random_passes(rng), rng)
    for _ in range(50):
        at = rng.choice([rng.randrange(len(archive)), rng.randrange(1500), -rng.randint(2, 1500)])
        flipped = archive[:at] + bytes([archive[at] ^ rng.randint(1, 255)]) + archive[at + 1 :]
        for damaged in (flipped, archive[:at], archive[:at] + archive[at + 1 :], archive + b"\0"):
            with pytest.raises(ValueError, match="invalid stack archive"):
                decode(damaged, rng)


def test_recorded_archive_of_format_1_is_read():
    recorded = Path(__file__).parents[3] / "data/stack-archive-1.tar.gz"
    streams = {IMAGE: b"image", DB: b"first second", FILES: b"files"}
    assert decode(gzip.decompress(recorded.read_bytes()), random.Random(0)) == (MANIFEST, streams)


def test_decoder_rejects_missing_stream():
    encoder = StackEncoder()
    archive = encoder.begin(MANIFEST) + encoder.end(IMAGE) + encoder.end(DB) + encoder.finish()
    with pytest.raises(ValueError, match="unexpected member 'sha256'"):
        decode(archive, random.Random(0))


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"volume.json": b"{}"}, "output of `hivewire stack export`"),
        ({"stack.json": b'{"format": 2}'}, "format 2, which needs another release"),
        ({"stack.json": b"[" * 9000}, "manifest is invalid"),
    ],
)
def test_decoder_names_foreign_archive(files, message):
    with pytest.raises(ValueError, match=message):
        decode(tar_of(files), random.Random(0))


def test_encoder_refuses_manifest_that_decoder_rejects():
    with pytest.raises(ValueError, match="manifest is invalid"):
        StackEncoder().begin(structs.replace(MANIFEST, excluded=("\x1b[2J",)))


def test_failed_export_reports_its_cause_and_fails_tar():
    encoder = StackEncoder()
    archive = encoder.begin(MANIFEST) + encoder.fail("node w1 is down")
    with pytest.raises(ExportFailedError, match="node w1 is down"):
        decode(archive, random.Random(0))
    assert subprocess.run(["tar", "-t"], input=archive, capture_output=True, check=False).returncode


def test_tar_prints_one_stream():
    rng = random.Random(0)
    passes = random_passes(rng)
    printed = subprocess.check_output(["tar", "-xO", "volumes/0"], input=encode(passes, rng))
    assert printed == passes[1][1] + passes[3][1]


def test_unchanged_files_keep_their_bytes_after_an_insertion():
    rng = random.Random(0)
    files = {f"small{it}": rng.randbytes(400) for it in range(200)}
    files["large"] = rng.randbytes(10 * FRAME_BYTES)
    before = encode([(DB, tar_of(files))], rng)
    after = encode([(DB, tar_of({"new": b"x" * 2000} | files))], rng)
    start, end = before.index(files["small40"]), before.index(files["large"][-FRAME_BYTES:][:8])
    assert before[start:end] in after
