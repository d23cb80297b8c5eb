"""Any text is either rejected by the plan's types, or harmless in HAProxy's configuration."""

import contextlib
import os
import re
import socket
import subprocess
from collections.abc import Callable
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dataplane.haproxy.config import render, structure_digest
from dataplane.haproxy.descriptors import Descriptor
from dataplane.haproxy.program import find_haproxy
from dataplane.haproxy.runtime_api import server_commands
from dataplane.haproxy.sites import Affinity, Hsts, PathRule, RateLimit, Site, Upstream
from dataplane.proxy.routes import ProxyBackend
from tests.support.prerequisites import HAPROXY, requires
from tests.unit.dataplane.haproxy.node import site_of

pytestmark = pytest.mark.promise("http-routing")

ONE, OTHER = (ProxyBackend(IPv4Address(f"10.0.0.{host}"), 80) for host in (1, 2))
MAP_LINE = re.compile(r"[0-9a-f]{32}/[\w./~@-]* [\w-]+\|\d+\|[a-z0-9.-]+\|-\|0", re.ASCII)
TEXT = st.text() | st.text("ab1/.-_*@~ \t\n\r\0#$%{}[](),|;'\"\\é", max_size=6)
USES: list[Callable[[str], Site]] = [
    lambda text: site_of(Upstream("web"), text),
    lambda text: site_of(Upstream(text, (ONE,), affinity=Affinity.COOKIE)),
    lambda text: Site("app.test", (PathRule(f"/{text}", Upstream("web"), strips_prefix=True),)),
    lambda text: Site("app.test", (PathRule("/", Upstream("web"), redirect_to=text or "a"),)),
]

backends = st.builds(ProxyBackend, st.builds(IPv4Address, st.integers(1, 9)), st.integers(1, 65535))
upstreams = st.builds(
    Upstream,
    st.sampled_from(["a", "A", "0", "a-_", "successor", "x" * 64]),
    st.lists(backends, max_size=3).map(tuple),
    st.booleans(),
    st.sampled_from(Affinity),
    st.booleans(),
    st.none() | st.builds(RateLimit, st.integers(1, 1_000_000), st.integers(1, 86400)),
)
rules = st.builds(
    PathRule,
    st.sampled_from(["/", "/a", "/a/.b", "/@~-", "/" + "x" * 199]),
    upstreams,
    st.booleans(),
    st.sampled_from(["", "b.test"]),
)
sites = st.builds(
    Site,
    st.sampled_from(["a.test", "*.a.test", "1", "-"]),
    st.lists(rules, max_size=4, unique_by=lambda it: it.prefix).map(tuple),
    st.none() | st.builds(Hsts, st.integers(0, 2**31 - 1), st.booleans(), st.booleans()),
)
EVERYTHING = Upstream("x", (ONE,), True, Affinity.SOURCE, True, RateLimit(1_000_000, 86400))


@pytest.mark.promise("forwarded-headers")
@given(st.sampled_from(USES), TEXT)
@example(USES[1], "a\n")
@example(USES[2], "a\n")
@example(USES[3], "a\n")
def test_accepted_text_changes_only_names_and_numbers(
    use: Callable[[str], Site], text: str
) -> None:
    def shape(site: Site) -> str:
        return re.sub(r"[\w-]+", "x", render([site]).text, flags=re.ASCII)

    with contextlib.suppress(ValueError):
        site = use(text)
        assert all(map(MAP_LINE.fullmatch, render([site]).routing_map.split("\n")[:-1]))
        assert shape(site) in (shape(use("a")), shape(site_of(Upstream("web"))))


@pytest.mark.parametrize("prefix", ["", "api", "/api/", "//a", "/a/..", "/./a", "/a%2f", "/a;b"])
def test_ambiguous_prefix_is_rejected(prefix: str) -> None:
    with pytest.raises(ValueError, match="invalid path prefix"):
        PathRule(prefix, Upstream("web"))


@requires(HAPROXY)
@settings(max_examples=10, deadline=None)
@given(found=st.lists(sites, max_size=4, unique_by=lambda it: it.hostname))
@example(found=[Site("a.test", (PathRule("/a", EVERYTHING, True, "b.test"),), Hsts(0))])
def test_haproxy_accepts_every_configuration(
    tmp_path_factory: pytest.TempPathFactory, found: list[Site]
) -> None:
    config, program, directory = render(found), find_haproxy(), tmp_path_factory.mktemp("config")
    assert program
    (directory / "map").write_text(config.routing_map)
    text = config.text.replace(Descriptor.MAP.path, str(directory / "map"))
    (directory / "config").write_text(re.sub(r"(fd|sockpair)@\d+", r"\1@0", text))
    with socket.socket(socket.AF_UNIX) as stdin:
        command = [str(program.path), "-c", "-f", str(directory / "config")]
        done = subprocess.run(command, stdin=stdin.fileno(), capture_output=True, check=False)
    assert (done.returncode, b"WARNING" in done.stderr) == (0, False), done.stderr.decode()


@pytest.mark.parametrize("affinity", list(Affinity))
def test_replicas_need_a_reload_only_with_source_affinity(affinity: Affinity) -> None:
    upstream = Upstream("web", (ONE,), affinity=affinity)
    changed = replace(upstream, backends=(OTHER,))
    before, after = (structure_digest([site_of(it)], "") for it in (upstream, changed))
    assert (before != after) == (affinity is Affinity.SOURCE)


def test_new_replicas_are_enabled_before_old_ones_are_disabled() -> None:
    commands = server_commands([Upstream("web", (OTHER,))], {"service_web/10.0.0.1:80": True})
    assert [it.split()[0] for it in commands] == ["add", "enable", "disable"]
    servers = {"service_web/10.0.0.1:80": False, "service_web/10.0.0.2:80": True}
    assert not server_commands([Upstream("web", (OTHER,))], servers)


@pytest.mark.parametrize(
    ("banner", "version"),
    [
        ("HAProxy version 3.2.1-1 2025/06/11", (3, 2, 1)),
        ("HAProxy version 3.3-dev4", (3, 3, 0)),
        ("HA-Proxy version 2.2.9-2", None),
        ("something else", None),
    ],
)
def test_only_a_recent_haproxy_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, banner: str, version: tuple[int, ...] | None
) -> None:
    (tmp_path / "haproxy").write_text(f"#!/bin/sh\necho {banner}\n")
    (tmp_path / "haproxy").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    program = find_haproxy()
    assert (program and program.version) == version
