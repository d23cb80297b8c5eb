"""The generated reference pages are up to date, and agree with the behavior of the daemon.

`compose/test_support_matrix.py` checks the rows of the Compose reference.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from cluster.api.http.errors import PAGE_NOT_FOUND
from docs.generate.engine_api import DockerEndpoint, EndpointSupport, docker_endpoints
from docs.generate.markdown import escape
from docs.generate.pages import PAGES, page_path, render_page
from tests.fakes.backend import MemoryBackend
from tests.unit.api.caller import serving

CHECKOUT = Path(__file__).parents[2]


@pytest.mark.parametrize("name", PAGES)
def test_page_is_up_to_date(name: str) -> None:
    assert page_path(name).read_text(encoding="utf-8") == render_page(name), "run `make reference`"


def test_every_hivewire_environment_variable_is_documented() -> None:
    names = {
        name
        for package in ("cluster", "dataplane", "gossip")
        for path in (CHECKOUT / package).rglob("*.py")
        for name in re.findall(r'"(HIVEWIRE_\w+)"', path.read_text(encoding="utf-8"))
    }
    assert names
    assert names <= set(re.findall(r"`(\w+)`", render_page("configuration")))


@pytest.mark.parametrize("endpoint", list(docker_endpoints()), ids=lambda it: it.name)
async def test_endpoint_responds_with_its_documented_status(endpoint: DockerEndpoint) -> None:
    # The invalid name and body keep handlers from contacting a registry, and `until` ends streams.
    method, path = re.sub(r"\{\w+\}", "INVALID!", endpoint.name).split()
    body: object = "invalid"
    async with serving(MemoryBackend()) as api:
        if path.endswith("connect"):  # these handlers look up the network first
            await api.post("/swarm/init", {"ListenAddr": "0.0.0.0:2377"})
            await api.post("/networks/create", {"Name": "net"}, 201)
            path, body = path.replace("INVALID!", "net"), {"Container": "web"}
        async with api.client.request(method, path, params={"until": "1"}, json=body) as response:
            has_route = response.status != 404 or PAGE_NOT_FOUND not in await response.text()
    assert has_route == (endpoint.support is not EndpointSupport.NOT_IMPLEMENTED)
    assert (response.status == 501) == (endpoint.support is EndpointSupport.REJECTED)


def test_escape_protects_flags_and_markdown_characters() -> None:
    assert escape("Use --label-add, `a*b`\nor <name> *.") == (
        r"Use `--label-add`, `a*b` or \<name> \*."
    )
