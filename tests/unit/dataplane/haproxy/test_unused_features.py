"""Requests pay only for the rules of features that a site uses."""

from dataclasses import replace

import pytest

from dataplane.haproxy.config import render
from dataplane.haproxy.sites import PathRule, Site, Upstream

pytestmark = pytest.mark.promise("http-routing")
PLAIN = Site("app.test", (PathRule("/", Upstream("web")),))


@pytest.mark.parametrize(
    ("rule", "site"),
    [
        ("set-var(txn.client)", replace(PLAIN, trusted_proxies=("192.0.2.0/24",))),
        (
            "use_backend compressor",
            replace(PLAIN, rules=(PathRule("/", Upstream("web", compresses=True)),)),
        ),
        (
            "set-src var(sess.peer)",
            replace(PLAIN, rules=(PathRule("/", Upstream("web"), has_private_peer=True),)),
        ),
    ],
)
def test_rule_is_rendered_only_if_a_site_needs_it(rule: str, site: Site) -> None:
    assert rule not in render([PLAIN]).text
    assert rule in render([site]).text
