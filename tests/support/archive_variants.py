"""One image in every form that `docker load` takes, with at least one of its image stores.

`tests/system/applications/test_image_archives.py` confirms that with the real Engine.
Each archive names the image `NAME`, whose /file contains `TEXT` only for this host's platform.
"""

import bz2
import gzip
import json
import lzma
import tarfile
from collections.abc import Callable, Sequence
from compression import zstd
from dataclasses import replace
from functools import cache

from cluster.formats.images.layout import FULL_NAME, REF_NAME, blob_name
from cluster.formats.images.manifest import IMAGE_TYPE
from cluster.images.transfer.load import own_architecture
from deploy.demo.registry.packing import Blob, Entry, archive, symlink
from tests.support.image_archives import json_entry

NAME, TEXT = "example.com/web:1", "right"
OWN = own_architecture()
FOREIGN = "arm64" if OWN == "amd64" else "amd64"
_OCI = "application/vnd.oci.image"
_SKIPPABLE_FRAME = b"\x50\x2a\x4d\x18\x04\0\0\0meta"
type Compress = Callable[[bytes], bytes]


def _in_parts(compress: Compress) -> Compress:
    return lambda content: compress(content[:700]) + compress(content[700:])


COMPRESSIONS: dict[str, Compress] = {
    "plain": bytes,
    "gzip": gzip.compress,
    "gzip members": _in_parts(gzip.compress),
    "bzip2": bz2.compress,
    "xz": lambda content: lzma.compress(content, preset=0),
    "zstd": zstd.compress,
    "zstd frames": lambda content: _SKIPPABLE_FRAME + _in_parts(zstd.compress)(content),
}


class _Image:
    def __init__(self, text=TEXT, architecture=OWN, compress: Compress = bytes, count=1) -> None:
        plain = Blob(archive([Entry("file", text.encode())]))
        self.architecture = architecture
        self.layers = [Blob(compress(plain.content), f"{_OCI}.layer.v1.tar")] * count
        rootfs = {"type": "layers", "diff_ids": [plain.digest] * count}
        config = {"os": "linux", "architecture": architecture, "rootfs": rootfs, "config": {}}
        self.config = _json(config, f"{_OCI}.config.v1+json")
        self.manifest = _manifest(self.config, self.layers)
        self.blobs = [self.manifest, self.config, self.layers[0]]

    def listed(self, **platform: str) -> dict[str, object]:
        own = {"os": "linux", "architecture": self.architecture}
        return self.manifest.descriptor(platform=own | platform)

    def docker_index(self, layers: Sequence[str] = (), prefix: str = "") -> Entry:
        paths = layers or [prefix + blob_name(it.digest) for it in self.layers]
        config = prefix + blob_name(self.config.digest)
        return json_entry(
            "manifest.json", [{"Config": config, "RepoTags": [NAME], "Layers": paths}]
        )


def _json(value: object, media_type: str) -> Blob:
    return Blob(json.dumps(value).encode(), media_type)


def _manifest(config: Blob, layers: Sequence[Blob]) -> Blob:
    parts = {"config": config.descriptor(), "layers": [it.descriptor() for it in layers]}
    return _json({"schemaVersion": 2, "mediaType": IMAGE_TYPE, **parts}, IMAGE_TYPE)


def _index(*listed: object) -> Blob:
    media_type = f"{_OCI}.index.v1+json"
    return _json({"schemaVersion": 2, "mediaType": media_type, "manifests": listed}, media_type)


def _files(blobs: Sequence[Blob]) -> list[Entry]:
    return [Entry(blob_name(it.digest), it.content) for it in blobs]


def _sparse(name: str, content: bytes) -> Entry:
    """Return a member without its empty blocks, as `tar --sparse --format=pax` writes it."""
    size = tarfile.BLOCKSIZE
    blocks = {it: content[it : it + size] for it in range(0, len(content), size)}
    kept = {offset: block for offset, block in blocks.items() if any(block)}
    numbers = [len(kept) + 1, *(it for offset in kept for it in (offset, size)), len(content), 0]
    extents = "".join(f"{it}\n" for it in numbers).encode().ljust(size, b"\0")
    records = {"major": "1", "minor": "0", "name": name, "realsize": str(len(content))}
    pax = {f"GNU.sparse.{key}": value for key, value in records.items()}
    return Entry("GNUSparseFile.0/layer", extents + b"".join(kept.values()), pax=pax)


def _docker(image: _Image) -> list[Entry]:
    return [*_files(image.blobs[1:]), image.docker_index()]


def _oci(top: Blob, blobs: Sequence[Blob], *others: object) -> list[Entry]:
    named = top.descriptor(annotations={FULL_NAME: NAME, REF_NAME: "1"})
    return [
        *_files(list(dict.fromkeys((top, *blobs)))),
        Entry("index.json", _index(named, *others).content),
        json_entry("oci-layout", {"imageLayoutVersion": "1.0.0"}),
    ]


def _structures() -> dict[str, list[Entry]]:
    own, foreign, tuned = _Image(), _Image("foreign", FOREIGN), _Image("tuned")
    twice = _Image(count=2)
    both = _index(foreign.listed(), own.listed())
    nested = _index(both.descriptor())
    empty = Blob(b"{}", "application/vnd.oci.empty.v1+json")
    attestation = _manifest(empty, [Blob(b"{}", "application/vnd.in-toto+json")])
    subject = {"io.containerd.manifest.subject": own.manifest.digest}
    unknown = {"os": "unknown", "architecture": "unknown"}
    layer = blob_name(own.layers[0].digest)
    return {
        "saved on another platform": [
            *_oci(both, foreign.blobs + own.blobs),
            foreign.docker_index(),
        ],
        "saved with one platform of two": [*_oci(both, own.blobs), own.docker_index()],
        "nested indexes": _oci(nested, [both, *foreign.blobs, *own.blobs]),
        "index without platforms": _oci(_index(own.manifest.descriptor()), own.blobs),
        "variant for newer CPUs first": _oci(
            _index(tuned.listed(variant="v3" if OWN == "amd64" else "v9"), own.listed()),
            tuned.blobs + own.blobs,
        ),
        "attestation in the index": _oci(
            _index(attestation.descriptor(platform=unknown), own.listed()),
            [attestation, empty, *own.blobs],
        ),
        "attestation beside the image": _oci(
            own.manifest,
            [attestation, empty, *own.blobs],
            attestation.descriptor(annotations=subject),
        ),
        "index.json without manifests": [
            *_docker(own),
            json_entry("index.json", {"schemaVersion": 2, "manifests": None}),
        ],
        "names with ./": [
            replace(it, name=f"./{it.name}")
            for it in (*_files(own.blobs), own.docker_index(prefix="./"))
        ],
        "same layer twice": _docker(twice),
        "link to a link": [
            symlink("a/layer.tar", "../b/layer.tar"),
            symlink("b/layer.tar", f"../{layer}"),
            *_files(own.blobs),
            own.docker_index(["a/layer.tar"]),
        ],
        "link to a directory": [
            symlink("a", "blobs/sha256"),
            *_files(own.blobs),
            own.docker_index([layer.replace("blobs/sha256", "a")]),
        ],
        "sparse layer": [_sparse(layer, own.layers[0].content), *_docker(own)[::2]],
        "hard link": [
            *_files(own.blobs),
            Entry("layer.tar", kind=tarfile.LNKTYPE, link=layer),
            own.docker_index(["layer.tar"]),
        ],
    }


def without_layers() -> bytes:
    """Return the result of `FROM scratch` with only settings. It runs programs from mounts."""
    rootfs = {"type": "layers"}
    config = {"os": "linux", "architecture": OWN, "rootfs": rootfs, "config": {"Env": ["A=b"]}}
    listed = {"Config": "config.json", "RepoTags": [NAME], "Layers": None}
    return archive([json_entry("config.json", config), json_entry("manifest.json", [listed])])


@cache
def variants() -> dict[str, bytes]:
    """Return the archives by a description."""
    found = {name: archive(entries) for name, entries in _structures().items()}
    own = _Image()
    for name, compress in COMPRESSIONS.items():
        found[f"Docker archive in {name}"] = compress(archive(_docker(own)))
        found[f"layer in {name}"] = archive(_docker(_Image(compress=compress)))
    for name in ("plain", "gzip", "zstd"):
        found[f"OCI archive in {name}"] = COMPRESSIONS[name](archive(_oci(own.manifest, own.blobs)))
    return found
