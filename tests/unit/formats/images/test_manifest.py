"""Manifests, configurations and image names are untrusted input."""

import json
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.formats.images.image import ImageError
from cluster.formats.images.manifest import (
    MANIFEST_BYTES_MAX,
    HistoryEntry,
    read_blob_sizes_untrusted,
    read_description_untrusted,
    read_manifest_or_index_untrusted,
    read_manifest_untrusted,
    read_platform_manifests_untrusted,
)
from cluster.formats.images.reference import parse_reference

pytestmark = pytest.mark.promise("stored-formats")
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


@pytest.mark.promise("image-limits")
@pytest.mark.parametrize(
    "config",
    [
        {"Volumes": dict.fromkeys(f"/{number}" for number in range(1000))},
        {"Volumes": {"/a\0b": None}},
        {"WorkingDir": "/d" * 4096},
        {"Env": ["A=\0"]},
        {"Healthcheck": {"Test": ["CMD", "\0"]}},
        {"Healthcheck": {"Interval": 10**400}},
        {"Labels": {"large": "x" * MANIFEST_BYTES_MAX}},
        {"Labels": {"large": "x" * (MANIFEST_BYTES_MAX // 2)}},
        {"Labels": dict.fromkeys(map(str, range(2000)), "")},
        {"Labels": {"a": "\0"}},
        {"Labels": {"a": "\ud800"}},
        {"Env": ["A=1"] * 2000},
        {"Cmd": ["ö" * 100_000]},
        {"Cmd": ["x" * 100_000] * 10},
        {"Volumes": {"//a/..": None}},
        {"StopSignal": "SIGNOPE"},
        {"User": "x" * 1000},
        {"ExposedPorts": dict.fromkeys(map(str, range(30_000)))},
        {"Unknown": [0] * 200_000},
        {"Unknown": json.loads("[" * 100 + "]" * 100)},
    ],
)
def test_excessive_configuration_is_rejected(config: object) -> None:
    with pytest.raises(ImageError):
        read_description_untrusted(configuration(config))


@pytest.mark.promise("image-limits")
@pytest.mark.parametrize(
    "change",
    [
        {"manifests": [{"digest": DIGEST}]},
        {"layers": [{"digest": "sha256:../../etc"}]},
        {"layers": [{"digest": DIGEST}] * 128},
        {"layers": 0},
        {"annotations": {"large": "x" * MANIFEST_BYTES_MAX}},
        {"layers": [{"digest": DIGEST, "size": -1}]},
        {"annotations": dict.fromkeys(map(str, range(200_000)), "")},
    ],
)
def test_invalid_manifest_is_rejected(change: dict[str, object]) -> None:
    assert read_manifest_untrusted(json.dumps(MANIFEST).encode()).layers
    for read in (read_manifest_untrusted, read_blob_sizes_untrusted):
        with pytest.raises(ImageError):
            read(json.dumps({**MANIFEST, **change}).encode())


@pytest.mark.promise("image-limits")
@pytest.mark.parametrize(
    "index",
    [
        {"manifests": [{"platform": {"os": str(number)}} for number in range(2000)]},
        {"manifests": [{"platform": {"os": "x" * 1000}}]},
        {"manifests": [{"platform": {"architecture": "\x1b[2J"}}]},
        {"mediaType": "a\r\nb"},
    ],
)
def test_excessive_index_is_rejected(index: object) -> None:
    with pytest.raises(ImageError):
        read_manifest_or_index_untrusted(json.dumps(index).encode())


def test_values_of_large_real_images_are_accepted() -> None:
    packages = json.dumps([{"name": "p" * 40, "version": "1"}] * 10_000)  # as buildpacks write
    config: dict[str, object] = {
        "Labels": {"io.buildpacks.build.metadata": packages, "empty": None},
        "ExposedPorts": {f"{number}/udp": {} for number in range(16384, 32769)},
        "Volumes": {"data": {}, '["/data"]': {}, "/srv/": None},
        "Env": ["SCRIPT=a\nb", "BARE"],
        "Cmd": None,
        "WorkingDir": "app",
        "StopSignal": "SIGRTMIN+3",
        "Healthcheck": {"Test": ["NONE"], "Interval": None, "Timeout": 500_000_000},
    }
    step = {"created": "2024-01-01T00:00:00.123456789Z", "created_by": "x" * 1000, "comment": None}
    document = {"rootfs": {"diff_ids": [DIGEST] * 127}, "history": [step] * 1000, "author": None}
    found = read_description_untrusted(json.dumps({**document, "config": config}).encode()).config
    assert (found.volumes, found.working_directory) == (("/srv/",), "/app")
    assert (found.health.interval_s, found.health.timeout_s) == (0.0, 0.5)


@pytest.mark.promise("image-limits")
@given(st.dictionaries(KEYS, VALUES, max_size=2))
def test_parsers_raise_only_their_documented_error(fields: dict[str, object]) -> None:
    with suppress(ImageError):
        read_description_untrusted(configuration(fields))
    for parse in (read_manifest_untrusted, read_manifest_or_index_untrusted):
        with suppress(ImageError):
            parse(json.dumps({**MANIFEST, **fields}).encode())


@pytest.mark.promise("registry-client")
def test_tls_verification_is_skipped_only_on_loopback() -> None:
    for host in ("localhost", "127.0.0.1:5000", "127.9.10.255", "[::1]:5000"):
        assert parse_reference(f"{host}/image").is_local
    for host in ("127.example.com", "127.0.0.1.example.com:5000", "127.0.0.999", "localhost.com"):
        assert not parse_reference(f"{host}/image").is_local


@pytest.mark.parametrize("layers", [["sha256:../../etc"], [DIGEST] * 128], ids=["path", "count"])
def test_configuration_with_invalid_layers_is_rejected(layers: list[str]) -> None:
    with pytest.raises(ImageError):
        read_description_untrusted(json.dumps({"rootfs": {"diff_ids": layers}}).encode())


def test_configuration_is_read_without_its_meaningless_values() -> None:
    ports = ["80", "53/UDP", "0/tcp", "65536/tcp", "1-2/tcp", "8/icmp", "\u0668/tcp", "9" * 5000]
    config: dict[str, object] = {
        "Entrypoint": ["init", "--"],
        "Cmd": ["serve"],
        "User": "70:71",
        "Env": ["A=b=c", "=nameless"],
        "ExposedPorts": dict.fromkeys(ports),
        "Healthcheck": {"Test": ["CMD", "true"], "Timeout": -1, "Retries": 5},
        "StopSignal": "SIGINT",
        "Labels": {"a": "b", "empty": None},
    }
    found = read_description_untrusted(configuration(config)).config
    assert (found.entry_point, found.command, found.user) == (("init", "--"), ("serve",), "70:71")
    assert found.environment == (("A", "b=c"),)
    assert found.exposed_ports == (("tcp", 80), ("udp", 53))
    assert (found.health.test, found.health.timeout_s, found.health.retries) == (
        ("CMD", "true"),
        0,
        5,
    )
    assert (found.stop_signal, found.labels) == ("SIGINT", (("a", "b"), ("empty", "")))


@pytest.mark.parametrize("value", ["2024", None])
def test_description_has_empty_strings_for_missing_values(value: str | None) -> None:
    document = {"rootfs": {"diff_ids": [DIGEST]}, "created": value, "author": value}
    config = {"User": None, "StopSignal": None}
    found = read_description_untrusted(json.dumps({**document, "config": config}).encode())
    assert (found.created, found.author) == (value or "", value or "")
    assert (found.config.user, found.config.stop_signal) == ("", "")


@pytest.mark.parametrize(
    ("document", "media_type"),
    [
        (MANIFEST, "application/vnd.oci.image.manifest.v1+json"),
        ({"manifests": ()}, "application/vnd.oci.image.index.v1+json"),
        ({"mediaType": "application/json"}, "application/json"),
    ],
)
def test_media_type_is_inferred_only_if_it_is_missing(document: object, media_type: str) -> None:
    assert read_manifest_or_index_untrusted(json.dumps(document).encode()).media_type == media_type


def test_history_has_empty_strings_for_missing_values() -> None:
    steps = [{"created": "2024", "created_by": "RUN make", "comment": "built"}, {}]
    document = json.dumps({"rootfs": {"diff_ids": [DIGEST]}, "history": steps}).encode()
    assert read_description_untrusted(document).history == (
        HistoryEntry("2024", "RUN make", "built", False),
        HistoryEntry("", "", "", False),
    )


def test_platforms_of_an_index_omit_attestations_and_entries_without_one() -> None:
    platforms = [{"os": name, "architecture": "arm64"} for name in ("linux", "unknown")]
    listed = [{"digest": DIGEST, "platform": it} for it in (*platforms, None)]
    found = read_manifest_or_index_untrusted(json.dumps({"manifests": listed}).encode())
    assert [(it.os, it.architecture) for it in found.platforms] == [("linux", "arm64")]


def test_variant_that_every_cpu_runs_comes_first() -> None:
    variants = [{"os": "linux", "architecture": "amd64", "variant": it} for it in ("v3", "")]
    digests = [f"sha256:{number:064}" for number in range(3)]
    pairs = zip(digests, (None, *variants), strict=True)
    index = json.dumps({"manifests": [{"digest": it, "platform": on} for it, on in pairs]})
    assert read_platform_manifests_untrusted(index.encode(), "amd64") == digests[::-1]
