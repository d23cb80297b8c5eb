"""registries.conf, proxy variables and the parsers of a registry's responses."""

import asyncio
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.formats.images.image import ImageError
from cluster.formats.images.reference import parse_reference
from cluster.images import manifest_cache
from cluster.images.distribution.framing import receive_untrusted
from cluster.images.distribution.messages import Purpose, Reply
from cluster.images.distribution.proxies import proxy_for
from cluster.images.distribution.responses import (
    WAIT_S_MAX,
    Backoff,
    RequestError,
    read_challenges_untrusted,
    read_error_untrusted,
    read_token_untrusted,
)
from cluster.images.distribution.routing import endpoints, parse_registries_conf

DIGEST = f"sha256:{'a' * 64}"
CONF = b"""
unqualified-search-registries = ["quay.io"]
[[registry]]
location = "docker.io"
mirror = [
  {location = "all.test/hub", insecure = true},
  {location = "digests.test", pull-from-mirror = "digest-only"},
  {location = "tags.test", pull-from-mirror = "tag-only"},
]
[[registry]]
prefix = "docker.io/shop"
location = "own.test:5000/moved"
[[registry]]
prefix = "*.wild.test"
insecure = true
mirror-by-digest-only = true
mirror = [{location = "tame.test"}]
[[registry]]
location = "blocked.test"
blocked = true
[[registry]]
location = "future.test"
unknown = true
mirror = [{location = "near.test", unknown = 1}]
[[registry]]
location = "wrong.test"
insecure = "yes"
"""


def routes(name: str, purpose: Purpose = Purpose.PULL, conf: bytes = CONF) -> str:
    found = endpoints(parse_registries_conf(conf), parse_reference(name), purpose)
    return " ".join(it.reference.repository + "!" * it.is_insecure for it in found)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a/b", "all.test/hub/a/b! tags.test/a/b docker.io/a/b"),
        (f"a/b:1@{DIGEST}", "all.test/hub/a/b! digests.test/a/b docker.io/a/b"),
        ("shop/b", "own.test:5000/moved/b"),
        ("shopping/b", "all.test/hub/shopping/b! tags.test/shopping/b docker.io/shopping/b"),
        ("x.y.wild.test/b", "x.y.wild.test/b!"),
        (f"x.wild.test/b@{DIGEST}", "tame.test/b x.wild.test/b!"),
        ("wild.test/b", "wild.test/b"),
        ("x.wild.test.example/b", "x.wild.test.example/b"),
        ("future.test/b", "near.test/b future.test/b"),
        ("localhost:5000/b", "localhost:5000/b!"),
        ("[2001:db8::5]:5000/b", "[2001:db8::5]:5000/b"),
    ],
)
def test_longest_prefix_chooses_mirrors_and_location(name: str, expected: str) -> None:
    assert routes(name) == expected


def test_push_goes_to_the_named_registry() -> None:
    assert routes("shop/b", Purpose.PUSH) == "docker.io/shop/b"


@pytest.mark.parametrize("purpose", Purpose)
@pytest.mark.parametrize(("host", "cause"), [("blocked", "blocked"), ("wrong", "insecure")])
def test_blocked_registry_or_invalid_setting_fails(host: str, cause: str, purpose: Purpose) -> None:
    with pytest.raises(ImageError, match=cause):
        routes(f"{host}.test/b", purpose)


def test_first_format_is_read() -> None:
    conf = (
        b"[registries.insecure]\nregistries=['a.test']\n[registries.block]\nregistries=['b.test']"
    )
    assert routes("a.test/x", conf=conf) == "a.test/x!"
    with pytest.raises(ImageError, match="blocked"):
        routes("b.test/x", conf=conf)


@pytest.mark.parametrize(
    ("exceptions", "host", "is_direct"),
    [
        ("", "a.test", False),
        ("", "127.0.0.2", True),
        ("*", "192.0.2.1", True),
        ("b.test, A.test", "x.a.test", True),
        ("a.test", "banana.test", False),
        (".a.test", "a.test", False),
        ("*.a.test", "x.a.test", True),
        ("a.test:443", "a.test", True),
        ("a.test:80", "a.test", False),
        ("192.0.2.0/24", "192.0.2.9", True),
        ("[2001:db8::1]:443", "2001:db8::1", True),
        ("2001:db8::/32", "2001:db9::1", False),
    ],
)
def test_no_proxy_is_read_as_in_go(exceptions: str, host: str, *, is_direct: bool) -> None:
    found = proxy_for({"https": "proxy.test:3128", "no": exceptions}, "https", host, 443)
    assert found == (None if is_direct else "http://proxy.test:3128")


def test_challenges_keep_quoted_commas() -> None:
    header = 'Basic realm="a \\"b\\"", Bearer Realm=https://t.test/x,scope="r:a:pull,push"'
    assert read_challenges_untrusted(header) == {
        "basic": {"realm": 'a "b"'},
        "bearer": {"realm": "https://t.test/x", "scope": "r:a:pull,push"},
    }


def test_retry_after_may_be_a_date() -> None:
    headers = {"Date": "Sat, 09 Jan 2027 12:00:00 GMT"}
    headers["Retry-After"] = "Sat, 09 Jan 2027 12:00:03 GMT"
    assert Backoff().next_delay_s(read_error_untrusted(503, headers, b"")) == 3


@given(st.sampled_from([400, 401, 429, 503]), st.text() | st.integers(0, 9).map(str), st.binary())
def test_any_response_ends_in_a_bounded_wait(status: int, header: str, body: bytes) -> None:
    read_challenges_untrusted(header)
    with suppress(RequestError):
        assert read_token_untrusted(body)[0].isprintable()
    error, backoff = read_error_untrusted(status, {"Retry-After": header}, body), Backoff()
    assert sum(iter(lambda: backoff.next_delay_s(error), None)) <= WAIT_S_MAX


@given(st.binary())
async def test_any_reply_is_valid_or_rejected(content: bytes) -> None:
    reader = asyncio.StreamReader()
    reader.feed_data(len(content).to_bytes(4) + content)
    with suppress(ValueError):
        assert isinstance(await receive_untrusted(reader, Reply), Reply)


@given(st.lists(st.sampled_from([*CONF.splitlines(), b"location = 1", b"mirror = 2", b"\xff"])))
def test_any_configuration_is_used_or_rejected(lines: list[bytes]) -> None:
    with suppress(ValueError, ImageError):
        assert routes("shop/b", conf=b"\n".join(lines))


def test_manifest_cache_is_bounded_and_separates_registries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(manifest_cache, "SIZE_BYTES_MAX", 2)
    cache, image = manifest_cache.ManifestCache(), parse_reference(f"a@{DIGEST}")
    for digest in "abac":
        cache.add(image, digest, b"x")
    assert [cache.find(DIGEST, it) for it in "abc"] == [b"x", None, b"x"]
    assert cache.get(parse_reference(f"other.test/a@{DIGEST}"), "a") is None
