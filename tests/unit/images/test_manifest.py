"""Manifests, configurations and image names are untrusted input."""

from __future__ import annotations

import json
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.images.image import ImageError
from cluster.images.manifest import (
    MANIFEST_BYTES_MAX,
    read_description_untrusted,
    read_manifest_or_index_untrusted,
    read_manifest_untrusted,
)
from cluster.images.reference import parse_reference

DIGEST = "sha256:" + "0" * 64
MANIFEST = {"config": {"digest": DIGEST}, "layers": [{"digest": DIGEST}]}
KEYS = st.sampled_from(
    ["Env", "Cmd", "User", "Volumes", "ExposedPorts", "Healthcheck", "Interval", "Test", "80/tcp",
     "layers", "manifests", "platform", "digest"]
)  # fmt: skip
VALUES: st.SearchStrategy[object] = st.recursive(
    st.none() | st.integers() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner, max_size=2),
    max_leaves=5,
)


def configuration(config: object) -> bytes:
    return json.dumps({"rootfs": {"diff_ids": [DIGEST]}, "config": config}).encode()


@pytest.mark.parametrize(
    "config",
    [
        {"Volumes": dict.fromkeys(f"/{number}" for number in range(1000))},
        {"Volumes": {"/a\0b": None}},
        {"WorkingDir": "/d" * 4096},
        {"Env": ["A=\0"]},
        {"Healthcheck": {"Interval": 10**400}},
        {"Labels": {"large": "x" * MANIFEST_BYTES_MAX}},
    ],
)
def test_excessive_configuration_is_rejected(config: object) -> None:
    with pytest.raises(ImageError):
        read_description_untrusted(configuration(config))


@pytest.mark.parametrize(
    "change",
    [
        {"manifests": [{"digest": DIGEST}]},
        {"layers": [{"digest": "sha256:../../etc"}]},
        {"layers": [{"digest": DIGEST}] * 128},
        {"layers": ()},
    ],
)
def test_invalid_manifest_is_rejected(change: dict[str, object]) -> None:
    assert read_manifest_untrusted(json.dumps(MANIFEST).encode()).layers
    with pytest.raises(ImageError):
        read_manifest_untrusted(json.dumps({**MANIFEST, **change}).encode())


@given(st.dictionaries(KEYS, VALUES, max_size=2))
def test_parsers_raise_only_their_documented_error(fields: dict[str, object]) -> None:
    with suppress(ImageError):
        read_description_untrusted(configuration(fields))
    for parse in (read_manifest_untrusted, read_manifest_or_index_untrusted):
        with suppress(ImageError):
            parse(json.dumps({**MANIFEST, **fields}).encode())


def test_tls_verification_is_skipped_only_on_loopback() -> None:
    for host in ("localhost", "127.0.0.1:5000", "127.9.10.255", "[::1]:5000"):
        assert parse_reference(f"{host}/image").is_local
    for host in ("127.example.com", "127.0.0.1.example.com:5000", "127.0.0.999", "localhost.com"):
        assert not parse_reference(f"{host}/image").is_local
