"""Unusual but valid forms in which a registry serves one image."""

import json
from dataclasses import replace

from deploy.demo.registry.packing import ARCHITECTURES, Blob, Entry, PackedImage, layer, pack
from tests.support.archive_variants import TEXT

_FOREIGN = "application/vnd.oci.image.layer.nondistributable.v1.tar+gzip"
PLAIN = pack([layer([Entry("file", TEXT.encode())])], {}, is_docker=False)


def index_of(*descriptors: dict) -> Blob:
    document = {"schemaVersion": 2, "mediaType": PLAIN.index.media_type, "manifests": descriptors}
    return Blob(json.dumps(document).encode(), PLAIN.index.media_type)


def under(image: PackedImage, index: Blob, *others: Blob) -> PackedImage:
    """Return an image whose tag resolves to `index`, which may list the old one and `others`."""
    return replace(image, index=index, manifests=(*image.manifests, image.index, *others))


def nested(levels: int) -> PackedImage:
    image = PLAIN
    for _ in range(levels):
        image = under(image, index_of(image.index.descriptor()))
    return image


def nested_with_platforms() -> PackedImage:
    listed = [PLAIN.index.descriptor(platform=_linux(it)) for it in ARCHITECTURES]
    return under(PLAIN, index_of(*listed))


def nested_after_another_platform() -> PackedImage:
    other = index_of(PLAIN.manifests[0].descriptor(platform=_linux("s390x")))
    return under(PLAIN, index_of(other.descriptor(), PLAIN.index.descriptor()), other)


def foreign(url: str) -> PackedImage:
    """Return an image whose layer is in the registry, and is said to be at `url`."""
    manifests = []
    for manifest in PLAIN.manifests:
        document = json.loads(manifest.content)
        document["layers"][0] |= {"mediaType": _FOREIGN, "urls": [url]}
        manifests.append(replace(manifest, content=json.dumps(document).encode()))
    pairs = zip(manifests, ARCHITECTURES, strict=True)
    index = index_of(*(it.descriptor(platform=_linux(name)) for it, name in pairs))
    return replace(PLAIN, index=index, manifests=tuple(manifests))


def variants(missing_url: str) -> dict[str, PackedImage]:
    return {
        "nested": nested(1),
        "deep": nested(3),
        "platforms": nested_with_platforms(),
        "second": nested_after_another_platform(),
        "foreign": foreign(missing_url),
    }


def _linux(architecture: str) -> dict[str, str]:
    return {"os": "linux", "architecture": architecture}
